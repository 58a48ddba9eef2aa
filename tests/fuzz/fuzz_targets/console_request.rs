//! The console's cookies, ranges and origin check.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::console_request(bytes));
