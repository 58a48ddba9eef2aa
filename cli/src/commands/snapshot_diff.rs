//! `dfs snapshot diff`: the differences between two states of a directory, by path or with renames.

use crate::context::Context;
use crate::error::About;
use crate::file_access::Remote;
use crate::{Result, format, json};
use dfs_client::Attr;
use dfs_client::history::{Change, Difference};

/// One difference as JSON and as a line.
type Row = (json::Difference, String);

fn by_path(path: &[u8], difference: Difference) -> Row {
    let (sign, change) = match difference {
        Difference::Added => ("+", "added"),
        Difference::Removed => ("-", "removed"),
        Difference::Modified => ("M", "modified"),
    };
    let value = json::Difference { path: json::Name::new(path), change, from: None, ranges: None };
    (value, format!("{sign} {}\n", format::name(path)))
}

fn by_inode(change: &Change) -> Row {
    let (value, line) = by_path(&change.path, change.difference);
    if let Some(from) = &change.renamed_from {
        let line = format!("R {} -> {}\n", format::name(from), format::name(&change.path));
        return (json::Difference { change: "renamed", from: Some(json::Name::new(from)), ..value }, line);
    }

    let ranges = change
        .ranges
        .iter()
        .map(|range| json::ByteRange { offset: range.start, length: range.end - range.start });
    (json::Difference { ranges: (!change.ranges.is_empty()).then(|| ranges.collect()), ..value }, line)
}

pub async fn run(
    context: &Context,
    remote: &Remote,
    dir: &[u8],
    old: Attr,
    new: Attr,
    renames: bool,
) -> Result {
    let history = remote.history();
    let (values, text): (Vec<_>, String) = if renames {
        history.changes(old, new).await.about(format::name(dir))?.iter().map(by_inode).collect()
    } else {
        let found = history.diff(old, new).await.about(format::name(dir))?;
        found.iter().map(|(path, difference)| by_path(path, *difference)).collect()
    };

    if context.output.json { context.output.value(&values) } else { context.output.text(&text) }
}
