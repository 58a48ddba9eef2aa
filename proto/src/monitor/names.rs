//! The names of operations and errors in metrics, traces and the audit log. They are a fixed set. The state
//! machine stores those of mutations, so changing one needs a new feature level.

use crate::v1::{ErrorCode, Kind, hold, mirror_change, mutation, query, request, tree_change};

const UNKNOWN: &str = "unknown";

impl request::Op {
    /// The operation's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Mutation(mutation) => mutation.op.as_ref().map_or(UNKNOWN, mutation::Op::name),
            Self::Query(query) => query.op.as_ref().map_or(UNKNOWN, query::Op::name),
            Self::Hold(hold) => hold.op.as_ref().map_or(UNKNOWN, hold::Op::name),
        }
    }
}

impl mutation::Op {
    /// The operation's name.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Create(op) if op.kind() == Kind::Dir => "mkdir",
            Self::Create(op) if op.kind() == Kind::Symlink => "symlink",
            Self::Unlink(op) if op.directory => "rmdir",
            Self::SetAttr(op) if op.size.is_some() => "truncate",
            Self::Commit(op) if op.slices.is_empty() && op.set.is_some() => "setattr",
            Self::Tree(change) if change.restores_settings() => "restore_settings",
            Self::Tree(_) if self.is_mirror_progress() => "save_mirror",
            Self::Tree(_) if matches!(self.mirror_op(), Some(mirror_change::Op::Save(_))) => "promote_mirror",
            Self::Tree(_) if matches!(self.mirror_op(), Some(mirror_change::Op::Claim(_))) => "claim_mirror",
            Self::Tree(change) => change.op.as_ref().map_or(UNKNOWN, tree_change::Op::name),
            Self::Create(_) => "create",
            Self::Unlink(_) => "unlink",
            Self::Rename(_) => "rename",
            Self::Link(_) => "link",
            Self::SetAttr(_) => "setattr",
            Self::SetXattr(_) => "setxattr",
            Self::RemoveXattr(_) => "removexattr",
            Self::Commit(_) => "write",
            Self::Fallocate(_) => "fallocate",
            Self::CopyRange(_) => "copy_range",
            Self::AllocChunks(_) => "allocate_chunks",
            Self::Touch(_) => "update_atimes",
            Self::ReserveInos(_) => "reserve_inodes",
        }
    }
}

impl tree_change::Op {
    fn name(&self) -> &'static str {
        match self {
            Self::CreateSnapshot(_) => "create_snapshot",
            Self::DeleteSnapshot(_) => "delete_snapshot",
            Self::LockSnapshot(_) => "lock_snapshot",
            Self::SetSchedule(_) => "set_schedule",
            Self::SetQuota(_) => "set_quota",
            Self::SetTrash(_) => "set_trash",
            Self::MarkCopy(_) => "mark_copy",
            Self::PurgeTrash(_) => "purge_trash",
            Self::SetVersions(_) => "set_versions",
            Self::KeepVersion(_) => "keep_version",
            Self::SetAuditOpens(_) => "set_audit_opens",
            Self::TakePlace(_) => "restore_identity_root",
        }
    }
}

impl query::Op {
    fn name(&self) -> &'static str {
        match self {
            Self::Lookup(_) => "lookup",
            Self::GetAttr(_) => "getattr",
            Self::ReadDir(_) => "readdir",
            Self::ReadLink(_) => "readlink",
            Self::GetXattr(_) => "getxattr",
            Self::ListXattr(_) => "listxattr",
            Self::GetSlices(_) => "get_layout",
            Self::StatFs(_) => "statfs",
            Self::GetChunks(_) => "get_chunks",
            Self::Access(_) => "access",
            Self::ResolvePath(_) => "resolve_path",
            Self::Tree(_) => "query_tree",
        }
    }
}

impl hold::Op {
    fn name(&self) -> &'static str {
        match self {
            Self::Open(_) | Self::ReportOpen(_) => "open",
            Self::Close(_) => "close",
            Self::Lock(_) => "lock",
            Self::GetLock(_) => "get_lock",
            Self::SealChunk(_) => "seal_chunk",
            Self::ReleaseLocks(_) => "release_locks",
            Self::CancelLock(_) => "cancel_lock",
            Self::TakeLease(_) => "take_lease",
            Self::TakeCredit(_) => "take_credit",
            Self::TakeRate(_) => "take_rate",
        }
    }
}

impl ErrorCode {
    /// The code's name, such as `not_permitted`.
    #[must_use]
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("ERROR_").to_ascii_lowercase()
    }
}
