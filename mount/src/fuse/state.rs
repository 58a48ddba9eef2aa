//! Mount state: what all request handlers share, and the helpers that they have in common.

use super::file_growth::SizeRecipients;
use super::handles::Handles;
use super::interrupt::{InterruptPolicy, PendingRequests};
use super::invalidation::{Invalidator, NAME_TTL};
use super::ops::dirs::Dir;
use super::ops::files::File;
use super::ops::rename_race::RenameRetries;
use super::reply::{Caller, Responder, at_once};
use crate::kernel_cache::dir_cache::DirCache;
use crate::kernel_cache::inflight_io::InflightIo;
use crate::kernel_cache::inodes::InodeTable;
use crate::kernel_cache::notify::KernelNotifier;
use crate::procfs;
use bytes::Bytes;
use dfs_client::Client;
use dfs_proto::v1::{self, Cred, ErrorCode};
use dfs_proto::{FsResult, InodeNo};
use fuser::{InitFlags, KernelConfig, ReplyEmpty, ReplyEntry, Request};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::runtime::Handle;

/// The longest write and read of one request, in bytes.
const REQUEST_MAX: u32 = 1 << 20;
/// How many readahead and write-back requests may be under way; beyond three quarters the kernel holds back.
const BACKGROUND_MAX: u16 = 128;

/// The capabilities to request, if the kernel offers them. Never WRITEBACK_CACHE (the kernel would trust its own sizes)
/// or ASYNC_DIO (parts of a direct write would fail independently).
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

/// The state of one mount, shared by all request handlers.
pub struct MountState {
    pub client: Client,
    pub inodes: InodeTable,
    pub files: Handles<File>,
    pub dirs: Handles<Dir>,
    pub listings: DirCache,
    pub registry: Arc<PendingRequests>,
    pub runtime: Handle,
    /// Whether this kernel keeps SELinux labels.
    pub labels: bool,
    /// Writes that wait for something.
    pub requests: InflightIo,
    pub hearers: SizeRecipients,
    pub renames: RenameRetries,
    /// Set once the mount is there.
    pub kernel: OnceLock<KernelNotifier>,
}

/// The file system as the FUSE library sees it.
pub struct Dfs(pub Arc<MountState>);

impl Dfs {
    /// Serves `client`'s files with `root` as the root.
    #[must_use]
    pub fn new(client: Client, root: InodeNo, registry: Arc<PendingRequests>, runtime: Handle) -> Self {
        Self(Arc::new(MountState {
            client,
            inodes: InodeTable::new(root),
            files: Handles::default(),
            dirs: Handles::default(),
            listings: DirCache::default(),
            registry,
            runtime,
            labels: procfs::has_selinux(),
            requests: InflightIo::default(),
            hearers: SizeRecipients::default(),
            renames: RenameRetries::default(),
            kernel: OnceLock::new(),
        }))
    }

    /// What to tell of the kernel once it is there.
    #[must_use]
    pub fn shared(&self) -> Arc<MountState> {
        Arc::clone(&self.0)
    }

    pub fn inode(&self, node: fuser::INodeNo) -> InodeNo {
        self.0.inodes.inode(node)
    }

