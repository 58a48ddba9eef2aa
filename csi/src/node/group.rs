//! A pod's `fsGroup`. The driver applies it, so kubelet does not walk the volume at each start.

use super::staged::{Order, Staged};
use crate::error::{Result, unless};
use crate::spec::volume_capability::access_mode::Mode;
use crate::walk::walk;
use dfs_client::v1::{Attr, SetAttr};
use dfs_client::{ErrorCode, FsResult, Inode};

const FILE_BITS: u32 = 0o660;
/// With set-group-id, so that new files get the group.
const DIR_BITS: u32 = 0o2770;

/// A shared volume keeps its first group: pods with different ones would take it from each other.
fn is_due(root: &Attr, group: u32, mode: Mode) -> bool {
    let is_shared = matches!(mode, Mode::MultiNodeMultiWriter | Mode::MultiNodeSingleWriter);
    root.gid != group && !(is_shared && root.gid != 0)
}

/// It uses a session of its own. Through the mount, a pod's symlink could lead it to the node's files.
pub async fn apply(staged: &Staged, order: &Order, group: u32, mode: Mode) -> Result<()> {
    let fs = staged.connect(order).await?;
    let change = async {
        let root = fs.inode("/").await?;
        if is_due(root.attr(), group, mode) {
            walk(&root, |inode| give(inode, group)).await?;
            // Last, because it says that the rest is done.
            fs.sync().await?;
            give(root, group).await?;
        }
        Ok(())
    };
    Ok(change.await.and(fs.shutdown().await)?)
}

async fn give(inode: Inode, group: u32) -> FsResult<()> {
    if !inode.is_dir() && !inode.is_file() {
        return Ok(());
    }

    let bits = if inode.is_dir() { DIR_BITS } else { FILE_BITS };
    let change = SetAttr { gid: Some(group), mode: Some(inode.attr().mode | bits), ..SetAttr::default() };
    // An immutable file must not keep the pod from starting.
    unless(&[ErrorCode::ErrorNotPermitted], inode.set(change).await).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_new_group_causes_a_walk() {
        let verdicts = |mode| [0, 7, 8].map(|gid| is_due(&Attr { gid, ..Attr::default() }, 7, mode));
        assert_eq!(verdicts(Mode::SingleNodeMultiWriter), [true, false, true]);
        assert_eq!(verdicts(Mode::MultiNodeMultiWriter), [true, false, false]);
    }
}
