//! Every call of `Client` in release 0.1.0, and literals and exhaustive matches of its types.
//! Compiling is the test: never change a line.
#![allow(dead_code, clippy::type_complexity, reason = "only types are tested")]

use bytes::Bytes;
use dfs_client::leases::Term;
use dfs_client::settings::SettingsError;
use dfs_client::{
    Attr, Client, ClientConfig, Closing, Cred, Defaults, Edition, Entry, FsError, FsResult, InodeNo, Kernel,
    Master, OpenFile, OpenFlags, Privileges, SeekKind, SessionId, v1,
};
use dfs_env::Env;
use futures::future::BoxFuture;
use std::io;
use std::sync::Arc;
use std::time::Duration;

pub fn any<T>() -> T {
    unreachable!("never called")
}

fn client_config() {
    let _: io::Result<Env> = ClientConfig::secured(any::<&ClientConfig>(), any::<Env>());
    let _: ClientConfig = ClientConfig::new(any::<Vec<&str>>());
}

async fn client() {
    let _: FsResult<()> = Client::fallocate(
        any::<&Client>(),
        any::<&Cred>(),
        any::<&OpenFile>(),
        any::<u64>(),
        any::<u64>(),
        any::<bool>(),
        any::<bool>(),
        any::<bool>(),
    )
    .await;
    let _: FsResult<u64> =
        Client::seek(any::<&Client>(), any::<&OpenFile>(), any::<u64>(), any::<SeekKind>()).await;
    let _: FsResult<u64> = Client::copy_range(
        any::<&Client>(),
        any::<&Cred>(),
        any::<&OpenFile>(),
        any::<u64>(),
        any::<&OpenFile>(),
        any::<u64>(),
        any::<u64>(),
    )
    .await;
    let _: bool = Client::wants_a_read(any::<&Client>(), any::<&OpenFile>());
    let _: FsResult<Attr> =
        Client::lookup(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<&[u8]>()).await;
    let _: Cred = Client::taken_for(any::<&Client>(), any::<&Cred>());
    let _: Option<(Attr, Duration)> = Client::attr_at_once(any::<&Client>(), any::<InodeNo>());
    let _: Option<(Attr, Duration)> = Client::cached_attr(any::<&Client>(), any::<InodeNo>());
    let _: Option<FsResult<(Attr, Duration)>> =
        Client::cached_lookup(any::<&Client>(), any::<InodeNo>(), any::<&[u8]>());
    let _: Option<(Option<Attr>, Duration)> =
        Client::looked_up(any::<&Client>(), any::<InodeNo>(), any::<&[u8]>());
    let _: Option<Attr> = Client::known_name(any::<&Client>(), any::<InodeNo>(), any::<&[u8]>());
    let _: bool = Client::guesses_blocks(any::<&Client>(), any::<InodeNo>());
    let _: Attr = Client::listed(any::<&Client>(), any::<Attr>());
    let _: Duration = Client::name_left(any::<&Client>(), any::<InodeNo>(), any::<&[u8]>());
    let _: Option<Term> = Client::lease_term(any::<&Client>(), any::<InodeNo>());
    let _: bool = Client::is_leased(any::<&Client>(), any::<InodeNo>());
    let _: FsResult<Attr> = Client::getattr(any::<&Client>(), any::<InodeNo>()).await;
    let _: bool = Client::is_open(any::<&Client>(), any::<InodeNo>());
    let _: FsResult<Attr> = Client::getattr_by_handle(any::<&Client>(), any::<InodeNo>()).await;
    let _: FsResult<Attr> = Client::setattr(any::<&Client>(), any::<&Cred>(), any::<v1::SetAttr>()).await;
    let _: FsResult<()> =
        Client::access(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<u32>()).await;
    let _: u64 = Client::told_early(any::<&Client>());
    let _: u64 = Client::sent_again(any::<&Client>());
    let _: dfs_client::ReadsHere = Client::reads_here(any::<&Client>());
    let _: u64 = Client::reads_asked(any::<&Client>());
    let _: u64 = Client::requests(any::<&Client>());
    let _: FsResult<v1::DirPage> = Client::read_dir(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<u64>(),
        any::<u32>(),
        any::<bool>(),
    )
    .await;
    let _: FsResult<(v1::DirPage, Option<Edition>)> = Client::list_dir(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<u64>(),
        any::<u32>(),
        any::<bool>(),
    )
    .await;
    let _: Option<Edition> = Client::edition(any::<&Client>(), any::<InodeNo>());
    let _: Option<(v1::DirPage, Option<Edition>)> =
        Client::names_listed(any::<&Client>(), any::<InodeNo>(), any::<u32>());
    let _: FsResult<Arc<OpenFile>> =
        Client::open(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<OpenFlags>()).await;
    let _: FsResult<Bytes> =
        Client::read(any::<&Client>(), any::<&OpenFile>(), any::<u64>(), any::<usize>()).await;
    let _: Option<FsResult<()>> = Client::try_write(
        any::<&Client>(),
        any::<&OpenFile>(),
        any::<u64>(),
        any::<&[u8]>(),
        any::<&Privileges>(),
    );
    let _: FsResult<()> = Client::write(
        any::<&Client>(),
        any::<&OpenFile>(),
        any::<u64>(),
        any::<&[u8]>(),
        any::<&Privileges>(),
    )
    .await;
    let _: Option<FsResult<()>> =
        Client::try_write_back(any::<&Client>(), any::<InodeNo>(), any::<u64>(), any::<&[u8]>());
    let _: FsResult<()> =
        Client::write_back(any::<&Client>(), any::<InodeNo>(), any::<u64>(), any::<&[u8]>()).await;
    let _: Option<Term> = Client::read_lease(any::<&Client>(), any::<InodeNo>()).await;
    Client::has_read(any::<&Client>(), any::<InodeNo>());
    let _: FsResult<u64> =
        Client::append(any::<&Client>(), any::<&OpenFile>(), any::<&[u8]>(), any::<&Privileges>()).await;
    let _: FsResult<(u64, u8)> = Client::append_marked(
        any::<&Client>(),
        any::<&OpenFile>(),
        any::<&[u8]>(),
        any::<&Privileges>(),
        any::<fn() -> u8>(),
    )
    .await;
    let _: FsResult<()> = Client::flush(any::<&Client>(), any::<&OpenFile>()).await;
    let _: FsResult<()> = Client::close(any::<&Client>(), any::<&OpenFile>()).await;
    Client::close_for(any::<&Client>(), any::<&OpenFile>(), any::<fn(FsResult<()>) -> bool>()).await;
    let _: FsResult<()> = Client::fsync(any::<&Client>(), any::<InodeNo>()).await;
    Client::fsync_for(any::<&Client>(), any::<InodeNo>(), any::<fn(FsResult<()>) -> bool>()).await;
    let _: u64 = Client::noted(any::<&Client>());
    let _: FsResult<()> = Client::release(any::<&Client>(), any::<Arc<OpenFile>>()).await;
    Client::serve_kernel(any::<&Client>(), any::<Arc<dyn Kernel>>());
    let _: u64 = Client::locked_alone(any::<&Client>());
    let _: FsResult<v1::LockState> =
        Client::getlk(any::<&Client>(), any::<InodeNo>(), any::<v1::Lock>()).await;
    let _: bool = Client::may_have_locks(any::<&Client>(), any::<InodeNo>(), any::<u64>());
    let _: FsResult<()> = Client::setlk(any::<&Client>(), any::<InodeNo>(), any::<v1::Lock>()).await;
    let _: Closing = Client::closing(any::<&Client>(), any::<InodeNo>(), any::<u64>());
    let _: FsResult<()> = Client::close_locks(any::<&Client>(), any::<Closing>()).await;
    let _: FsResult<()> = Client::release_locks(any::<&Client>(), any::<InodeNo>(), any::<u64>()).await;
    let _future: BoxFuture<'static, FsResult<Client>> = Client::connect(any::<Env>(), any::<ClientConfig>());
    let _: FsResult<()> = Client::shutdown(any::<&Client>()).await;
    Client::leave(any::<&Client>()).await;
    let _: FsResult<()> = Client::sync(any::<&Client>()).await;
    let _: FsResult<()> = Client::sync_to_end(any::<&Client>()).await;
    let _: bool = Client::is_written(any::<&Client>(), any::<InodeNo>());
    let _: String = Client::cluster_id(any::<&Client>());
    let _: SessionId = Client::session(any::<&Client>());
    let _: &Arc<dyn Master> = Client::master(any::<&Client>());
    let _: &[String] = Client::masters(any::<&Client>());
    let _: String = Client::leader(any::<&Client>());
    let _: FsResult<Entry> = Client::create(any::<&Client>(), any::<&Cred>(), any::<v1::Create>()).await;
    let _: Option<Attr> = Client::create_at_once(any::<&Client>(), any::<&Cred>(), any::<&v1::Create>());
    let _: FsResult<(Entry, Arc<OpenFile>)> =
        Client::create_open(any::<&Client>(), any::<&Cred>(), any::<v1::Create>(), any::<OpenFlags>()).await;
    let _: FsResult<()> =
        Client::unlink(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<&[u8]>()).await;
    let _: FsResult<()> =
        Client::rmdir(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<&[u8]>()).await;
    let _: Option<()> = Client::remove_at_once(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<bool>(),
    );
    let _: FsResult<()> = Client::rename(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<bool>(),
        any::<bool>(),
    )
    .await;
    let _: FsResult<()> = Client::rename_with_whiteout(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<bool>(),
    )
    .await;
    let _: FsResult<Attr> =
        Client::link(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<InodeNo>(), any::<&[u8]>())
            .await;
    let _: FsResult<Bytes> = Client::readlink(any::<&Client>(), any::<InodeNo>()).await;
    let _: FsResult<Attr> = Client::resolve(any::<&Client>(), any::<&[u8]>()).await;
    let _: FsResult<Attr> = Client::resolve_as(any::<&Client>(), any::<&Cred>(), any::<&[u8]>()).await;
    let _: FsResult<v1::FsStats> = Client::statfs(any::<&Client>()).await;
    let _: bool = Client::lacks_xattr(any::<&Client>(), any::<InodeNo>(), any::<&[u8]>());
    let _: bool = Client::lacks_xattrs(any::<&Client>(), any::<InodeNo>());
    let _: FsResult<Bytes> =
        Client::getxattr(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<&[u8]>()).await;
    let _: FsResult<()> = Client::setxattr(
        any::<&Client>(),
        any::<&Cred>(),
        any::<InodeNo>(),
        any::<&[u8]>(),
        any::<&[u8]>(),
        any::<bool>(),
        any::<bool>(),
    )
    .await;
    let _: FsResult<Vec<Bytes>> = Client::listxattr(any::<&Client>(), any::<&Cred>(), any::<InodeNo>()).await;
    let _: FsResult<()> =
        Client::removexattr(any::<&Client>(), any::<&Cred>(), any::<InodeNo>(), any::<&[u8]>()).await;
}

