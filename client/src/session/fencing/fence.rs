//! Fences: which files have lost their locks, and whether that happened after a given moment.

use super::calls::{Call, Purpose};
use super::holders::Holders;
use dfs_proto::v1::ErrorCode;
use dfs_proto::{FsError, FsResult, InodeNo};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use tokio::sync::Notify;

tokio::task_local! {
    /// The fence of the call that this task runs.
    static CURRENT: Fence;
}

/// The losses of one client. The mutex is a leaf lock.
#[derive(Debug, Default)]
pub(crate) struct Fences {
    /// Counts the losses, so that a check needs no lock while there are none.
    losses: AtomicU64,
    files: Mutex<Files>,
    /// The programs that a loss stops, whichever file they change.
    pub holders: Holders,
    /// There is a loss to report, a deferred unlock, or a bid to decide.
    pub attention: Notify,
}

#[derive(Debug, Default)]
struct Files {
    /// The number of each file's last loss.
    lost: BTreeMap<InodeNo, u64>,
    unreported: BTreeSet<InodeNo>,
}

impl Fences {
    /// A fence that the next loss of a file's locks raises.
    pub fn watch(self: &Arc<Self>, ino: InodeNo) -> Fence {
        Fence { fences: Arc::clone(self), ino, since: AtomicU64::new(self.losses.load(Ordering::SeqCst)) }
    }

    pub fn raise(&self, ino: InodeNo) {
        let mut files = self.files.lock();
        files.lost.insert(ino, self.losses.fetch_add(1, Ordering::SeqCst) + 1);
        files.unreported.insert(ino);
        self.attention.notify_one();
    }

    /// Whether a file has lost its locks after the loss with this number.
    pub fn has_lost_since(&self, ino: InodeNo, since: u64) -> bool {
        self.losses.load(Ordering::SeqCst) > since
            && self.files.lock().lost.get(&ino).is_some_and(|loss| *loss > since)
    }

    pub fn take_unreported(&self) -> BTreeSet<InodeNo> {
        std::mem::take(&mut self.files.lock().unreported)
    }

    /// Forgets the files that no fence can refer to any more.
    pub fn retain(&self, is_open: impl Fn(InodeNo) -> bool) {
        self.files.lock().lost.retain(|ino, _| is_open(*ino));
    }
}

/// Stops an open file or a call once this client has lost the locks of a file. A raised fence stays raised.
#[derive(Debug)]
#[non_exhaustive]
pub struct Fence {
    fences: Arc<Fences>,
    ino: InodeNo,
    since: AtomicU64,
}

impl Clone for Fence {
    fn clone(&self) -> Self {
        self.for_file(self.ino)
    }
}

impl Fence {
    /// The fence under which the calling task runs.
    pub(crate) fn current() -> Option<Self> {
        CURRENT.try_with(Self::clone).ok()
    }

    /// The fence of another file, from the same moment.
    pub(crate) fn for_file(&self, ino: InodeNo) -> Self {
        Self {
            fences: Arc::clone(&self.fences),
            ino,
            since: AtomicU64::new(self.since.load(Ordering::SeqCst)),
        }
    }

    /// The file whose locks it watches.
    #[must_use]
    pub fn ino(&self) -> InodeNo {
        self.ino
    }

    /// Makes earlier losses count too, for a file that a former holder has opened once more.
    pub fn backdate(&self) {
        self.since.store(0, Ordering::SeqCst);
    }

    /// Whether the locks are lost.
    #[must_use]
    pub fn is_raised(&self) -> bool {
        self.fences.has_lost_since(self.ino, self.since.load(Ordering::SeqCst))
    }

    /// # Errors
    /// `ErrorIo` if the locks are lost.
    pub fn check(&self) -> FsResult<()> {
        if self.is_raised() { Err(lock_was_lost()) } else { Ok(()) }
    }

    /// As [`Fence::check`], before a change of the file. It also fails if the current call's program has lost
    /// any other lock. If that happens later, the file's buffered changes are not committed.
    pub(crate) fn admit_change(&self) -> FsResult<()> {
        self.check()?;
        match Call::current() {
            Some(call) if call.purpose != Purpose::Lock && !self.fences.holders.admit(&call, self.ino) => {
                Err(holder_is_stopped())
            }
            _ => Ok(()),
        }
    }

    /// Runs a call whose mutations and lock requests the master must refuse if the locks are lost before it
    /// has them, even if the call has returned by then.
    ///
    /// # Errors
    /// As [`Fence::check`], `ErrorIo` if the calling program has lost another lock, and the call's.
    pub async fn guard<T>(&self, call: impl Future<Output = FsResult<T>>) -> FsResult<T> {
        self.admit_change()?;
        CURRENT.scope(self.clone(), call).await
    }

    /// Runs a read or a write, and cancels it if the locks are lost while it waits. It cannot go on without
    /// waiting, because the leases are lost before the locks are.
    ///
    /// # Errors
    /// As [`Fence::check`], and the call's.
    pub async fn cancel<T, E: From<FsError>>(
        &self,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        run_while(|| self.check(), call).await
    }

    /// As [`Fence::cancel`], for a write: see [`Fence::admit_change`].
    pub(crate) async fn cancel_change<T, E: From<FsError>>(
        &self,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        run_while(|| self.admit_change(), call).await
    }
}

async fn run_while<T, E: From<FsError>>(
    check: impl Fn() -> FsResult<()>,
    call: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let mut call = pin!(call);
    poll_fn(|cx| match check() {
        Ok(()) => call.as_mut().poll(cx),
        Err(error) => Poll::Ready(Err(error.into())),
    })
    .await
}

pub(super) fn holder_is_stopped() -> FsError {
    FsError::new(ErrorCode::ErrorIo, "the program has lost a lock: it must give the lock up, or end")
}

pub(crate) fn lock_was_lost() -> FsError {
    FsError::new(ErrorCode::ErrorIo, "a lock on the file was lost: close the file and open it again")
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: InodeNo = InodeNo(7);

    #[test]
    fn a_loss_raises_the_earlier_fences_of_its_file() {
        let fences = Arc::<Fences>::default();
        let earlier = fences.watch(FILE);
        let other = fences.watch(InodeNo(8));
        fences.raise(FILE);
        let later = fences.watch(FILE);
        assert_eq!([&earlier, &other, &later].map(Fence::is_raised), [true, false, false]);

        later.backdate();
        assert!(later.is_raised());
    }

    #[tokio::test]
    async fn a_call_that_waits_during_the_loss_does_not_go_on() {
        let fences = Arc::<Fences>::default();
        let call = async {
            fences.raise(FILE);
            tokio::task::yield_now().await;
            Ok(())
        };
        assert_eq!(fences.watch(FILE).cancel(call).await, Err(lock_was_lost()));
    }
}
