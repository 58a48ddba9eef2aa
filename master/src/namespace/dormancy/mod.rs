//! Dormant sessions: a silent client loses only what another client needs.
//!
//! A silent session is closed like any other, so the log accepts none of its late commands. It leaves a
//! *record* of the locks and open files that it may have had.
//!
//! ```text
//!  open ──silent──▶ dormant ──its client opens a new session──▶ inherited ──first keep-alive──▶ gone
//!                      └──────── evicted, revoked, or `dormant_s` is over ─────────────────────▶ gone
//! ```
//!
//! A dormant session's locks are not in the lock table, and delay nobody. A grant that may conflict with one
//! of them *contests* it, and is logged before its response is sent. The returning client lists its locks. It
//! keeps a file's locks if none conflicts with a logged grant, or with a lock in the table, whose grant may
//! still be on its way into the log. So no lock has two holders, whichever master leads (I18).
//!
//! `record.rs` and `table.rs` decide, without I/O. `transitions.rs` and `upkeep.rs` write the log.
//!
//! The session itself is not resumed, because its chunks, reserved inode numbers and requests in flight would
//! each need an epoch. Lease hints cannot stand in for the logged grants: a lock needs no lease, and
//! neighbouring files share a hint.

mod record;
mod table;
mod transitions;
pub(crate) mod upkeep;

pub(crate) use table::DormantSessions;