fn privileges() {
    let _: Privileges = Privileges::of_writer(any::<&Cred>());
}

fn open_file() {
    OpenFile::leave_atime(any::<&OpenFile>());
}

fn literals() {
    let _ = ClientConfig {
        append_progress: any(),
        authority_file: any(),
        cluster_id: any(),
        connect_timeout: any(),
        flush_on_close: any(),
        host: any(),
        local_reads: any(),
        masters: any(),
        name: any(),
        noatime: any(),
        nodiratime: any(),
        operation_timeout: any(),
        read_cache: any(),
        readahead: any(),
        sync_names: any(),
        write_memory: any(),
    };
    let _ = OpenFlags { append: any(), exec: any(), read: any(), sync: any(), truncate: any(), write: any() };
    let _ = Entry { attr: any(), created: any() };
    let _ = Defaults { chunk_size: any(), replicas: any() };
    let _ = FsError { code: any(), message: any() };
    let _ = v1::Cred { uid: any(), gid: any(), groups: any() };
    let _ = v1::Create {
        parent: any(),
        name: any(),
        kind: any(),
        mode: any(),
        umask: any(),
        rdev: any(),
        target: any(),
        exclusive: any(),
        open: any(),
        anonymous: any(),
    };
    let _ = v1::Lock {
        ino: any(),
        owner: any(),
        start: any(),
        end: any(),
        r#type: any(),
        wait: any(),
        pid: any(),
    };
    let _ = v1::LockState { held: any(), start: any(), end: any(), r#type: any(), pid: any(), alone: any() };
    let _ = v1::Timestamp { seconds: any(), nanos: any() };
    let _ = v1::DirEntry { name: any(), ino: any(), kind: any(), cookie: any(), attr: any() };
    let _ = v1::DirPage { entries: any(), end: any() };
}

fn exhaustive_matches() {
    match any() {
        Privileges::EndedBy(_) | Privileges::Keep => {}
    }
    match any() {
        SeekKind::Data | SeekKind::Hole => {}
    }
    match any() {
        SettingsError::Address { .. }
        | SettingsError::Authority(_)
        | SettingsError::NoMasters
        | SettingsError::Parse { .. }
        | SettingsError::Read { .. } => {}
    }
    match any() {
        v1::Kind::Unspecified
        | v1::Kind::File
        | v1::Kind::Dir
        | v1::Kind::Symlink
        | v1::Kind::Char
        | v1::Kind::Block
        | v1::Kind::Fifo
        | v1::Kind::Socket => {}
    }
    match any() {
        v1::ErrorCode::ErrorOk
        | v1::ErrorCode::ErrorNotFound
        | v1::ErrorCode::ErrorExists
        | v1::ErrorCode::ErrorNotDir
        | v1::ErrorCode::ErrorIsDir
        | v1::ErrorCode::ErrorNotEmpty
        | v1::ErrorCode::ErrorAccess
        | v1::ErrorCode::ErrorNotPermitted
        | v1::ErrorCode::ErrorInvalid
        | v1::ErrorCode::ErrorNameTooLong
        | v1::ErrorCode::ErrorTooManyLinks
        | v1::ErrorCode::ErrorNoSpace
        | v1::ErrorCode::ErrorQuota
        | v1::ErrorCode::ErrorFileTooBig
        | v1::ErrorCode::ErrorStale
        | v1::ErrorCode::ErrorNoData
        | v1::ErrorCode::ErrorRange
        | v1::ErrorCode::ErrorNotSupported
        | v1::ErrorCode::ErrorReadOnly
        | v1::ErrorCode::ErrorBusy
        | v1::ErrorCode::ErrorWouldBlock
        | v1::ErrorCode::ErrorDeadlock
        | v1::ErrorCode::ErrorInterrupted
        | v1::ErrorCode::ErrorTimedOut
        | v1::ErrorCode::ErrorIo
        | v1::ErrorCode::ErrorNoDeviceAddress
        | v1::ErrorCode::ErrorTooBig
        | v1::ErrorCode::ErrorNoLocks
        | v1::ErrorCode::ErrorCrossDevice
        | v1::ErrorCode::ErrorLoop
        | v1::ErrorCode::ErrorOverflow
        | v1::ErrorCode::ErrorStaleEpoch
        | v1::ErrorCode::ErrorSessionExpired
        | v1::ErrorCode::ErrorNotLeader
        | v1::ErrorCode::ErrorVersion
        | v1::ErrorCode::ErrorWrongCluster
        | v1::ErrorCode::ErrorBadToken
        | v1::ErrorCode::ErrorCorrupt
        | v1::ErrorCode::ErrorConflict
        | v1::ErrorCode::ErrorUnavailable
        | v1::ErrorCode::ErrorNoNodes
        | v1::ErrorCode::ErrorNoChunk
        | v1::ErrorCode::ErrorHeldBack => {}
    }
}
