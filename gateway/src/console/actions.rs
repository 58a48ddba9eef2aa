//! The long actions that an identity is running at this gateway. The page shows their progress, and none runs
//! twice at a time.
//!
//! Only this gateway knows them, so behind a load balancer both need the browser to stay with one gateway.

use super::messages::{Json, text};
use super::user::User;
use crate::files::is_within;
use crate::http::Failure;
use dfs_client::history::Progress;
use hyper::StatusCode;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use std::sync::Arc;

const SHOWN_MAX: usize = 10;

/// What makes two requests the same action.
#[derive(Debug, PartialEq, Eq)]
pub enum Subject {
    Delete(Vec<Vec<u8>>),
    Copy {
        from: Vec<Vec<u8>>,
        to: Vec<u8>,
        name: Option<Vec<u8>>,
    },
    /// Without a number, this and the next are for whatever the trash has at the path.
    RestoreTrash {
        path: Vec<u8>,
        number: Option<u64>,
    },
    Purge {
        path: Vec<u8>,
        number: Option<u64>,
    },
    Restore(Vec<u8>),
}

impl Subject {
    fn excludes(&self, other: &Self) -> bool {
        match (self, other) {
            // The purge would destroy the files that the restore has not reached.
            (Self::RestoreTrash { path: one, .. }, Self::Purge { path: other, .. })
            | (Self::Purge { path: one, .. }, Self::RestoreTrash { path: other, .. }) => {
                is_within(one, other) || is_within(other, one)
            }
            _ => self == other,
        }
    }
}

struct Action {
    subject: Subject,
    title: String,
    progress: Progress,
}

/// Each belongs to a request in progress, so the limit on those bounds them.
#[derive(Default)]
pub struct Actions(Mutex<Vec<Arc<Action>>>);

/// Ends its action when it is dropped.
pub struct Running<'a> {
    actions: &'a Actions,
    action: Arc<Action>,
}

impl Actions {
    pub fn begin(&self, subject: Subject, title: String) -> Result<Running<'_>, Failure> {
        let mut all = self.0.lock();
        if let Some(other) = all.iter().find(|action| action.subject.excludes(&subject)) {
            let line = format!("This was not begun. {} was still in progress.", other.title);
            return Err(Failure::new(StatusCode::CONFLICT, line));
        }

        let action = Arc::new(Action { subject, title, progress: Progress::default() });
        all.push(Arc::clone(&action));
        Ok(Running { actions: self, action })
    }
}

impl Running<'_> {
    pub fn progress(&self) -> Progress {
        self.action.progress.clone()
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.actions.0.lock().retain(|other| !Arc::ptr_eq(other, &self.action));
    }
}

/// Such as `Copying /a` or `Copying 2 items`.
pub fn title(verb: &str, paths: &[impl AsRef<[u8]>]) -> String {
    match paths {
        [path] => format!("{verb} {}", text(path.as_ref())),
        _ => format!("{verb} {} items", paths.len()),
    }
}

#[derive(Serialize, JsonSchema)]
pub struct RunningAction {
    /// Such as `Copying /a`.
    title: String,
    /// It has changed nothing yet.
    checking: bool,
    /// The files and folders that it has checked, or later changed.
    done: u64,
    /// Null if it is unknown.
    total: Option<u64>,
}

pub async fn list(user: User) -> Json<Vec<RunningAction>> {
    let describe = |action: &Arc<Action>| {
        let stage = action.progress.stage();
        let title = action.title.clone();
        RunningAction { title, checking: !stage.has_begun, done: stage.done, total: stage.total }
    };

    let all = user.tenant.actions.0.lock();
    Json(all.iter().take(SHOWN_MAX).map(describe).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_action_is_refused_only_while_the_same_one_runs() {
        let actions = Actions::default();
        let begin = |path: &str| actions.begin(Subject::Restore(path.into()), title("Restoring", &[path]));

        let first = begin("/a").unwrap();
        assert_eq!(
            begin("/a").err().unwrap().to_string(),
            "This was not begun. Restoring /a was still in progress."
        );
        assert!(begin("/b").is_ok());

        drop(first);
        assert!(begin("/a").is_ok());
    }

    #[test]
    fn nothing_is_purged_while_it_is_restored() {
        let restore = Subject::RestoreTrash { path: b"/a/b".into(), number: Some(1) };
        for (path, is_excluded) in [("/", true), ("/a/b", true), ("/a/b/c", true), ("/a/bc", false)] {
            let purge = Subject::Purge { path: path.into(), number: None };
            assert_eq!([restore.excludes(&purge), purge.excludes(&restore)], [is_excluded; 2], "{path}");
        }
    }
}
