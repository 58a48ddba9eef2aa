//! History: how snapshots, versions and the trash are read (I14). `ops/` writes them, and
//! `docs/design/history.md` has the design.
//!
//! Snapshots are copy-on-write at the level of rows. Their ids rise with time. The first change of a row
//! after a snapshot copies it to the history table, under the id of the newest snapshot that contains the
//! row's inode.
//!
//! ```text
//!   snapshots        1     2         3        4
//!   one row     ──────── a ─────┤── b ───┤──── c ────▶
//!   stored as       history (row, 2)   (row, 3)    live
//! ```
//!
//! A snapshot reads the first history row at or above its id, and otherwise the live row. A version is a
//! snapshot of one file.
//!
//! History is derived from the rows that a command changes, so a new operation cannot forget it. The trash
//! keeps the removed inode itself, because a snapshot for each removal would cost several rows for each
//! slice.

pub(super) mod as_of;
pub(super) mod changes;
pub(super) mod content;
pub(super) mod coverage;
pub(super) mod keys;
pub mod retained;
pub mod trash;
pub(super) mod version_work;
pub mod views;
