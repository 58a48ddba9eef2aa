//! File I/O.

mod close;
mod open;
mod read;
mod write;
