//! `dfs mirror stranded`: the writes that a former source never mirrored, and where each can be read.

use super::{settings, sites};
use crate::context::Context;
use crate::error::{CliError, print_error};
use crate::file_access::{Remote, join};
use crate::output::table;
use crate::{Result, format, json};
use dfs_client::history::{Change, Difference};
use dfs_mirror::{Basis, Kept};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

/// Where a changed file or directory can be read. None: the change is its removal.
fn readable_at(dir: &[u8], kept: &Kept, change: &Change) -> Option<Vec<u8>> {
    let snapshot = join(dir, format!(".snapshots/{}", kept.snapshot).as_bytes());
    (change.difference != Difference::Removed).then(|| join(&snapshot, &change.path))
}

fn warn(kept: &Kept) {
    let cause = match kept.basis {
        Basis::CommonPass => return,
        Basis::LaterPass => "so its list also has the files that the other site has changed or removed",
        Basis::None => "so any file in it may be stranded: repeat this once a pass has ended",
    };
    print_error(&format!("warning: the sites had no pass in common before {}, {cause}", kept.snapshot));
}

pub async fn run(context: &Context, remote: &Remote, dir: &OsStr) -> Result {
    let dir = dir.as_bytes();
    let target = sites::existing_target(remote, dir).await?;
    let spinner = context.output.activity("comparing");
    let found =
        dfs_mirror::stranded(&target).await.map_err(|error| CliError::failed(format::name(dir), error))?;
    drop(spinner);

    let mut writes = Vec::new();
    let mut rows = Vec::new();
    for kept in &found.kept {
        warn(kept);
        for change in &kept.changes {
            let read_at = readable_at(dir, kept, change);
            let write = json::StrandedWrite::new(kept, change, read_at.as_deref());

            let old_name = change.renamed_from.as_ref().map(|from| format!("{} -> ", format::name(from)));
            let path = old_name.unwrap_or_default() + &format::name(&change.path);
            rows.push(vec![
                write.change.to_owned(),
                path,
                read_at.map_or("-".to_owned(), |at| format::name(&at)),
            ]);
            writes.push(write);
        }
    }

    let is_complete = found.kept.iter().all(|kept| kept.basis != Basis::None);
    if context.output.json {
        context.output.value(&json::MirrorStranded::new(&found, writes))?;
    } else {
        let files = match rows.len() {
            0 if is_complete => "no files are stranded\n".to_owned(),
            0 => String::new(),
            _ => table(&["CHANGE", "PATH", "READ AT"], &rows),
        };
        context.output.text(&(files + &settings::section("stranded settings", &found.settings)))?;
    }

    if is_complete { Ok(()) } else { Err(CliError::Reported) }
}
