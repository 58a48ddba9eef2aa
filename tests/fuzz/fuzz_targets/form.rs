//! The gateway's queries and forms.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::form(bytes));
