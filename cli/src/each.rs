//! Commands that continue after the failure of one argument.

use crate::Result;
use crate::error::{CliError, print_error};

/// Processes several arguments: reports each error at once and continues with the next argument.
pub struct Each {
    pub failed: bool,
}

impl Each {
    pub fn new() -> Self {
        Self { failed: false }
    }

    /// Takes note of one result. What ends the whole command is handed on.
    pub fn note<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
        match result {
            Ok(value) => Ok(Some(value)),
            Err(CliError::Failed(line)) => {
                print_error(&line);
                self.failed = true;
                Ok(None)
            }
            Err(CliError::Reported) => {
                self.failed = true;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    pub fn end(self) -> Result {
        if self.failed { Err(CliError::Reported) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_error_of_several_is_remembered_and_interrupts_end_everything() {
        let mut each = Each::new();
        assert_eq!(each.note(Ok(1)).expect("noted"), Some(1));
        assert_eq!(each.note::<()>(Err(CliError::Reported)).expect("noted"), None);
        assert!(matches!(each.note::<()>(Err(CliError::Interrupted)), Err(CliError::Interrupted)));
        assert_eq!(each.end().expect_err("failed").status(), 1);
    }
}
