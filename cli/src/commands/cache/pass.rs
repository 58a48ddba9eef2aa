//! One pass of `dfs cache warm`: sends an action to the mount for each file, for several at once.

use super::walk::{Walk, name};
use crate::Result;
use crate::error::{About, CliError, print_error};
use crate::output::Output;
use dfs_client::mount_ioctl::{CACHE, CACHE_LEN, CacheAction, CacheReply, CacheRequest};
use indicatif::ProgressBar;
use parking_lot::Mutex;
use prost::Message;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

const FILES_AT_ONCE: usize = 16;

#[derive(Clone, Copy, Default)]
pub struct Totals {
    pub files: u64,
    pub bytes: u64,
    /// What was not cached when the pass reached it.
    pub missing_bytes: u64,
}

#[derive(Default)]
struct Progress {
    totals: Totals,
    problem: Option<String>,
    /// The cache has a problem, or further data would only evict what this pass has loaded.
    has_stopped: bool,
}

/// A file or a tree in a mount.
pub struct Target {
    path: PathBuf,
    output: Output,
    /// The errors so far. Each is printed once, however many passes meet it.
    reported: Mutex<HashSet<String>>,
}

impl Target {
    pub fn new(path: PathBuf, output: Output) -> Self {
        Self { path, output, reported: Mutex::default() }
    }

    /// Fails if the mount has no usable cache.
    pub fn status(&self) -> Result<CacheReply> {
        let name = name(&self.path);
        match open(&self.path).and_then(|file| send(&file, CacheAction::Status, 0)) {
            Err(error) if error.raw_os_error() == Some(libc::ENOTTY) => {
                Err(CliError::failed(name, "the mount has no disk cache: its dfs-mount is too old"))
            }
            Ok(CacheReply { problem: Some(problem), .. }) => Err(CliError::failed(name, problem)),
            reply => reply.about(name),
        }
    }

    pub fn pass(&self, action: CacheAction) -> Result<Totals> {
        let walk = Mutex::new(Walk::new(&self.path)?);
        let progress = Mutex::new(Progress::default());
        let bar = self.output.progress(None);

        let work = || {
            while !progress.lock().has_stopped {
                let Some(path) = walk.lock().next() else { break };
                if let Err(error) =
                    path.and_then(|path| visit(&path, action, &progress, &bar).about(name(&path)))
                {
                    bar.suspend(|| self.report(&error));
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..FILES_AT_ONCE {
                scope.spawn(work);
            }
        });
        bar.finish_and_clear();

        let Progress { totals, problem, .. } = progress.into_inner();
        problem.map_or(Ok(totals), |problem| Err(CliError::failed(name(&self.path), problem)))
    }

    fn report(&self, error: &CliError) {
        let line = error.line().unwrap_or_default();
        if self.reported.lock().insert(line.to_owned()) {
            print_error(line);
        }
    }

    /// Fails if a file or a directory could not be read.
    pub fn finish(self) -> Result {
        if self.reported.into_inner().is_empty() { Ok(()) } else { Err(CliError::Reported) }
    }
}

fn visit(path: &Path, action: CacheAction, progress: &Mutex<Progress>, bar: &ProgressBar) -> io::Result<()> {
    let file = match open(path) {
        // It was removed since the listing.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => opened?,
    };

    let mut next_offset = Some(0);
    while let Some(offset) = next_offset {
        let step = send(&file, action, offset)?;
        bar.inc(step.bytes);

        let mut progress = progress.lock();
        progress.totals.bytes += step.bytes;
        progress.totals.missing_bytes += step.missing_bytes;
        let overflows = action == CacheAction::Load && progress.totals.missing_bytes > step.cache_size;
        progress.has_stopped |= overflows || step.problem.is_some();
        progress.problem = progress.problem.take().or(step.problem);
        next_offset = step.next_offset.filter(|_| !progress.has_stopped);
    }

    progress.lock().totals.files += 1;
    Ok(())
}

/// The name may have become a FIFO or a symlink since the listing.
fn open(path: &Path) -> io::Result<File> {
    File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path)
}

fn send(file: &File, action: CacheAction, offset: u64) -> io::Result<CacheReply> {
    let mut buffer = CacheRequest::new(action, offset).encode_length_delimited_to_vec();
    buffer.resize(CACHE_LEN, 0);

    // SAFETY: the buffer has the length that the request's number states, and outlives the call.
    if unsafe { libc::ioctl(file.as_raw_fd(), CACHE.into(), buffer.as_mut_ptr()) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(CacheReply::decode_length_delimited(&buffer[..])?)
}
