//! Data directory metadata: the files beside the chunks that bind a directory to one daemon, cluster, history
//! and Raft term.

pub mod backup_files;
pub mod cluster_history;
pub mod directory_list;
pub mod disk_states;
pub mod erase;
pub mod identity;
pub mod term_fence;
