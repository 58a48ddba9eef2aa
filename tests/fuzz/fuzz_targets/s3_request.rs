//! The signature, metadata and conditions of an S3 request.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::s3_request(bytes));
