//! An `aws-chunked` body, cut into pieces of any size.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::s3_chunked(bytes));
