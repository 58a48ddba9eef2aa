//! Mount state: what all request handlers share, and the helpers that they have in common.

use super::atime::AtimePolicy;
use super::cache_mode::CacheMode;
use super::caller::Caller;
use super::crash::CrashTracker;
use super::file_cache::FileCache;
use super::file_cache::helper::Helpers;
use super::handles::Handles;
use super::interrupt::{InterruptPolicy, PendingRequests};
use super::invalidation::Invalidator;
use super::invalidation::relocation::Relocations;
use super::invalidation::shared_dirs::SharedDirs;
use super::ops::dirs::Dir;
use super::ops::files::File;
use super::ops::files::direct_io::arrival::Arrivals;
use super::ops::sync_fs::FUSE_HAS_SYNCFS;
use super::takeover::lock_waits::LockWaits;
use super::takeover::reader_gate::ReaderGate;
use super::xattr_cache::XattrCache;
use crate::kernel_cache::dir_cache::DirCache;
use crate::kernel_cache::inodes::InodeTable;
use crate::kernel_cache::notify::KernelNotifier;
use crate::kernel_cache::walks::Walks;
use crate::procfs;
use dfs_client::Client;
use dfs_client::vfs::removals::RemovalTracker;
use dfs_proto::takeover::Connection;
use dfs_proto::{FsResult, InodeNo};
use fuser::{InitFlags, KernelConfig, ReplyEmpty, Request};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;

/// The longest write and read of one request, in bytes.
const REQUEST_MAX: u32 = 1 << 20;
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

/// The state of one mount: the client, and a model of what the kernel has open and cached.
///
/// The FUSE session and the process each own a reference. The reader threads borrow the session's, and a
/// request that has to wait takes its own to the runtime. A takeover waits until no task holds one, so a
/// task that lasts as long as the mount must hold a weak one, as [`Invalidator`] does.
///
/// Each table locks itself. Methods that span several tables, or a table and the client, are here:
///
/// | file | methods |
/// |---|---|
/// | `ops/` | the handlers of requests |
/// | `reply.rs` | run a request; decide how long the kernel may cache its reply |
/// | `invalidation/` | invalidate names, attributes and pages |
/// | `file_growth.rs`, `atime.rs`, `fencing.rs` | report sizes; count reads; stop former lock holders |
/// | `takeover/` | save and restore all of this |
/// | `crash/` | record what a crash would lose; continue after one |
///
/// # Lock order
///
/// ```text
/// barrier ─▶ a shard of inodes ─▶ inodes.names, inodes.aliases
/// files, dirs ─▶ the locks of one handle ─▶ listings
/// files, dirs, requests ─▶ the client's locks
/// ```
///
/// One call goes the other way: an append uses `inodes` and marks its file as growing under the client's
/// lease table. `requests` has a separate lock for those marks.
///
/// Only the page of a directory handle is locked across an await, and before all of these.
pub struct MountState {
    /// All file system logic, and the leases under which the kernel may cache.
    pub client: Client,
    /// The inodes and names that the kernel knows.
    pub inodes: Arc<InodeTable>,
    /// Open files, by the kernel's handle.
    pub files: Handles<File>,
    /// Open directories, by the kernel's handle.
    pub dirs: Handles<Dir>,
    /// The directory listings that the kernel may have cached.
    pub listings: DirCache,
    /// Recent values of xattrs.
    pub xattrs: XattrCache,
    /// The waiting requests, shared with the thread that interrupts them and times them out.
    pub registry: Arc<PendingRequests>,
    /// Runs the requests that have to wait.
    pub runtime: Handle,
    /// Whether this kernel keeps SELinux labels.
    pub has_selinux: bool,
    /// The kernel's pages and sizes of files.
    pub cache: Arc<FileCache>,
    pub helpers: Arc<Helpers>,
    /// The requests that the reader threads have begun.
    pub arrivals: Arrivals,
    /// The recent lookups of each thread, to detect rename races.
    pub walks: Walks,
    /// Which unlinks belong together, for the trash.
    pub removals: RemovalTracker,
    /// Directories that another client has moved, until the kernel has followed.
    pub relocations: Relocations,
    /// Recent attributes of directories on which the master grants no lease.
    pub shared_dirs: SharedDirs,
    /// Held from the moment that names become stale until their barrier is up.
    pub barrier: Mutex<()>,
    /// Whether the kernel offers `FUSE_EXPIRE_ONLY`.
    pub has_expire_only: AtomicBool,
    /// Whether `/proc` shows the system call of each caller.
    pub sees_callers: AtomicBool,
    /// The kernel's mounts of this file system, with their flags.
    pub mounts: Arc<procfs::MountTable>,
    /// What `mounts` does not show about access times.
    pub atime: AtimePolicy,
    /// The `idmap` option.
    pub idmap: bool,
    /// The `sync_dio` option.
    pub sync_dio: bool,
    /// The `cache` option.
    wanted_cache_mode: Option<CacheMode>,
    /// Parks the reader threads for a takeover.
    pub readers: ReaderGate,
    /// Blocked lock requests, which a takeover passes on.
    pub lock_waits: LockWaits,
    /// What a new process needs after a crash.
    pub crash: CrashTracker,
    /// The options in effect, by their names. Set once the mount is served.
    pub options: SetOnce<BTreeMap<String, String>>,
    /// Set before FUSE_INIT: the connection will stay open after a crash.
    pub outlasts_process: AtomicBool,
    /// Set by FUSE_INIT.
    pub connection: OnceLock<Connection>,
    /// Set once the mount is there.
    pub kernel: Arc<OnceLock<KernelNotifier>>,
}

