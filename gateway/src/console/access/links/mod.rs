//! Share links: a recipient reads one file with the rights of the identity that created it.
//!
//! A request passes these checks, and learns nothing about the file before the last:
//!
//! 1. The ticket is signed with the current secret key of an active identity.
//! 2. The leader has the link's row. No gateway caches that, so a withdrawal applies at once.
//! 3. The password is right.
//! 4. In the identity's session, the path leads to the inode that was shared, and that can be opened.
//!
//! A link is a row, because a read-only identity cannot write attributes, and snapshots and mirrors would
//! copy them. It does not follow a rename, or a move into a private folder would keep the file public.

mod address;
pub mod manage;
mod page;
pub mod passwords;
pub mod recipient;
mod target;
