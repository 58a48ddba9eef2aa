//! The options of `dfs local up`.

use clap::value_parser;
use dfs_proto::units::{SizeError, parse_bytes};
use std::path::PathBuf;

#[derive(clap::Args, Debug)]
pub struct Up {
    /// Default: /mnt/dfs, or mnt in the home if you may not write that
    pub mountpoint: Option<PathBuf>,
    /// The directory for settings, data, logs and process ids
    #[arg(long, value_name = "DIR", default_value = ".dfs")]
    pub home: PathBuf,
    // It replaces the global option, so it has that option's type.
    /// The number of masters (new home: 1)
    #[arg(long, value_name = "N", value_parser = ["1", "3", "5", "7"])]
    pub masters: Option<String>,
    /// The number of chunk daemons; it can be raised later (new home: 3)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=64))]
    pub chunkds: Option<u32>,
    /// The replication factor (new home: 3, or --chunkds if that is less)
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=9))]
    pub replicas: Option<u32>,
    /// The size of a chunk (new home: 64MiB)
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub chunk_size: Option<String>,
    /// Use TLS also without authentication
    #[arg(long)]
    pub tls: bool,
    /// Encrypt file data and backups at rest; keep a copy of wrapping.key in the home
    #[arg(long)]
    pub encrypt: bool,
    /// No authentication: every user of this machine can act as any other
    #[arg(long)]
    pub open: bool,
    /// Mount options, as in ro,noatime
    #[arg(short = 'o', value_name = "OPTIONS")]
    pub options: Option<String>,
    /// Start only the servers
    #[arg(long)]
    pub no_mount: bool,
    /// Start no console, S3 and WebDAV. A cluster without authentication never has them
    #[arg(long, env = "DFS_NO_GATEWAY", value_parser = clap::builder::FalseyValueParser::new())]
    pub no_gateway: bool,
}

/// Keeps the unit as it was typed, for the settings file.
fn parse_size(text: &str) -> Result<String, SizeError> {
    parse_bytes(text).map(|_| text.split_whitespace().collect())
}
