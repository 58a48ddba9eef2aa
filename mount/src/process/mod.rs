//! The dfs-mount process: command line, daemonizing, mounting, remounting, takeover and unmounting.

pub mod cli;
pub mod daemonize;
pub mod direct_mount;
pub mod failure;
mod fixed_options;
mod forced_stat;
pub mod lifecycle;
pub mod logging;
mod memory;
pub mod mountpoint;
pub mod namespace;
pub mod options;
pub mod recovery;
pub mod remount;
pub mod syscall_helper;
pub mod takeover;
pub mod unmount;
pub mod watchdog;
