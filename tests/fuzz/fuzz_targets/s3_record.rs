//! The stored record of an S3 object, which any user of a mount can write.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::s3_record(bytes));
