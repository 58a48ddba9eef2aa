//! The Jobs of the Helm chart (`docs/operations/kubernetes.md`). They run in a pod, beside the other programs.

pub mod api;
mod certificate;
pub mod error;
mod plan;
mod program;
pub mod roll;
pub mod set_up;
