//! Storage forms in the state: the tiers with their objects, and the form that policies ask for.
//!
//! A chunk gets its form when a rewrite creates it, and keeps it. A fragment is a sealed chunk with one
//! replica and no extents, so scrubbing, reports, drain and rebalancing treat it like any other.

pub mod ceiling;
pub mod policy;
pub mod tiers;
