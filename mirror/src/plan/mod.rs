//! A mirror's decisions, without I/O.

pub mod admission;
pub mod depth;
pub mod names;
pub mod retention;
pub mod reuse;
pub mod settings;
