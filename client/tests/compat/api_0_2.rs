//! The calls that release 0.2.0 added to `Client` and the facade, and the types that it added or extended.
//! Compiling is the test: never change a line.
#![allow(dead_code, clippy::type_complexity, reason = "only types are tested")]

use super::api_0_1::any;
use bytes::Bytes;
use dfs_client::history::{Difference, NewFiles, Restored, Selection, Target};
use dfs_client::leases::LeaseTerm;
use dfs_client::v1::change_node_request::Change;
use dfs_client::v1::tree_query::Topic;
use dfs_client::v1::{AccessKey, DirPage, FsStats, SetAttr, Snapshot, TrashEntry, TreeReport, tree_change};
use dfs_client::{
    Admin, Attr, Client, ClientConfig, Cred, Delegation, File, FileLock, FileSystem, FsResult, Inode,
    InodeNo, ListPage, OpenFile, OpenOptions, v1,
};
use dfs_env::Env;
use dfs_proto::takeover;
use dfs_telemetry::Source;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

fn client_config() {
    let _: ClientConfig = ClientConfig::with_credential(any::<ClientConfig>(), any::<&str>());
}

async fn admin() {
    let _: FsResult<Admin> = Admin::new(any::<ClientConfig>());
    let _: FsResult<v1::StatusReply> = Admin::status(any::<&Admin>()).await;
    let _: FsResult<v1::TopReply> = Admin::activity(any::<&Admin>()).await;
    let _: FsResult<()> = Admin::change_node(any::<&Admin>(), any::<u64>(), any::<Change>()).await;
    let _: FsResult<Vec<v1::Alert>> = Admin::alerts(any::<&Admin>()).await;
    let _: FsResult<()> = Admin::clear_alert(any::<&Admin>(), any::<u64>()).await;
    let _: FsResult<()> = Admin::read_audit(any::<&Admin>(), any::<u64>(), any::<fn(v1::AuditBlock)>()).await;
    let _: FsResult<Vec<v1::IdentityRow>> = Admin::identities(any::<&Admin>()).await;
    let _: FsResult<String> =
        Admin::create_identity(any::<&Admin>(), any::<v1::IdentityRow>(), any::<u64>()).await;
    let _: FsResult<()> = Admin::revoke_identity(any::<&Admin>(), any::<&str>()).await;
    let _: FsResult<v1::AccessKey> = Admin::access_key(any::<&Admin>(), any::<&str>()).await;
    let _: FsResult<Delegation> = Admin::delegate(any::<&Admin>(), any::<u64>()).await;
}

async fn delegation() {
    let _: AccessKey = Delegation::access_key(any::<&Delegation>());
    let _: FsResult<()> = Delegation::refresh(any::<&Delegation>()).await;
    let _: FsResult<FileSystem> = Delegation::connect(any::<&Delegation>(), any::<&Cred>()).await;
}

fn open_options() {
    let _: OpenOptions = OpenOptions::new();
    let _: OpenOptions = OpenOptions::read(any::<OpenOptions>(), any::<bool>());
    let _: OpenOptions = OpenOptions::write(any::<OpenOptions>(), any::<bool>());
    let _: OpenOptions = OpenOptions::truncate(any::<OpenOptions>(), any::<bool>());
    let _: OpenOptions = OpenOptions::create(any::<OpenOptions>(), any::<bool>());
    let _: OpenOptions = OpenOptions::create_new(any::<OpenOptions>(), any::<bool>());
    let _: OpenOptions = OpenOptions::mode(any::<OpenOptions>(), any::<u32>());
}

async fn file_system() {
    let _: FsResult<File> = FileSystem::open(any::<&FileSystem>(), any::<&str>(), any::<OpenOptions>()).await;
    let _: FsResult<File> = FileSystem::create(any::<&FileSystem>(), any::<&str>()).await;
    let _: FsResult<Inode> = FileSystem::inode(any::<&FileSystem>(), any::<&str>()).await;
    let _: FsResult<FileSystem> = FileSystem::connect(any::<ClientConfig>()).await;
    let _: FsResult<FileSystem> = FileSystem::connect_default().await;
    let _: FileSystem = FileSystem::from_client(any::<Client>(), any::<Cred>());
    let _: FileSystem = FileSystem::as_user(any::<&FileSystem>(), any::<Cred>());
    let _: &Cred = FileSystem::cred(any::<&FileSystem>());
    let _: FsResult<Attr> = FileSystem::stat(any::<&FileSystem>(), any::<&str>()).await;
    let _: FsResult<ListPage> =
        FileSystem::list(any::<&FileSystem>(), any::<&str>(), any::<Option<u64>>(), any::<u32>()).await;
    let _: FsResult<Attr> = FileSystem::mkdir(any::<&FileSystem>(), any::<&str>(), any::<u32>()).await;
    let _: FsResult<()> = FileSystem::rename(any::<&FileSystem>(), any::<&str>(), any::<&str>()).await;
    let _: FsResult<()> = FileSystem::rename_new(any::<&FileSystem>(), any::<&str>(), any::<&str>()).await;
    let _: FsResult<()> = FileSystem::remove(any::<&FileSystem>(), any::<&str>()).await;
    let _: FsResult<Vec<u8>> = FileSystem::read(any::<&FileSystem>(), any::<&str>()).await;
    let _: FsResult<()> = FileSystem::write(any::<&FileSystem>(), any::<&str>(), any::<&str>()).await;
    let _: FsResult<()> = FileSystem::sync(any::<&FileSystem>()).await;
    let _: FsResult<()> = FileSystem::shutdown(any::<&FileSystem>()).await;
    let _: FsResult<Vec<TrashEntry>> = FileSystem::trash(any::<&FileSystem>(), any::<&str>()).await;
    let _: FsResult<Restored> =
        FileSystem::restore_trash(any::<&FileSystem>(), any::<&str>(), any::<Selection>()).await;
}

