//! Commands that continue after the failure of one argument.

use crate::error::{CliError, print_error};
use crate::{Result, format};
use std::collections::HashSet;

/// The files that a command has written. A later source of the same name must not replace one.
#[derive(Default)]
pub struct Written(HashSet<Vec<u8>>);

impl Written {
    pub fn claim(&mut self, source: &[u8], target: &[u8]) -> Result {
        if self.0.insert(target.to_vec()) {
            return Ok(());
        }
        let cause = format!("would overwrite the file just made, {}", format::name(target));
        Err(CliError::failed(format::name(source), cause))
    }
}

/// Processes several arguments: reports each error at once and continues with the next argument.
pub struct Each {
    pub failed: bool,
}

impl Each {
    pub fn new() -> Self {
        Self { failed: false }
    }

    /// Reports a failure and returns None. An error that ends the whole command is passed on.
    pub fn record<T>(&mut self, result: Result<T>) -> Result<Option<T>> {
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

    /// The same for a failure alone.
    pub fn report(&mut self, error: impl Into<CliError>) -> Result {
        self.record::<()>(Err(error.into())).map(drop)
    }

    /// Fails if any argument has failed.
    pub fn finish(self) -> Result {
        if self.failed { Err(CliError::Reported) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_error_of_several_is_remembered_and_interrupts_end_everything() {
        let mut each = Each::new();
        assert_eq!(each.record(Ok(1)).expect("noted"), Some(1));
        assert_eq!(each.record::<()>(Err(CliError::Reported)).expect("noted"), None);
        assert!(matches!(each.record::<()>(Err(CliError::Interrupted)), Err(CliError::Interrupted)));
        assert_eq!(each.finish().expect_err("failed").status(), 1);
    }
}
