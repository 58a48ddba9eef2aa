//! `dfs ls`: lists directories.

mod sorted;

use crate::context::Context;
use crate::each::Each;
use crate::error::About;
use crate::file_access::{Last, Listing, Remote, join};
use crate::format::accounts::{group_name, user_name};
use crate::output::table;
use crate::{Result, arguments, format, json};
use dfs_client::InodeNo;
use dfs_client::v1::{Attr, Kind};
use sorted::Sorter;
use std::ffi::OsString;
use std::io::IsTerminal;

/// The rows that are printed, and aligned, together.
const BATCH: usize = 10_000;
const TEMPORARY_FILE: &str = "a temporary file";

#[derive(clap::Args, Debug)]
pub struct Args {
    /// Default: the current directory
    #[arg(value_name = "PATH")]
    paths: Vec<OsString>,
    /// Show modes, owners, sizes and times
    #[arg(short)]
    long: bool,
    /// List subdirectories recursively
    #[arg(short = 'R', long)]
    recursive: bool,
    /// Include names that begin with a dot
    #[arg(short, long)]
    all: bool,
    /// List directories themselves, not their contents
    #[arg(short, long)]
    directory: bool,
    #[command(flatten)]
    sizes: arguments::Sizes,
}

/// One line of a listing.
struct Row {
    path: Vec<u8>,
    name: Vec<u8>,
    attr: Attr,
    target: Option<Vec<u8>>,
}

pub async fn run(context: &Context, args: Args) -> Result {
    context
        .with_remote(async |remote| {
            let listing = Lister { context, remote, args: &args };
            let paths = remote.paths_or_working_dir(&args.paths).await?;
            let has_headings = args.recursive || paths.len() > 1;
            let mut each = Each::new();
            let mut values = Vec::new();
            let mut first = true;

            for path in paths {
                let result = listing.list_path(path, has_headings, &mut first, &mut values).await;
                each.record(result)?;
            }
            if context.output.json && first {
                context.output.value(&values)?;
            } else if context.output.json {
                context.output.array_part(values.as_slice(), false, true)?;
            }
            each.finish()
        })
        .await
}

struct Lister<'a> {
    context: &'a Context,
    remote: &'a Remote,
    args: &'a Args,
}

