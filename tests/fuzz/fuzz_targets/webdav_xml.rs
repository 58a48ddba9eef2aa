//! The XML of WebDAV requests, and stored properties.
#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| dfs_gateway::fuzz::webdav_xml(bytes));
