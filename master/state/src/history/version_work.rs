//! The leader's estimate of the rows that a mutation reads and writes for versions.

use super::keys::listed_by;
use super::views::Views;
use crate::footprint;
use crate::kv::Tx;
use dfs_proto::InodeNo;
use dfs_proto::v1::mutation::Op;
use dfs_proto::v1::{self, Behind, tree_change};
use std::io;

/// The rows of one version.
const VERSION_ROWS: u64 = 3;
/// Copying so many recorded ancestors costs as much as a row.
const ANCESTORS_PER_ROW: u64 = 64;

/// `ancestors`: at least the number of directories above the files. A create that takes a handover is paid
/// for by the mutation that left it.
pub fn rows(tx: &Tx<'_>, op: &Op, behind: Option<&Behind>, ancestors: u64) -> io::Result<u64> {
    use tree_change::Op::{KeepVersion, SetVersions};

    let if_versioned = |ino: u64| {
        let file = if ino == 0 { None } else { tx.find_inode(InodeNo(ino))? };
        let is_versioned = file.is_some_and(|file| file.is_file() && file.attr.versions > 0);
        if is_versioned { of_file(tx, ino, ancestors) } else { Ok(0) }
    };

    match (op, behind) {
        (Op::Tree(v1::TreeChange { ino, op: Some(KeepVersion(_) | SetVersions(_)), .. }), _) => {
            of_file(tx, *ino, ancestors)
        }
        (Op::SetAttr(v1::SetAttr { ino, size: Some(_), .. }), _) => if_versioned(*ino),
        (Op::Unlink(_) | Op::Rename(_), Some(named)) => {
            Ok(if_versioned(named.ino)? + if_versioned(named.replaced)?)
        }
        (Op::Unlink(_) | Op::Rename(_), None) => {
            footprint::touched(&Views(tx), op)?.into_iter().map(|ino| if_versioned(ino.get())).sum()
        }
        _ => Ok(0),
    }
}

fn of_file(tx: &Tx<'_>, ino: u64, ancestors: u64) -> io::Result<u64> {
    let versions = tx.collect(&listed_by(InodeNo(ino)), usize::MAX, |_, _| Ok(()))?.len() as u64;
    Ok(ancestors + versions * (VERSION_ROWS + ancestors / ANCESTORS_PER_ROW))
}
