//! S3 keys, and the markers of listings.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::s3_key(bytes));
