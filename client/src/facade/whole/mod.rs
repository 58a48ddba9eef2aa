//! Calls on whole files and directories by their paths, each of which takes several steps.

mod change;
mod list;
mod read;

pub use list::Described;
pub use read::{Contents, Span};
