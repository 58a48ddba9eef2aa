//! The credentials, paths and conditions of a WebDAV request.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::webdav_request(bytes));
