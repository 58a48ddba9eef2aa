//! What a transfer needs of a file system. The local one and the cluster can each be source or target.
//!
//! Only [`Tree::resolve`] takes a path. Everything else acts on an inode, or on one name in a directory, so
//! it follows no symlink, not even one that appears during the transfer.

mod cluster;
mod interface;
mod local;

pub use cluster::Cluster;
pub use interface::{Detail, Inode, InodeId, InodeOf, Shape, Tree, TreeError, TreeResult};
pub use local::Local;
