//! The flags that `dfs put` and `dfs get` share with rsync, and what they mean together with the others.

use super::exclude::Pattern;
use crate::Result;
use crate::error::CliError;
use clap::builder::{OsStringValueParser, TypedValueParser};
use dfs_client::transfer;
use std::os::unix::ffi::OsStrExt;

// The -n of rsync is --dry-run, so `-an --delete` must not delete anything.
#[derive(clap::Args, Debug)]
pub struct Flags {
    /// As -rp, and keep owners, hard links, special files, ACLs, xattrs and flags. With this or one of the
    /// next three options, DIR is copied into the target and DIR/ stands for its contents, as in rsync
    #[arg(short, long, conflicts_with = "no_clobber")]
    archive: bool,
    /// Skip files that have the same size and modification time, or are newer in the target; keep those times
    #[arg(long, conflicts_with = "no_clobber")]
    update: bool,
    /// Remove from the copied directories what the source does not have
    #[arg(long, conflicts_with = "no_clobber")]
    delete: bool,
    /// Neither copy nor delete what matches this rsync pattern; may be repeated
    #[arg(long, value_name = "PATTERN")]
    #[arg(value_parser = OsStringValueParser::new().try_map(|typed| Pattern::parse(typed.as_bytes())))]
    exclude: Vec<Pattern>,
    /// With --update, also replace files that are newer in the target
    #[arg(long, requires = "update")]
    replace_newer: bool,
    /// With --archive, also change, replace and delete what is immutable or append-only in the target
    #[arg(long, requires = "archive")]
    unprotect: bool,
    /// List what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

pub struct Options {
    pub archive: bool,
    pub update: bool,
    pub keeps_newer: bool,
    pub unprotects: bool,
    pub delete: bool,
    pub dry_run: bool,
    pub recursive: bool,
    pub keeps_modes: bool,
    pub keeps_existing: bool,
    /// `--dry-run` alone shows what the command does without it: it places its sources as cp(1) does, and
    /// replaces nothing of another type.
    pub previews_plain_copy: bool,
    excluded: Vec<Pattern>,
}

impl Flags {
    /// None: the command is a plain copy.
    pub fn with(self, plain: transfer::Options, uses_pipe: bool) -> Result<Option<Options>> {
        let is_plain = !(self.archive || self.update || self.delete) && self.exclude.is_empty();
        if is_plain && !self.dry_run {
            return Ok(None);
        }

        if uses_pipe {
            let flags = "--archive, --update, --delete, --exclude and --dry-run";
            return Err(CliError::Usage(format!("{flags} do not work with standard input or output")));
        }
        let recursive = plain.recursive || self.archive;
        if self.delete && !recursive {
            return Err(CliError::Usage("--delete needs --archive or --recursive".to_owned()));
        }

        Ok(Some(Options {
            archive: self.archive,
            update: self.update,
            keeps_newer: self.update && !self.replace_newer,
            unprotects: self.unprotect,
            delete: self.delete,
            dry_run: self.dry_run,
            recursive,
            keeps_modes: plain.preserve || self.archive,
            keeps_existing: plain.keep_existing,
            previews_plain_copy: is_plain,
            excluded: self.exclude,
        }))
    }
}

impl Options {
    pub fn excludes(&self, path: &[u8], is_dir: bool) -> bool {
        self.excluded.iter().any(|pattern| pattern.matches(path, is_dir))
    }
}
