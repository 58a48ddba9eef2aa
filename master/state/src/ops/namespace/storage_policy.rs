//! Storage policy: the replication factor and chunk size of a file or directory, exposed as the xattrs
//! `user.dfs.replication` and `user.dfs.chunk_size`. A new inode inherits its directory's policy.
//!
//! listxattr omits them. Tools that copy xattrs would otherwise carry them to where they mean nothing, or
//! remove them.

use super::attr;
use crate::context::{ApplyContext, Caller};
use crate::rows::{OpResult, refused};
use dfs_proto::InodeNo;
use dfs_proto::posix::attr::POLICY_PREFIX;
use dfs_proto::units::parse_bytes;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::{self, Attr, ErrorCode, SetAttr};

/// A storage policy xattr.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Policy {
    Replication,
    ChunkSize,
}

impl Policy {
    /// The policy that an xattr name refers to; None for an ordinary xattr.
    pub fn named(name: &[u8]) -> OpResult<Option<Self>> {
        match name.strip_prefix(POLICY_PREFIX) {
            None => Ok(None),
            Some(b"replication") => Ok(Some(Self::Replication)),
            Some(b"chunk_size") => Ok(Some(Self::ChunkSize)),
            Some(_) => {
                refused(ErrorCode::ErrorInvalid, "there are user.dfs.replication and user.dfs.chunk_size")
            }
        }
    }

    /// The xattr's value; None if the cluster's default applies.
    pub fn value(self, attr: &Attr) -> Option<Vec<u8>> {
        let number = match self {
            Self::Replication => u64::from(attr.replicas),
            Self::ChunkSize => attr.chunk_size,
        };
        (number != 0).then(|| number.to_string().into_bytes())
    }

    /// The setattr that sets this policy; 0 is the cluster's default.
    fn change(self, ino: InodeNo, number: u64) -> OpResult<SetAttr> {
        let change = SetAttr { ino: ino.get(), ..SetAttr::default() };
        match self {
            Self::Replication => match u32::try_from(number) {
                Ok(replicas) => Ok(SetAttr { replicas: Some(replicas), ..change }),
                Err(_) => refused(ErrorCode::ErrorInvalid, "too many replicas"),
            },
            Self::ChunkSize => Ok(SetAttr { chunk_size: Some(number), ..change }),
        }
    }

    /// Sets the policy from text: a number, which for the chunk size may have a unit.
    pub fn set(self, s: &mut ApplyContext<'_>, by: &Caller<'_>, op: &v1::SetXattr) -> OpResult<Body> {
        let exists = self.value(&s.tx.inode(InodeNo(op.ino))?.attr).is_some();
        if op.create && exists {
            return Err(ErrorCode::ErrorExists.into());
        }
        if op.replace && !exists {
            return Err(ErrorCode::ErrorNoData.into());
        }

        attr::set_attr(s, by, &self.parse(op)?)
    }

    fn parse(self, op: &v1::SetXattr) -> OpResult<SetAttr> {
        let text = std::str::from_utf8(&op.value).unwrap_or_default();
        let number = match self {
            Self::Replication => text.trim().parse().ok(),
            Self::ChunkSize => parse_bytes(text.trim()).ok(),
        };
        match number.filter(|number| *number != 0) {
            Some(number) => self.change(InodeNo(op.ino), number),
            None => refused(ErrorCode::ErrorInvalid, "the value is not a number, or not a size"),
        }
    }

    /// Resets the policy to the cluster's default.
    pub fn remove(self, s: &mut ApplyContext<'_>, by: &Caller<'_>, ino: InodeNo) -> OpResult<Body> {
        if self.value(&s.tx.inode(ino)?.attr).is_none() {
            return Err(ErrorCode::ErrorNoData.into());
        }
        attr::set_attr(s, by, &self.change(ino, 0)?)
    }
}

/// The setattr that an xattr stands for. None: it sets no policy.
#[must_use]
pub fn set_by(op: &v1::SetXattr) -> Option<SetAttr> {
    Policy::named(&op.name).ok()??.parse(op).ok()
}