/// The file system as the FUSE library sees it.
pub struct Dfs(pub Arc<MountState>);

impl Dfs {
    /// Serves `client`'s files with `root` as the root.
    #[must_use]
    pub fn new(
        client: Client,
        root: InodeNo,
        registry: Arc<PendingRequests>,
        runtime: Handle,
        atime: AtimePolicy,
        idmap: bool,
        sync_dio: bool,
        wanted_cache_mode: Option<CacheMode>,
    ) -> Self {
        let inodes = Arc::new(InodeTable::new(root));
        let kernel = Arc::new(OnceLock::new());
        let mounts = Arc::new(procfs::MountTable::default());
        let helpers = Arc::new(Helpers::new(Arc::clone(&mounts)));
        let cache = FileCache::new(
            client.clone(),
            Arc::clone(&inodes),
            Arc::clone(&kernel),
            runtime.clone(),
            Arc::clone(&helpers),
        );

        Self(Arc::new(MountState {
            client,
            inodes,
            cache: Arc::new(cache),
            helpers,
            files: Handles::default(),
            dirs: Handles::default(),
            listings: DirCache::default(),
            xattrs: XattrCache::new(),
            registry,
            runtime,
            has_selinux: procfs::has_selinux(),
            arrivals: Arrivals::default(),
            walks: Walks::default(),
            removals: RemovalTracker::default(),
            relocations: Relocations::default(),
            shared_dirs: SharedDirs::default(),
            barrier: Mutex::default(),
            has_expire_only: AtomicBool::new(false),
            sees_callers: AtomicBool::new(procfs::shows_syscalls()),
            mounts,
            atime,
            idmap,
            sync_dio,
            wanted_cache_mode,
            readers: ReaderGate::default(),
            lock_waits: LockWaits::default(),
            crash: CrashTracker::default(),
            options: SetOnce::new(),
            outlasts_process: AtomicBool::new(false),
            connection: OnceLock::new(),
            kernel,
        }))
    }

    /// The shared state, for [`MountState::mounted`].
    #[must_use]
    pub fn shared(&self) -> Arc<MountState> {
        Arc::clone(&self.0)
    }

