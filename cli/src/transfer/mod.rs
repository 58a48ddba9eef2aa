//! The progress and the interruption of transfers, and `dfs sync`.

pub mod sync;

use crate::Result;
use crate::error::{CliError, print_error};
use crate::output::Output;
use dfs_client::transfer::{Control, Observer, TransferError};
use indicatif::ProgressBar;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::watch;

/// The progress of a transfer: the progress bar, the counts for the summary, and whether to continue.
pub struct Progress {
    pub bar: ProgressBar,
    pub stop: Stop,
    files: AtomicU64,
    bytes: AtomicU64,
    errors: AtomicU64,
}

impl Progress {
    /// Nothing moved yet of `total` bytes (`None`: unknown).
    pub fn new(output: Output, total: Option<u64>) -> std::io::Result<Self> {
        Ok(Self {
            bar: output.progress(total),
            stop: Stop::catch()?,
            files: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            errors: AtomicU64::new(0),
        })
    }

    /// For an upload or a download.
    pub fn control(&self) -> Control<'_> {
        Control { observer: self, stop: self.stop.0.clone() }
    }

    /// Reports the error of one file; the others continue. An interrupt stops all of them and is reported
    /// once, at the end.
    pub fn record(&self, result: Result) {
        if let Err(error) = result
            && !matches!(error, CliError::Interrupted)
        {
            self.errors.fetch_add(1, Ordering::Relaxed);
            if let Some(line) = error.line() {
                self.bar.suspend(|| print_error(line));
            }
        }
    }

    /// Files and bytes moved, and files that failed.
    pub fn counts(&self) -> (u64, u64, u64) {
        let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        (count(&self.files), count(&self.bytes), count(&self.errors))
    }
}

impl Observer for Progress {
    fn add_bytes(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bar.inc(bytes);
    }

    fn file_done(&self) {
        self.files.fetch_add(1, Ordering::Relaxed);
    }

    fn failed(&self, error: TransferError) {
        self.record(Err(error.into()));
    }
}

/// Signals an interrupt by the user, so that a transfer can remove its partial files.
#[derive(Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    /// Catches SIGINT and SIGTERM from here on, and SIGHUP (the terminal has gone) unless nohup(1) has it
    /// ignored.
    pub fn catch() -> std::io::Result<Self> {
        use tokio::signal::unix::{SignalKind, signal};

        let (sender, receiver) = watch::channel(false);
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hangup = if is_ignored(libc::SIGHUP) { None } else { Some(signal(SignalKind::hangup())?) };
        tokio::spawn(async move {
            let hung_up = async {
                match &mut hangup {
                    Some(hangup) => {
                        hangup.recv().await;
                    }
                    None => std::future::pending().await,
                }
            };
            tokio::select! { _ = interrupt.recv() => {}, _ = terminate.recv() => {}, () = hung_up => {} }

            // Without receivers nothing is being moved and nothing is left to stop.
            let _ = sender.send(true);
            std::future::pending::<()>().await;
        });

        Ok(Self(receiver))
    }

    /// Returns when the user interrupts.
    pub async fn stopped(&self) {
        if self.0.clone().wait_for(|stopped| *stopped).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Whether the user has interrupted.
    pub fn is_stopped(&self) -> bool {
        *self.0.borrow()
    }

    /// Runs `work` unless the user interrupts.
    pub async fn unless_interrupted<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            () = self.stopped() => Err(CliError::Interrupted),
            result = work => result,
        }
    }
}

/// Whether this process was started with a signal ignored.
fn is_ignored(signal: libc::c_int) -> bool {
    let mut action = std::mem::MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: without a new action nothing is changed, and `action` is large enough for the current one.
    let result = unsafe { libc::sigaction(signal, std::ptr::null(), action.as_mut_ptr()) };
    // SAFETY: it was zeroed, which is a valid value, if the call did not fill it.
    let action = unsafe { action.assume_init() };
    result == 0 && action.sa_sigaction == libc::SIG_IGN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interrupt_is_no_error_of_each_file() {
        let progress = Progress {
            bar: ProgressBar::hidden(),
            stop: Stop(watch::channel(false).1),
            files: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            errors: AtomicU64::new(0),
        };
        progress.record(Err(CliError::Interrupted));
        assert_eq!(progress.counts(), (0, 0, 0));
        progress.record(Err(CliError::failed("a", "on purpose")));
        assert_eq!(progress.counts(), (0, 0, 1));
    }
}
