//! Why a mirror fails.

use dfs_proto::FsError;

pub type Result<T = (), E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("at the source: {0}")]
    Source(#[source] FsError),
    #[error("at the target: {0}")]
    Target(#[from] FsError),
    #[error("more than {0} files of the source are unreadable, or directories too deep")]
    TooManyMissing(usize),
    /// The next pass compares everything, and can begin at once.
    #[error("files have moved into or out of a tree that is too deep for the target")]
    NeedsFullComparison,
    #[error(transparent)]
    Refused(#[from] Refusal),
}

/// What another attempt would not change.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    #[error(
        "the source is itself a mirror's target: are source and target swapped? To mirror back, promote it"
    )]
    SourceIsTarget,
    #[error("the target is not empty: are source and target swapped? --resync would replace its files")]
    NotEmpty,
    #[error("the target is the mirror of another directory, which had the path {path} in cluster {cluster}")]
    OtherSource { path: String, cluster: String },
    #[error("the target was promoted; --resync would keep its files in a snapshot, and mirror to it again")]
    Promoted,
    #[error("the target is being promoted; repeat `dfs mirror promote` if that has ended")]
    Promoting,
    #[error(
        "the source has no trace of the last pass, {0}: it was restored from an older backup, and the \
         target is newer. Promote the target, or overwrite it with --resync"
    )]
    SourceRestored(String),
    #[error(
        "the source has later passes than {0}: the target was restored from an older backup. \
         Continue with --resync"
    )]
    TargetRestored(String),
    /// Another mirror is connected, or was until a moment ago.
    #[error("{0}")]
    Busy(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("the directory is not a mirror's target")]
    NoMirror,
    #[error("the mirror has finished no pass")]
    NoPass,
    #[error("the mirror has no complete pass")]
    NoCompletePass,
    #[error("the last pass is partial")]
    NeedsChoice,
    #[error(
        "no pass back has ended, so it lacks all changes since the failover: run the mirror again, or \
         choose the state before the failover with --complete"
    )]
    NotMirroredBack,
    #[error("the snapshot of the last pass, {0}, is gone: run another pass first")]
    NoCommonSnapshot(String),
}

/// A path as text on one line.
pub(crate) fn shown(path: &[u8]) -> String {
    let mut text = String::new();
    for part in path.utf8_chunks() {
        for letter in part.valid().chars() {
            if letter.is_control() || letter == '\\' {
                text.extend(letter.escape_default());
            } else {
                text.push(letter);
            }
        }
        text.extend(part.invalid().escape_ascii().map(char::from));
    }
    text
}
