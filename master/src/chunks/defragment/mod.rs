//! Defragmentation: rewrites the many small slices of a file as a few long ones.

pub mod plan;
mod run;

pub(crate) use run::Defragmenter;
