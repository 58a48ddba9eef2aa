//! FUSE_INIT: the capabilities and limits of the connection to the kernel.

use crate::fuse::cache_mode::CacheMode;
use dfs_proto::takeover;
use fuser::{InitFlags, KernelConfig};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

/// The longest write and read of one request, in bytes.
const REQUEST_MAX: u32 = 1 << 20;
/// How far the kernel reads ahead if its pages serve mostly mappings. It also reads this much around each
/// page fault, however random.
const MAPPING_READAHEAD: u32 = 128 << 10;
/// How many readahead and write-back requests may be under way; beyond three quarters the kernel holds back.
const BACKGROUND_MAX: u16 = 128;
/// With FUSE_ASYNC_DIO, direct requests count too. They may wait for a lease whose recall waits for
/// write-back, so they must not take all slots.
const BACKGROUND_MAX_WITH_DIO: u16 = 4096;

/// The capabilities to request, if the kernel offers them. Never WRITEBACK_CACHE (the kernel would trust its
/// own sizes).
const WANTED: [InitFlags; 16] = [
    InitFlags::FUSE_ASYNC_READ,
    InitFlags::FUSE_POSIX_LOCKS,
    InitFlags::FUSE_FLOCK_LOCKS,
    InitFlags::FUSE_ATOMIC_O_TRUNC,
    InitFlags::FUSE_EXPORT_SUPPORT,
    InitFlags::FUSE_BIG_WRITES,
    InitFlags::FUSE_DONT_MASK,
    InitFlags::FUSE_DO_READDIRPLUS,
    InitFlags::FUSE_READDIRPLUS_AUTO,
    InitFlags::FUSE_PARALLEL_DIROPS,
    InitFlags::FUSE_POSIX_ACL,
    InitFlags::FUSE_MAX_PAGES,
    InitFlags::FUSE_EXPLICIT_INVAL_DATA,
    InitFlags::FUSE_HANDLE_KILLPRIV_V2,
    InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP,
    // Where a symlink leads never changes, and no other inode gets its number.
    InitFlags::FUSE_CACHE_SYMLINKS,
];

/// The mount options that decide how the connection is used.
#[derive(Clone, Copy)]
pub struct ConnectionOptions {
    pub idmap: bool,
    pub sync_dio: bool,
    pub cache: Option<CacheMode>,
    /// The client's setting, in bytes.
    pub readahead: u64,
}

/// What the mount wants of the kernel, and what it has got.
pub struct Connection {
    pub options: ConnectionOptions,
    /// Set before FUSE_INIT: the connection will stay open after a crash.
    pub outlasts_process: AtomicBool,
    /// Set by FUSE_INIT.
    pub negotiated: OnceLock<takeover::Connection>,
}

impl Connection {
    pub fn new(options: ConnectionOptions) -> Self {
        Self { options, outlasts_process: AtomicBool::new(false), negotiated: OnceLock::new() }
    }

    /// Whether the kernel has all of these, enabled or not.
    pub fn offers(&self, flags: InitFlags) -> bool {
        self.negotiated
            .get()
            .is_some_and(|connection| InitFlags::from_bits_retain(connection.offered).contains(flags))
    }

    /// Whether the connection has all of these. One that an earlier release made may lack some.
    pub fn has_capabilities(&self, flags: InitFlags) -> bool {
        self.negotiated
            .get()
            .is_some_and(|connection| InitFlags::from_bits_retain(connection.enabled).contains(flags))
    }

    pub fn cache_mode(&self) -> CacheMode {
        let maps_direct = self.has_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        self.options.cache.unwrap_or(if maps_direct { CacheMode::Exact } else { CacheMode::Kernel })
    }

    /// How far the kernel may read ahead, in bytes. The client reads further ahead by itself.
    pub fn kernel_readahead(&self) -> u32 {
        let most = match self.cache_mode() {
            CacheMode::Exact => MAPPING_READAHEAD,
            // It also sets the size of the requests behind every sequential `read`.
            CacheMode::Kernel => REQUEST_MAX,
        };
        u32::try_from(self.options.readahead).unwrap_or(u32::MAX).min(most)
    }

    pub fn has_async_dio(&self) -> bool {
        self.has_capabilities(InitFlags::FUSE_ASYNC_DIO)
    }

    pub fn wanted_capabilities(&self) -> InitFlags {
        let mut wanted: InitFlags = WANTED.into_iter().collect();
        wanted.set(InitFlags::FUSE_ALLOW_IDMAP, self.options.idmap);
        wanted.set(InitFlags::FUSE_ASYNC_DIO, !self.options.sync_dio);
        wanted.set(InitFlags::FUSE_HAS_SYNCFS, !self.outlasts_process.load(Ordering::Relaxed));
        wanted
    }

    /// Negotiates capabilities and limits with the kernel.
    pub fn negotiate(&self, config: &mut KernelConfig) {
        // The library has defaults of its own. FUSE_SETXATTR_EXT would change the layout of a request, which
        // a process of another release that takes over the connection does not expect.
        config.remove_capabilities(InitFlags::all());
        for flag in self.wanted_capabilities() - InitFlags::FUSE_ALLOW_IDMAP {
            if config.add_capabilities(flag).is_err() {
                tracing::info!(?flag, "this kernel lacks a FUSE capability");
            }
        }

        let fuser::Version(major, minor) = config.kernel_abi();
        let offered = config.capabilities().bits();
        let mut enabled = offered & self.wanted_capabilities().bits();
        if self.options.idmap && config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP).is_err() {
            tracing::warn!("option 'idmap' has no effect: it needs Linux 6.12 and allow_other");
            enabled &= !InitFlags::FUSE_ALLOW_IDMAP.bits();
        }

        self.negotiated.get_or_init(|| takeover::Connection { major, minor, offered, enabled });
        // Each answers an error with the nearest value that will do, and that is taken.
        if let Err(most) = config.set_max_write(REQUEST_MAX) {
            let _ = config.set_max_write(most);
        }
        if let Err(most) = config.set_max_readahead(self.kernel_readahead()) {
            let _ = config.set_max_readahead(most);
        }

        let _ = config.set_max_background(if self.has_async_dio() {
            BACKGROUND_MAX_WITH_DIO
        } else {
            BACKGROUND_MAX
        });
        let _ = config.set_congestion_threshold(BACKGROUND_MAX / 4 * 3);
    }
}
