//! Errno mapping: the only table from dfs error codes to the errno that a program sees.

use dfs_proto::v1::ErrorCode;

/// The errno of an error code. The match is exhaustive, so a new code does not compile without an entry here.
#[must_use]
pub const fn errno(code: ErrorCode) -> i32 {
    match code {
        ErrorCode::ErrorNotFound => libc::ENOENT,
        ErrorCode::ErrorExists => libc::EEXIST,
        ErrorCode::ErrorNotDir => libc::ENOTDIR,
        ErrorCode::ErrorIsDir => libc::EISDIR,
        ErrorCode::ErrorNotEmpty => libc::ENOTEMPTY,
        ErrorCode::ErrorAccess => libc::EACCES,
        ErrorCode::ErrorNotPermitted => libc::EPERM,
        ErrorCode::ErrorInvalid => libc::EINVAL,
        ErrorCode::ErrorNameTooLong => libc::ENAMETOOLONG,
        ErrorCode::ErrorTooManyLinks => libc::EMLINK,
        ErrorCode::ErrorNoSpace => libc::ENOSPC,
        ErrorCode::ErrorQuota => libc::EDQUOT,
        ErrorCode::ErrorFileTooBig => libc::EFBIG,
        ErrorCode::ErrorStale => libc::ESTALE,
        ErrorCode::ErrorNoData => libc::ENODATA,
        ErrorCode::ErrorRange => libc::ERANGE,
        ErrorCode::ErrorNotSupported => libc::EOPNOTSUPP,
        ErrorCode::ErrorReadOnly => libc::EROFS,
        ErrorCode::ErrorBusy => libc::EBUSY,
        ErrorCode::ErrorWouldBlock => libc::EAGAIN,
        ErrorCode::ErrorDeadlock => libc::EDEADLK,
        ErrorCode::ErrorInterrupted => libc::EINTR,
        ErrorCode::ErrorTimedOut => libc::ETIMEDOUT,
        ErrorCode::ErrorNoDeviceAddress => libc::ENXIO,
        ErrorCode::ErrorTooBig => libc::E2BIG,
        ErrorCode::ErrorNoLocks => libc::ENOLCK,
        ErrorCode::ErrorCrossDevice => libc::EXDEV,
        ErrorCode::ErrorLoop => libc::ELOOP,
        ErrorCode::ErrorOverflow => libc::EOVERFLOW,
        // `Ok` as an error is a fault. The client library answers the codes below itself; one that comes
        // through means that it gave up: bytes could not be written or read.
        ErrorCode::ErrorIo
        | ErrorCode::ErrorOk
        | ErrorCode::ErrorStaleEpoch
        | ErrorCode::ErrorSessionExpired
        | ErrorCode::ErrorNotLeader
        | ErrorCode::ErrorVersion
        | ErrorCode::ErrorWrongCluster
        | ErrorCode::ErrorBadToken
        | ErrorCode::ErrorCorrupt
        | ErrorCode::ErrorConflict
        | ErrorCode::ErrorUnavailable
        | ErrorCode::ErrorNoNodes
        | ErrorCode::ErrorNoChunk
        | ErrorCode::ErrorHeldBack => libc::EIO,
    }
}
