//! Voter state: whether this master may vote, acknowledge entries and stand for election. The transport reads
//! it, and `membership/` updates it.

pub(crate) mod candidacy;
pub(crate) mod high_water_marks;
pub(crate) mod joining;
pub(crate) mod rollback_check;