    pub fn inode(&self, node: fuser::INodeNo) -> InodeNo {
        let ino = self.0.inodes.inode(node);
        self.0.inodes.adopt(ino);
        ino
    }

    /// Serves an operation that needs the caller's identity and has an empty reply.
    pub fn change<W: Future<Output = FsResult<()>> + Send>(
        &self,
        request: &Request,
        reply: ReplyEmpty,
        change: impl FnOnce(Arc<MountState>, Caller) -> W + Send + 'static,
    ) {
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            // A takeover counts the references, so one must outlive the reply.
            answer.empty(change(Arc::clone(&fs), caller).await);
        });
    }
}

impl MountState {
    /// Whether the connection has all of these. One that an earlier release made may lack some.
    pub fn has_capabilities(&self, flags: InitFlags) -> bool {
        self.connection
            .get()
            .is_some_and(|connection| InitFlags::from_bits_retain(connection.enabled).contains(flags))
    }

    pub fn cache_mode(&self) -> CacheMode {
        let maps_direct = self.has_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        self.wanted_cache_mode.unwrap_or(if maps_direct { CacheMode::Exact } else { CacheMode::Kernel })
    }

    pub fn has_async_dio(&self) -> bool {
        self.has_capabilities(InitFlags::FUSE_ASYNC_DIO)
    }

    /// Enables kernel cache invalidation, once the mount exists.
    pub fn mounted(self: &Arc<Self>, kernel: KernelNotifier) {
        // A second time cannot be: one mount a process.
        let _ = self.kernel.set(kernel);
        self.client.set_root(self.inodes.root());
        self.client.serve_kernel(Arc::new(Invalidator(Arc::downgrade(self))));
        self.cache.adopt_open_files();
    }
}

pub fn wanted_capabilities(fs: &MountState) -> InitFlags {
    let mut wanted: InitFlags = WANTED.into_iter().collect();
    wanted.set(InitFlags::FUSE_ALLOW_IDMAP, fs.idmap);
    wanted.set(InitFlags::FUSE_ASYNC_DIO, !fs.sync_dio);
    wanted.set(FUSE_HAS_SYNCFS, !fs.outlasts_process.load(Ordering::Relaxed));
    wanted
}

/// Negotiates capabilities and limits with the kernel.
pub fn negotiate(fs: &MountState, config: &mut KernelConfig) {
    fs.has_expire_only
        .store(config.capabilities().contains(InitFlags::FUSE_HAS_EXPIRE_ONLY), Ordering::Relaxed);
    for flag in wanted_capabilities(fs) - InitFlags::FUSE_ALLOW_IDMAP {
        if config.add_capabilities(flag).is_err() {
            tracing::info!(?flag, "this kernel lacks a FUSE capability");
        }
    }

    let fuser::Version(major, minor) = config.kernel_abi();
    let offered = config.capabilities().bits();
    let mut enabled = offered & wanted_capabilities(fs).bits();
    if fs.idmap && config.add_capabilities(InitFlags::FUSE_ALLOW_IDMAP).is_err() {
        tracing::warn!("option 'idmap' has no effect: it needs Linux 6.12 and allow_other");
        enabled &= !InitFlags::FUSE_ALLOW_IDMAP.bits();
    }

    fs.connection.get_or_init(|| Connection { major, minor, offered, enabled });
    // Each answers an error with the nearest value that will do, and that is taken.
    if let Err(most) = config.set_max_write(REQUEST_MAX) {
        let _ = config.set_max_write(most);
    }
    if let Err(most) = config.set_max_readahead(REQUEST_MAX) {
        let _ = config.set_max_readahead(most);
    }

    let _ =
        config.set_max_background(if fs.has_async_dio() { BACKGROUND_MAX_WITH_DIO } else { BACKGROUND_MAX });
    let _ = config.set_congestion_threshold(BACKGROUND_MAX / 4 * 3);
}
