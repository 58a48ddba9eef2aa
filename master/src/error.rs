//! Startup errors, and the exit status that each one maps to.

/// Why a master could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Wrong settings, or a directory of somebody else: exit status 2.
    #[error("{0}")]
    Usage(String),
    /// Exit status 1.
    #[error("{0}")]
    Failed(String),
}
