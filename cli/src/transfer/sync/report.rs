//! What the user hears of a transfer: errors, what could not be kept, the list of a dry run, and totals.

use super::options::Options;
use crate::error::{About, CliError, print_error};
use crate::json::{self, NotKept, TransferAction};
use crate::output::{Output, json_line};
use crate::transfer::Progress;
use crate::{Result, format};
use dfs_client::transfer::Observer;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::fmt::Display;

pub struct Report {
    pub progress: Progress,
    output: Output,
    dry_run: bool,
    /// A copy that lacks an attribute is a failure.
    is_archive: bool,
    totals: RefCell<json::Transferred>,
    warned: RefCell<BTreeSet<(NotKept, String)>>,
    has_given_up: Cell<bool>,
    has_lost_reader: Cell<bool>,
}

impl Report {
    pub fn new(output: Output, options: &Options) -> Result<Self> {
        let dry_run = options.dry_run;
        let bar_output = Output { quiet: output.quiet || dry_run, ..output };
        Ok(Self {
            progress: Progress::new(bar_output, None).about("catching signals")?,
            output,
            dry_run,
            is_archive: options.archive,
            totals: RefCell::default(),
            warned: RefCell::default(),
            has_given_up: Cell::new(false),
            has_lost_reader: Cell::new(false),
        })
    }

    pub fn check_running(&self) -> Result {
        let has_ended = self.progress.stop.is_stopped() || self.has_given_up.get();
        if has_ended { Err(CliError::Interrupted) } else { Ok(()) }
    }

    /// For the work that still follows an interrupt.
    pub fn check_not_given_up(&self) -> Result {
        if self.has_given_up.get() { Err(CliError::Reported) } else { Ok(()) }
    }

    /// Whether the target has failed to store a time exactly.
    pub fn rounds_times(&self) -> bool {
        self.totals.borrow().not_kept.contains(&NotKept::Times)
    }

    /// Ends the transfer after an error that every further file would have too.
    pub fn give_up(&self, error: CliError) {
        if !self.has_given_up.replace(true) {
            self.has_lost_reader.set(matches!(error, CliError::Pipe));
            self.progress.record(Err(error));
        }
    }

    /// Reports a failure, after which the other files continue.
    pub fn record<T>(&self, result: Result<T>) -> Option<T> {
        result.map_err(|error| self.progress.record(Err(error))).ok()
    }

    pub fn unchanged(&self) {
        self.totals.borrow_mut().unchanged += 1;
    }

    pub fn newer(&self) {
        self.totals.borrow_mut().newer += 1;
    }

    /// Counts a change. A dry run lists it.
    pub fn changed(&self, action: TransferAction, path: &[u8]) {
        match action {
            TransferAction::Copy | TransferAction::Link => self.progress.file_done(),
            TransferAction::Attributes => self.totals.borrow_mut().adjusted += 1,
            TransferAction::Delete => self.totals.borrow_mut().deleted += 1,
            TransferAction::Mkdir => {}
        }

        if self.dry_run
            && let Err(error) = self.list(action, path)
        {
            self.give_up(error);
        }
    }

    fn list(&self, action: TransferAction, path: &[u8]) -> Result {
        if self.output.json {
            return self
                .output
                .text(&json_line(&json::PlannedChange { action, path: json::Name::new(path) })?);
        }

        let word = match action {
            TransferAction::Copy => "copy",
            TransferAction::Link => "link",
            TransferAction::Mkdir => "mkdir",
            TransferAction::Attributes => "attributes",
            TransferAction::Delete => "delete",
        };
        self.output.text(&format!("{word:10} {}\n", format::name(path)))
    }

    /// Reports each loss and cause once. With `--archive`, the command then fails.
    pub fn not_kept(&self, loss: NotKept, cause: impl Display, path: &str) {
        if self.is_archive {
            self.refused(loss, cause, path);
        } else {
            self.tell_once(loss, cause, path, "warning: ");
        }
    }

    fn tell_once(&self, loss: NotKept, cause: impl Display, path: &str, prefix: &str) {
        self.totals.borrow_mut().not_kept.insert(loss);
        if !self.warned.borrow_mut().insert((loss, cause.to_string())) {
            return;
        }

        let subject = match loss {
            NotKept::Owners => "owners, and the set-id bits and group rights that depend on them,",
            NotKept::Modes => "modes",
            NotKept::Times => "exact times",
            NotKept::Acls => "ACLs",
            NotKept::Xattrs => "some xattrs",
            NotKept::Capabilities => "file capabilities",
            NotKept::Flags => "chattr flags",
            NotKept::HardLinks => "hard links",
            NotKept::Symlinks => "symlinks",
            NotKept::SpecialFiles => "special files",
        };
        let line = format!("{prefix}{subject} are not kept: {cause} (first at {path})");
        self.progress.bar.suspend(|| print_error(&line));
    }

    /// As [`Report::not_kept`], for what the target has refused unexpectedly. The command then fails.
    pub fn refused(&self, loss: NotKept, cause: impl Display, path: &str) {
        self.tell_once(loss, cause, path, "");
        self.progress.record(Err(CliError::Reported));
    }

    /// Prints the totals, and returns the command's result.
    pub fn finish(&self) -> Result {
        self.progress.bar.finish_and_clear();
        if self.progress.stop.is_stopped() {
            return Err(CliError::Interrupted);
        }
        if self.has_lost_reader.get() {
            return Err(CliError::Pipe);
        }

        let (files, bytes, errors) = self.progress.counts();
        let totals = json::Transferred { files, bytes, ok: errors == 0, ..self.totals.take() };
        let newer = if totals.newer > 0 {
            format!(", {} newer than their sources", totals.newer)
        } else {
            String::new()
        };
        let line = format!(
            "{}{files} file(s) copied, {}; {} unchanged, {} with new attributes, {} deleted{newer}",
            if self.dry_run { "without --dry-run: " } else { "" },
            format::size(bytes),
            totals.unchanged,
            totals.adjusted,
            totals.deleted,
        );
        if !(self.dry_run && self.output.json) {
            self.output.summary(&totals, &line)?;
        }
        if totals.ok { Ok(()) } else { Err(CliError::Reported) }
    }
}