    /// An operation on behalf of somebody that answers with nothing.
    pub fn change<W: Future<Output = FsResult<()>> + Send>(
        &self,
        request: &Request,
        reply: ReplyEmpty,
        change: impl FnOnce(Arc<MountState>, Caller) -> W + Send + 'static,
    ) {
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            answer.empty(change(fs, caller).await);
        });
    }

    /// Changes names in a directory if that needs no wait, not even for the caller's groups (root's are irrelevant).
    /// None: nothing was done.
    pub fn change_at_once<T>(
        &self,
        request: &Request,
        dir: InodeNo,
        change: impl FnOnce(&Client, &Cred) -> Option<T>,
    ) -> Option<FsResult<T>> {
        let cred = (request.uid() == Some(0)).then(|| Caller::of(request).without_groups())?;
        let _runtime = self.0.runtime.enter();
        let done = match std::panic::catch_unwind(AssertUnwindSafe(|| change(&self.0.client, &cred))) {
            Ok(done) => Ok(done?),
            // The panic hook has logged it. The thread is somebody else's, and must live.
            Err(_) => Err(ErrorCode::ErrorIo.into()),
        };
        self.0.changed_by(request.pid(), [dir]);
        Some(done)
    }

    /// Removes a name, a `directory`'s or another one's.
    pub fn remove(
        &self,
        request: &Request,
        parent: InodeNo,
        name: &[u8],
        directory: bool,
        reply: ReplyEmpty,
    ) {
        let remove = |client: &Client, cred: &Cred| client.remove_at_once(cred, parent, name, directory);
        let tell = |reply, removed| Responder::at_once(request, reply).empty(removed);
        let Some(reply) = at_once(reply, || self.change_at_once(request, parent, remove), tell) else {
            return;
        };
        let name = Bytes::copy_from_slice(name);
        self.change(request, reply, move |fs, caller| async move {
            let removed = if directory {
                fs.client.rmdir(&caller.cred(), parent, &name).await
            } else {
                fs.client.unlink(&caller.cred(), parent, &name).await
            };
            fs.changed_by(caller.thread, [parent]);
            removed
        });
    }

    /// Makes an inode that is not opened.
    pub fn make(&self, request: &Request, what: FsResult<v1::Create>, reply: ReplyEntry) {
        let made = || {
            let what = what.as_ref().ok()?;
            let make = |client: &Client, cred: &Cred| client.create_at_once(cred, what);
            self.change_at_once(request, InodeNo(what.parent), make)
        };
        let tell = |reply, made| {
            let ttl = what.as_ref().map(|what| self.0.name_ttl(InodeNo(what.parent), &what.name));
            Responder::at_once(request, reply).entry(&self.0, made, ttl.unwrap_or_default());
        };
        let Some(reply) = at_once(reply, made, tell) else { return };
        let caller = Caller::of(request);
        self.0.serve(request, reply, InterruptPolicy::Killed, move |fs, answer| async move {
            let what = match what {
                Ok(what) => what,
                Err(error) => return answer.fail(&error),
            };
            let (parent, name) = (InodeNo(what.parent), what.name.clone());
            let made = fs.client.create(&caller.cred(), what).await.map(|made| made.attr);
            fs.changed_by(caller.thread, [parent]);
            let ttl = fs.name_ttl(parent, &name);
            answer.entry(&fs, made, ttl);
        });
    }
}

impl MountState {
    /// Takes the means to tell the kernel something.
    pub fn mounted(self: &Arc<Self>, kernel: KernelNotifier) {
        // A second time cannot be: one mount a process.
        let _ = self.kernel.set(kernel);
        self.client.serve_kernel(Arc::new(Invalidator(Arc::downgrade(self))));
    }

    /// How long the kernel may cache a name.
    pub fn name_ttl(&self, parent: InodeNo, name: &[u8]) -> Duration {
        self.as_kernel_can(self.client.name_left(parent, name))
    }

    /// Caps the lifetime of names on a kernel that cannot invalidate them by epoch.
    pub fn as_kernel_can(&self, ttl: Duration) -> Duration {
        if self.kernel.get().is_some_and(|kernel| kernel.epochs) { ttl } else { ttl.min(NAME_TTL) }
    }
}

/// Tells the kernel how this file system works, as far as the kernel offers it.
pub fn ask_kernel(config: &mut KernelConfig) {
    for flag in WANTED {
        if config.add_capabilities(flag).is_err() {
            tracing::info!(?flag, "this kernel lacks a FUSE capability");
        }
    }
    // Each answers an error with the nearest value that will do, and that is taken.
    if let Err(most) = config.set_max_write(REQUEST_MAX) {
        let _ = config.set_max_write(most);
    }
    if let Err(most) = config.set_max_readahead(REQUEST_MAX) {
        let _ = config.set_max_readahead(most);
    }
    let _ = config.set_max_background(BACKGROUND_MAX);
    let _ = config.set_congestion_threshold(BACKGROUND_MAX / 4 * 3);
}
