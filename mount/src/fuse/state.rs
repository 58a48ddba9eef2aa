//! Mount state: what all request handlers share, and the helpers that they have in common.

use super::atime::AtimePolicy;
use super::caller::Caller;
use super::crash::CrashTracker;
use super::file_cache::FileCache;
use super::file_cache::helper::Helpers;
use super::handles::Handles;
use super::interrupt::{InterruptPolicy, PendingRequests};
use super::invalidation::Invalidator;
use super::name_cache::NameCache;
use super::ops::dirs::Dir;
use super::ops::files::File;
use super::ops::files::direct_io::arrival::{Arrivals, READERS};
use super::ops::init::{Connection, ConnectionOptions};
use super::takeover::lock_waits::LockWaits;
use super::takeover::reader_gate::ReaderGate;
use super::xattr_cache::XattrCache;
use crate::kernel_cache::dir_cache::DirCache;
use crate::kernel_cache::inodes::InodeTable;
use crate::kernel_cache::notify::KernelNotifier;
use crate::procfs;
use dfs_client::Client;
use dfs_client::internal::removals::RemovalTracker;
use dfs_proto::{FsResult, InodeNo};
use fuser::{ReplyEmpty, Request};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::runtime::Handle;
use tokio::sync::SetOnce;

/// The state of one mount: the client, and a model of what the kernel has open and cached.
///
/// The FUSE session and the process each own a reference. The reader threads borrow the session's, and a
/// request that has to wait takes its own to the runtime. A takeover waits until no task holds one, so a
/// task that lasts as long as the mount must hold a weak one, as [`Invalidator`] does.
///
/// Each part owns its state and locks itself. The methods of this struct span several parts:
///
/// | file | methods |
/// |---|---|
/// | `ops/` | the handlers of requests |
/// | `reply.rs` | run a request; decide how long the kernel may cache its reply |
/// | `invalidation.rs` | pass a recall to the name cache and the file cache |
/// | `atime.rs`, `fencing/` | count reads; stop former lock holders |
/// | `takeover/` | save and restore all of this |
/// | `crash/` | record what a crash would lose; continue after one |
///
/// # Lock order
///
/// ```text
/// the barrier of names ─▶ a shard of inodes ─▶ inodes.names, inodes.aliases
/// files, dirs ─▶ the locks of one handle ─▶ listings
/// files, dirs ─▶ the client's locks
/// ```
///
/// The page of a directory handle is locked across an await, and before all of these.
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
    /// The kernel's directory entries.
    pub names: Arc<NameCache>,
    /// The requests that the reader threads have begun.
    pub arrivals: Arrivals,
    /// Which unlinks belong together, for the trash.
    pub removals: RemovalTracker,
    /// The kernel's mounts of this file system, with their flags.
    pub mounts: Arc<procfs::MountTable>,
    /// What `mounts` does not show about access times.
    pub atime: AtimePolicy,
    /// Parks the reader threads for a takeover.
    pub readers: ReaderGate,
    /// Blocked lock requests, which a takeover passes on.
    pub lock_waits: LockWaits,
    /// What a new process needs after a crash.
    pub crash: CrashTracker,
    /// The options in effect, by their names. Set once the mount is served.
    pub options: SetOnce<BTreeMap<String, String>>,
    pub connection: Connection,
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
        connection: ConnectionOptions,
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
        let names = NameCache::new(
            client.clone(),
            Arc::clone(&inodes),
            Arc::clone(&kernel),
            runtime.clone(),
            helpers,
        );

        Self(Arc::new(MountState {
            client,
            inodes,
            cache: Arc::new(cache),
            names: Arc::new(names),
            files: Handles::default(),
            dirs: Handles::default(),
            listings: DirCache::default(),
            xattrs: XattrCache::new(),
            registry,
            runtime,
            has_selinux: procfs::has_selinux(),
            arrivals: Arrivals::new(*READERS),
            removals: RemovalTracker::default(),
            mounts,
            atime,
            readers: ReaderGate::default(),
            lock_waits: LockWaits::default(),
            crash: CrashTracker::default(),
            options: SetOnce::new(),
            connection: Connection::new(connection),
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
    /// Whether stale names are left, whose leases may have been returned, or a stale size.
    pub fn is_invalidating(&self) -> bool {
        self.cache.helpers.are_storing() || self.inodes.names.any_stale()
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
