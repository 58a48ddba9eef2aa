//! The dfs-mount process: command line, daemonizing, mounting, remounting and unmounting.

pub mod cli;
pub mod daemonize;
pub mod failure;
pub mod lifecycle;
pub mod mountpoint;
pub mod options;
pub mod remount;
pub mod syscall_helper;
pub mod unmount;