async fn file() {
    let _: FsResult<Bytes> = File::read_at(any::<&File>(), any::<u64>(), any::<usize>()).await;
    let _: FsResult<()> = File::write_at(any::<&File>(), any::<u64>(), any::<&[u8]>()).await;
    let _: FsResult<Attr> = File::stat(any::<&File>()).await;
    let _: FsResult<()> = File::sync(any::<&File>()).await;
    let _: FsResult<()> = File::close(any::<File>()).await;
    let _: FsResult<Inode> = File::inode(any::<&File>()).await;
    let _: FsResult<()> =
        File::clone_range(any::<&File>(), any::<u64>(), any::<&File>(), any::<Range<u64>>()).await;
    let _: FsResult<()> = File::publish(any::<&File>(), any::<&str>(), any::<bool>()).await;
    let _: FsResult<()> = File::overwrite_with(any::<&File>(), any::<&File>()).await;
}

async fn inode() {
    let _: &Attr = Inode::attr(any::<&Inode>());
    let _: bool = Inode::is_dir(any::<&Inode>());
    let _: bool = Inode::is_file(any::<&Inode>());
    let _: FsResult<Inode> = Inode::child(any::<&Inode>(), any::<&[u8]>()).await;
    let _: FsResult<DirPage> = Inode::entries(any::<&Inode>(), any::<u64>()).await;
    let _: FsResult<()> = Inode::unlink(any::<&Inode>(), any::<&[u8]>()).await;
    let _: FsResult<File> = Inode::read(any::<&Inode>()).await;
    let _: FsResult<File> = Inode::edit(any::<&Inode>()).await;
    let _: FsResult<()> = Inode::check_writable(any::<&Inode>()).await;
    let _: FsResult<Option<Bytes>> = Inode::xattr(any::<&Inode>(), any::<&[u8]>()).await;
    let _: FsResult<()> = Inode::set_xattr(any::<&Inode>(), any::<&[u8]>(), any::<Option<Bytes>>()).await;
    let _: FsResult<Attr> = Inode::set(any::<&Inode>(), any::<SetAttr>()).await;
    let _: FsResult<()> = Inode::change_tree(any::<&Inode>(), any::<tree_change::Op>()).await;
    let _: FsResult<TreeReport> = Inode::query_tree(any::<&Inode>(), any::<Topic>()).await;
    let _: FsResult<FsStats> = Inode::space(any::<&Inode>()).await;
    let _: FsResult<FileLock> = Inode::try_lock(any::<&Inode>(), any::<bool>()).await;
    let _: FsResult<bool> = Inode::is_locked(any::<&Inode>()).await;
    let _: FsResult<File> = Inode::create_unnamed(any::<&Inode>(), any::<u32>()).await;
    let _: FsResult<Vec<(Snapshot, Inode)>> = Inode::history(any::<&Inode>()).await;
    let _: FsResult<Restored> = Inode::restore(any::<&Inode>(), any::<&Inode>()).await;
}

async fn file_lock() {
    let _: bool = FileLock::holds(any::<&FileLock>(), any::<&Inode>());
    let _: FsResult<()> = FileLock::unlock(any::<FileLock>()).await;
}

async fn client() {
    let _: bool = Client::read_may_update_atime(any::<&Client>(), any::<&OpenFile>());
    Client::record_listing(any::<&Client>(), any::<InodeNo>(), any::<fn() -> bool>());
    let _: Arc<dyn Source> = Client::metrics(any::<&Client>());
    let _: bool = Client::accepts_capabilities(any::<&Client>());
    let _: Option<(InodeNo, Duration)> =
        Client::cached_name(any::<&Client>(), any::<InodeNo>(), any::<&[u8]>());
    let _: bool = Client::is_name_of(
        any::<&Client>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<&Attr>(),
        any::<LeaseTerm>(),
    );
    let _: FsResult<v1::FsStats> = Client::statfs_at(any::<&Client>(), any::<InodeNo>()).await;
    let _: FsResult<TreeReport> =
        Client::change_tree(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<tree_change::Op>())
            .await;
    let _: FsResult<TreeReport> = Client::query_tree(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<Topic>(),
        any::<&[u8]>(),
    )
    .await;
    let _: bool = Client::is_connected(any::<&Client>());
    Client::write_back_all(any::<&Client>()).await;
    let _: Result<takeover::ClientSnapshot, &'static str> = Client::suspend(any::<&Client>());
    Client::resume(any::<&Client>());
    let _: FsResult<Client> =
        Client::restore(any::<Env>(), any::<ClientConfig>(), any::<takeover::ClientSnapshot>()).await;
    let _: takeover::OpenFile = Client::save_open(any::<&Client>(), any::<&OpenFile>());
    let _: Arc<OpenFile> = Client::restore_open(any::<&Client>(), any::<&takeover::OpenFile>());
}