impl Lister<'_> {
    async fn list_path(
        &self,
        path: Vec<u8>,
        has_headings: bool,
        first: &mut bool,
        values: &mut Vec<json::File>,
    ) -> Result {
        // As in ls: -l and -d show a symlink itself.
        let last = if self.args.long || self.args.directory { Last::Keep } else { Last::Follow };
        let (_, attr) = self.remote.existing(&path, last).await?;
        if attr.kind() != Kind::Dir || self.args.directory {
            let row = self.row(path.clone(), path, attr).await?;
            return self.show(None, &[row], first, values);
        }

        let mut pending = vec![(path, InodeNo(attr.ino))];
        let mut each = Each::new();
        while let Some((path, ino)) = pending.pop() {
            let Some(mut entries) = each.record(self.sorted(ino, &path).await)? else { continue };

            let mut heading = has_headings.then_some(&path[..]);
            let earlier = pending.len();
            loop {
                let rows = self.next_rows(&path, &mut entries).await?;
                let below = rows.iter().filter(|row| self.args.recursive && row.attr.kind() == Kind::Dir);
                pending.extend(below.map(|row| (row.path.clone(), InodeNo(row.attr.ino))));
                self.show(heading.take(), &rows, first, values)?;
                if rows.len() < BATCH {
                    break;
                }
            }
            // Last in, first out.
            pending[earlier..].reverse();
        }
        each.finish()
    }

    async fn sorted(&self, ino: InodeNo, path: &[u8]) -> Result<Sorter> {
        let mut listing = Listing::new(ino, path);
        let mut entries = Sorter::default();
        while listing.has_more() {
            entries.add(listing.next_batch(self.remote).await?).about(TEMPORARY_FILE)?;
        }
        Ok(entries)
    }

    async fn next_rows(&self, path: &[u8], entries: &mut Sorter) -> Result<Vec<Row>> {
        let mut rows = Vec::new();
        while rows.len() < BATCH {
            let Some(entry) = entries.pop().about(TEMPORARY_FILE)? else { break };
            let hidden = entry.name.starts_with(b".") && !self.args.all;
            if let Some(attr) = entry.attr.filter(|_| !hidden) {
                rows.push(self.row(join(path, &entry.name), entry.name.to_vec(), attr).await?);
            }
        }
        Ok(rows)
    }

    async fn row(&self, path: Vec<u8>, name: Vec<u8>, attr: Attr) -> Result<Row> {
        let shows_target = attr.kind() == Kind::Symlink && (self.args.long || self.context.output.json);
        let target = if shows_target {
            // A symlink that vanishes while it is listed is listed without its target.
            self.remote.client.readlink(InodeNo(attr.ino)).await.ok().map(|target| target.to_vec())
        } else {
            None
        };
        Ok(Row { path, name, attr, target })
    }

    /// `first`: nothing has been printed yet. `values`: the JSON values that have not.
    fn show(
        &self,
        heading: Option<&[u8]>,
        rows: &[Row],
        first: &mut bool,
        values: &mut Vec<json::File>,
    ) -> Result {
        if self.context.output.json {
            if values.len() >= BATCH && !rows.is_empty() {
                self.context.output.array_part(values.as_slice(), std::mem::take(first), false)?;
                values.clear();
            }
            values
                .extend(rows.iter().map(|row| json::File::new(&row.path, &row.attr, row.target.as_deref())));
            return Ok(());
        }

        let mut text = String::new();
        if let Some(heading) = heading {
            if !*first {
                text.push('\n');
            }
            text.push_str(&format!("{}:\n", format::name(heading)));
        }

        *first = false;
        if self.args.long {
            let cells: Vec<Vec<String>> = rows.iter().map(|row| self.long_cells(row)).collect();
            text.push_str(&table(&["", ">", "", "", ">", "", ""], &cells));
        } else {
            let names: Vec<String> = rows.iter().map(|row| format::name(&row.name)).collect();
            text.push_str(&columns(&names, terminal_width()));
        }
        self.context.output.text(&text)
    }

    fn long_cells(&self, row: &Row) -> Vec<String> {
        let attr = &row.attr;
        let size = match attr.kind() {
            Kind::Char | Kind::Block => {
                format!("{},{}", libc::major(attr.rdev.into()), libc::minor(attr.rdev.into()))
            }
            _ => self.args.sizes.format(attr.size),
        };

        let mut name = format::name(&row.name);
        if let Some(target) = &row.target {
            name.push_str(&format!(" -> {}", format::name(target)));
        }
        vec![
            format::mode(attr),
            attr.nlink.to_string(),
            user_name(attr.uid),
            group_name(attr.gid),
            size,
            format::local_time(attr.mtime),
            name,
        ]
    }
}

/// The width of the terminal; 0 when standard output is none.
fn terminal_width() -> usize {
    if !std::io::stdout().is_terminal() {
        return 0;
    }
    let mut size = libc::winsize { ws_row: 0, ws_col: 0, ws_xpixel: 0, ws_ypixel: 0 };
    // SAFETY: TIOCGWINSZ writes a winsize to the pointer, which is valid for the call.
    let result = unsafe { libc::ioctl(libc::STDOUT_FILENO, libc::TIOCGWINSZ, &raw mut size) };
    if result == 0 && size.ws_col > 0 { usize::from(size.ws_col) } else { 80 }
}

/// Names in columns that fit the width, downwards as in ls; width 0: one a line.
fn columns(names: &[String], width: usize) -> String {
    let widest = names.iter().map(|name| name.chars().count()).max().unwrap_or(0) + 2;
    let across = (width / widest).max(1);
    let down = names.len().div_ceil(across);
    let mut text = String::new();
    for row in 0..down {
        let mut line = String::new();
        for name in names.iter().skip(row).step_by(down) {
            line.push_str(name);
            line.push_str(&" ".repeat(widest - name.chars().count()));
        }
        text.push_str(line.trim_end_matches("  "));
        text.truncate(text.trim_end_matches(' ').len());
        text.push('\n');
    }

    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_stand_in_columns_as_in_ls() {
        let names: Vec<String> = ["a", "bb", "ccc", "d", "e"].map(String::from).into();
        assert_eq!(columns(&names, 10), "a    d\nbb   e\nccc\n");
        assert_eq!(columns(&names, 0), "a\nbb\nccc\nd\ne\n");
        assert_eq!(columns(&[], 80), "");
    }
}
