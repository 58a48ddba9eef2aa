//! Walking, copying and removing a tree. All steps go by handle, follow no symlink, and do not recurse.

mod copy;
mod remove;
mod walk;

pub use copy::{Copier, Original, TreeCopy};
pub use remove::TreeRemoval;
pub use walk::{Page, Step, Walk};

use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult};
use futures::StreamExt;
use futures::stream::FuturesOrdered;

/// The failure of one entry of a tree.
#[derive(Debug)]
pub struct TreeError {
    /// It begins with the path that the caller gave for the top.
    pub path: Vec<u8>,
    /// Its message does not name the path.
    pub cause: FsError,
}

impl From<TreeError> for FsError {
    fn from(error: TreeError) -> Self {
        super::path::at(&error.path)(error.cause)
    }
}

/// The path of an entry of a directory.
#[must_use]
pub fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    [dir.strip_suffix(b"/").unwrap_or(dir), b"/", name].concat()
}

/// None: another client has removed it meanwhile.
fn unless_gone<T>(result: FsResult<T>) -> FsResult<Option<T>> {
    match result {
        Err(error) if matches!(error.code, ErrorCode::ErrorNotFound | ErrorCode::ErrorStale) => Ok(None),
        result => result.map(Some),
    }
}

/// Runs `at_once` futures at a time, and gives their results to `done` in order. After `done` has failed, no
/// further one begins, but those that run are finished: a dropped change may still take effect.
async fn run_all<F: Future, E>(
    work: Vec<F>,
    at_once: usize,
    mut done: impl FnMut(F::Output) -> Result<(), E>,
) -> Result<(), E> {
    let mut waiting = work.into_iter();
    let mut running: FuturesOrdered<F> = waiting.by_ref().take(at_once).collect();
    let mut outcome = Ok(());

    while let Some(result) = running.next().await {
        outcome = outcome.and(done(result));
        if outcome.is_ok() {
            running.extend(waiting.next());
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_gets_one_slash() {
        assert_eq!([&b"/"[..], b"a", b"a/"].map(|dir| join(dir, b"b")), [&b"/b"[..], b"a/b", b"a/b"]);
    }

    #[tokio::test]
    async fn a_failure_ends_the_work_after_what_runs() {
        let mut seen = Vec::new();
        let outcome = run_all((0..10).map(std::future::ready).collect(), 3, |number| {
            seen.push(number);
            if number < 2 { Ok(()) } else { Err(number) }
        });

        assert_eq!(outcome.await, Err(2));
        assert_eq!(seen, [0, 1, 2, 3, 4]);
    }
}
