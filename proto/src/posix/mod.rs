//! POSIX semantics that the master and the client must compute identically.

pub mod acl;
pub mod attr;
pub mod capabilities;
pub mod credentials;
pub mod dir_cookie;
pub mod permissions;
pub mod time;
