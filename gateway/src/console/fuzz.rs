//! Properties of the console's parsers.

use super::{CSRF_HEADER, check_origin, content, session};
use crate::http::{Parameters, testing};
use dfs_client::users::accounts;

const FILE_SIZE: u64 = 10;

/// The input is a request's head: its origin, its cookie, its range and its field `user`.
pub fn console_request(input: &[u8]) {
    let Some(request) = testing::request(input) else { return };
    let headers = request.headers();

    if check_origin(&request).is_ok() {
        assert!(request.method().is_safe() || headers.contains_key(CSRF_HEADER));
    }

    if let Some(ticket) = session::find_cookie(headers, "c") {
        assert!(!ticket.contains(';'));
        assert!(String::from_utf8_lossy(input).contains(&format!("dfs-c={ticket}")));
    }

    if let Some(range) = content::requested_range(headers, "e", FILE_SIZE) {
        assert!(range.start < range.end && range.end <= FILE_SIZE);
    }

    if let Ok(user) = accounts::cred(Parameters::of_query(request.uri()).text("user")) {
        assert_eq!(accounts::cred(&accounts::describe(&user)), Ok(user));
    }
}
