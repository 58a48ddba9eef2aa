//! Fatal errors of dfs-mount: a one-line message and an exit status.

use std::fmt;

/// A one-line message and an exit status: 2 for invalid input, 1 for a failed operation.
#[derive(Debug, PartialEq, Eq)]
pub struct Failure {
    pub status: u8,
    pub line: String,
}

impl Failure {
    /// The input is invalid.
    pub fn usage(line: impl fmt::Display) -> Self {
        Self { status: 2, line: one_line(&line) }
    }

    /// The operation failed.
    pub fn operation(line: impl fmt::Display) -> Self {
        Self { status: 1, line: one_line(&line) }
    }
}

fn one_line(text: &impl fmt::Display) -> String {
    text.to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.line)
    }
}