fn literals() {
    let _ = Target { dir: any(), name: any(), path: any() };
    let _ = v1::Attr {
        ino: any(),
        generation: any(),
        kind: any(),
        mode: any(),
        uid: any(),
        gid: any(),
        nlink: any(),
        rdev: any(),
        size: any(),
        blocks: any(),
        atime: any(),
        mtime: any(),
        ctime: any(),
        btime: any(),
        version: any(),
        flags: any(),
        replicas: any(),
        chunk_size: any(),
        parent: any(),
        has_acl: any(),
        has_default_acl: any(),
        has_capability: any(),
        bare: any(),
        min_replicas: any(),
        versions: any(),
        has_snapshots: any(),
        erasure: any(),
        tier: any(),
    };
    let _ = v1::SetAttr {
        ino: any(),
        mode: any(),
        uid: any(),
        gid: any(),
        size: any(),
        atime: any(),
        atime_now: any(),
        mtime: any(),
        mtime_now: any(),
        flags: any(),
        replicas: any(),
        chunk_size: any(),
        by_handle: any(),
        kill_priv: any(),
        min_replicas: any(),
        erasure: any(),
        tier: any(),
    };
    let _ = v1::FsStats {
        total_bytes: any(),
        free_bytes: any(),
        files: any(),
        chunks: any(),
        used_bytes: any(),
        live_bytes: any(),
        given_up_bytes: any(),
        trash_bytes: any(),
        free_files: any(),
        is_quota: any(),
        saved_bytes: any(),
    };
    let _ = v1::StatusReply {
        leader: any(),
        cluster_id: any(),
        term: any(),
        applied: any(),
        snapshot: any(),
        masters: any(),
        nodes: any(),
        sessions: any(),
        files: any(),
        chunks: any(),
        live_bytes: any(),
        under_replicated: any(),
        waiting_seal: any(),
        replicas: any(),
        chunk_size: any(),
        warnings: any(),
        total_bytes: any(),
        free_bytes: any(),
        orphans: any(),
        repair: any(),
        compaction: any(),
        surplus: any(),
        reviews: any(),
        state_cache: any(),
        challenge: any(),
        authentication: any(),
        level: any(),
        max_level: any(),
        upgrade_blockers: any(),
        history: any(),
        backups: any(),
        backup_held_bytes: any(),
        min_replicas: any(),
        lost_chunks: any(),
        now_ms: any(),
        unavailable_chunks: any(),
        open_alerts: any(),
        storage: any(),
    };
    let _ = v1::MasterStatus {
        id: any(),
        address: any(),
        leader: any(),
        voter: any(),
        matched: any(),
        max_level: any(),
        clock_offset_ms: any(),
        silent: any(),
    };
    let _ = v1::NodeStatus {
        node: any(),
        address: any(),
        host: any(),
        rack: any(),
        state: any(),
        total_bytes: any(),
        used_bytes: any(),
        free_bytes: any(),
        chunks: any(),
        last_seen_ms: any(),
        draining: any(),
        flawed: any(),
        max_level: any(),
        clock_offset_ms: any(),
        failed_directories: any(),
    };
    let _ = v1::IdentityRow {
        id: any(),
        name: any(),
        role: any(),
        root: any(),
        path: any(),
        read_only: any(),
        root_squash: any(),
        user: any(),
        created_ms: any(),
        expires_ms: any(),
        revoked_ms: any(),
        authorities: any(),
    };
    let _ = v1::TrashEntry { key: any(), path: any(), deleted: any(), attr: any() };
    let _ = v1::Snapshot {
        name: any(),
        number: any(),
        created: any(),
        locked_until: any(),
        period: any(),
        attr: any(),
    };
    let _ = v1::TreeReport {
        next: any(),
        usages: any(),
        snapshots: any(),
        trash: any(),
        exclusive_bytes: any(),
        orphans: any(),
        schedule: any(),
        storage: any(),
    };
}

fn exhaustive_matches() {
    match any() {
        Difference::Added | Difference::Modified | Difference::Removed => {}
    }
    match any() {
        NewFiles::Keep | NewFiles::Remove => {}
    }
    match any() {
        Selection::All | Selection::Latest | Selection::One(_) => {}
    }
}
