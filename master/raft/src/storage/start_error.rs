//! Startup errors, and the exit status that each one maps to.

/// Why a master could not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Invalid settings, or a data directory of another cluster or master: exit status 2.
    #[error("{0}")]
    Usage(String),
    /// Exit status 1.
    #[error("{0}")]
    Failed(String),
}
