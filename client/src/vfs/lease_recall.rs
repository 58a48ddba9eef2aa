//! Lease recall and return: commits the data buffered under a lease, invalidates the client's and the kernel's
//! caches, and then returns the lease to the master. This module also acquires leases.

use super::{Client, ClientState, own_cred, unexpected};
use crate::data::DataPlane;
use crate::leases::{Kind, LeaseTerm};
use crate::session::{LeaseRecall, Session, SessionEvent};
use dfs_env::defect::{self, Defect};
use dfs_proto::v1::{self, ErrorCode, LeaseKind, answer, hold};
use dfs_proto::{FsError, FsResult, InodeNo};
use futures::StreamExt;
use futures::future::BoxFuture;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::MissedTickBehavior;

/// How often it is looked whether the master has been silent for so long that leases do not count any more.
const TICK: Duration = Duration::from_millis(500);

/// How long a lease that does not count yet is waited for at a time.
const UNCONFIRMED: Duration = Duration::from_millis(20);

/// How often it is tried to commit what is kept of a file that somebody else wants.
const FLUSHES: usize = 3;

/// How long what the kernel wrote back under a read lease holds others up. It takes a few milliseconds, unless the one that
/// waits for it truncates the file: then his kernel writes nothing back of it, and he cannot make way either.
const WRITE_BACK: Duration = Duration::from_millis(200);

/// How long the answer to a commit may be on its way when the master asks about the file. It is sent before the question.
const HEAR_OF: Duration = Duration::from_millis(500);

/// How long whoever looks at a file waits for bytes that outlived the session under which they were kept.
const LOOK_WAIT: Duration = Duration::from_secs(5);

/// Files whose pages are dropped side by side when the master is silent, and directories: these take no thread, but an older kernel
/// believes their names for a second.
const FILES_AT_ONCE: usize = 64;
const DIRS_AT_ONCE: usize = 16_384;

/// A cache above this client, such as the kernel's, that must be invalidated when a lease ends.
pub trait Kernel: Send + Sync + 'static {
    /// Drops what is cached of an inode: its attributes, a file's bytes, a directory's names. Returns when nothing of it is
    /// believed any more.
    fn forget(&self, ino: InodeNo) -> BoxFuture<'static, ()>;
}

/// Keeps a write-back error for the writer while another task flushes the file, even if that task is cancelled.
struct WriterErrorGuard<'d> {
    data: &'d DataPlane,
    ino: InodeNo,
    error: Option<FsError>,
}

impl Drop for WriterErrorGuard<'_> {
    fn drop(&mut self) {
        if let Some(error) = self.error.take() {
            self.data.keep_error(self.ino, error);
        }
    }
}

impl Client {
    /// From now on the kernel's caches live and die with this client's leases.
    pub fn serve_kernel(&self, kernel: Arc<dyn Kernel>) {
        // A second time cannot be: one mount a client.
        let _ = self.inner.kernel.set(kernel);
    }
}

/// Gives up leases and answers questions as long as the client lives.
pub(super) async fn run(inner: Weak<ClientState>, mut wanted: mpsc::UnboundedReceiver<SessionEvent>) {
    let mut believed = true;
    // However often something is wanted.
    let mut look = tokio::time::interval(TICK);
    look.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let next = tokio::select! {
            next = wanted.recv() => next,
            _ = look.tick() => {
                let Some(inner) = inner.upgrade() else { return };
                let believes = !inner.session.leases().left().is_zero();
                if believed && !believes {
                    inner.drop_pages_of_all();
                }
                believed = believes;
                continue;
            }
        };
        let (Some(next), Some(inner)) = (next, inner.upgrade()) else { return };
        tokio::spawn(async move {
            match next {
                SessionEvent::Leave(leaving) => inner.leave(leaving).await,
                SessionEvent::Undo(undone) => inner.undo(&undone).await,
                SessionEvent::Store => inner.data.hurry(),
                SessionEvent::Doubt(ino) => {
                    // Bytes of it were committed in the same moment, or this machine's clock is ahead.
                    tracing::debug!(%ino, "an inode differs from the attributes that the client reported to applications");
                    inner.cache.disown_attr(ino);
                }
                SessionEvent::Tell(ask) => {
                    let ino = InodeNo(ask.ino);
                    // If it is not told in time, he who asked sees by the version that this is from before.
                    let heard = inner.cache.knows(ino, ask.version);
                    // Others hear of names that wait for bytes when these are stored, if that does not take long.
                    let made = async { tokio::join!(heard, inner.session.caught_up_with(ino)) };
                    let settled = matches!(tokio::time::timeout(HEAR_OF, made).await, Ok((_, Ok(()))));
                    let attr = inner.attr_as_kept(ino).await;
                    inner.session.tell(v1::Told { ask: ask.ask, attr, settled });
                }
            }
        });
    }
}

impl ClientState {
    async fn leave(&self, leaving: LeaseRecall) {
        let (LeaseRecall { ino, held, keep, term }, leases) = (leaving, self.session.leases());
        let held = leases.depart(ino).await.unwrap_or(held);
        self.share_names(ino);
        if defect::has(Defect::LateInvalidation) {
            tokio::time::sleep(TICK / 10).await;
            return self.session.leases().forget(ino);
        }
        // What programs were told of has to be so for others, too. With a session that has ended nobody waits for it any more.
        if held == Kind::Write
            && term.is_some()
            && let Err(error) = self.session.leased_changes_made(ino).await
        {
            tracing::debug!(%ino, %error, "the session ended before a lease was returned");
        }
        // Pages first: what programs changed in shared mappings comes back, and is kept, and committed before others go on. No
        // other bytes are kept from the moment of the recall on.
        if keep.is_none()
            && let Some(kernel) = self.kernel.get()
        {
            let is_dir = self.is_known_dir(ino);
            let mut forgotten = kernel.forget(ino);
            while tokio::time::timeout(WRITE_BACK, &mut forgotten).await.is_err() {
                // A truncate of our own, which may have begun since: until its answer the kernel writes nothing back of the file, and
                // the answer may wait for this lease. Under a write lease it waits for nobody, and what is under way are commits of the
                // very pages that come back: others are not to go on before the last one. Of a directory nothing is written back, but
                // its names may be believed for a while.
                if held == Kind::Read && !is_dir && self.cache.is_changing(ino) {
                    tokio::spawn(forgotten);
                    break;
                }
            }
        }
        let flushes = if held == Kind::Write { FLUSHES } else { 1 };
        for _ in 0..flushes {
            match held {
                Kind::Write => self.flush_for_good(ino).await,
                Kind::Read => self.flush_for_a_while(ino).await,
            }
            if keep.is_none() {
                self.data.forget_layout(ino);
            }
            if let Some(version) = leases.lost_at(ino).filter(|_| self.data.dirty(ino).is_none()) {
                leases.settle_lost(ino, version);
            }
            if self.session.give_back(ino, term, keep, || self.data.dirty(ino).is_none()).is_ok() {
                return;
            }
        }
        // What is left of shared mappings is committed later, as if it had been written then. But nobody may look at the file before the
        // masters know what becomes of a prepared commit: if they cannot be told, they end the session, and sealing decides.
        let _clean_enough = self.session.give_back(ino, term, keep, || !self.data.is_undecided(ino));
    }

    /// Commits what the kernel wrote back under a read lease, but holds others up for a while at most.
    async fn flush_for_a_while(&self, ino: InodeNo) {
        if self.data.dirty(ino).is_none() {
            return;
        }
        self.session.flush_first(ino);
        match tokio::time::timeout(WRITE_BACK, self.data.flush(ino)).await {
            Ok(Ok(_)) => {}
            Ok(Err(error)) => self.data.keep_error(ino, error),
            Err(_) => {
                tracing::debug!(%ino, "committing writes of a shared mapping after other clients proceeded")
            }
        }
    }

    /// Commits what is kept of an inode. What cannot be committed is dropped, and told to whoever wrote it: from here on it
    /// would come over what somebody else writes.
    async fn flush_for_good(&self, ino: InodeNo) {
        let mut untold = WriterErrorGuard { data: &self.data, ino, error: None };
        let mut flushed = false;
        for _ in 0..FLUSHES {
            if flushed || self.data.dirty(ino).is_none() {
                break;
            }
            // Then only the masters do not know yet what becomes of a prepared commit.
            let durable = self.data.is_durable(ino);
            // An error of an earlier flush comes first; the bytes may still be there.
            let result = self.data.flush(ino).await;
            flushed = result.is_ok();
            if let Err(error) = result
                && !durable
            {
                untold.error.get_or_insert(error);
            }
        }
        // What has come since a flush that went well is not what this was about.
        if !flushed && self.data.dirty(ino).is_some() && !self.data.is_durable(ino) {
            tracing::error!(%ino, error = ?untold.error, "write-back failed during a lease recall; buffered writes are lost");
            self.data.discard(ino);
            let text = "buffered writes were lost during a lease recall";
            untold.error.get_or_insert_with(|| FsError::new(ErrorCode::ErrorIo, text));
        }
    }

    /// The attributes of a file as this client's programs see them, if changes of it are kept here.
    async fn attr_as_kept(&self, ino: InodeNo) -> Option<v1::Attr> {
        let leases = self.session.leases();
        let term = leases.term(ino)?;
        let attr = self.attr_now(ino).await.ok()?;
        // Not if it ended meanwhile: somebody else may have changed it since.
        leases.is_current(ino, term).then_some(attr)
    }

    /// Bytes that were kept under a lease which was lost with its session are committed, or dropped, before anybody sees them
    /// or adds to them.
    pub(super) async fn settle_lost(&self, ino: InodeNo) {
        let leases = self.session.leases();
        let Some(version) = leases.lost_at(ino) else { return };
        self.flush_for_good(ino).await;
        leases.settle_lost(ino, version);
    }

    /// The same for whoever only looks at it: he is not to wait as long as it takes.
    pub(super) async fn settle_lost_soon(self: &Arc<Self>, ino: InodeNo) {
        if self.session.leases().lost_at(ino).is_some() {
            let inner = Arc::clone(self);
            // It goes on when nobody waits any more: an error must not get lost on the way.
            let settling = tokio::spawn(async move { inner.settle_lost(ino).await });
            if tokio::time::timeout(LOOK_WAIT, settling).await.is_err() {
                tracing::debug!(%ino, "the file's attributes with its buffered writes are not known yet");
            }
        }
    }

    /// Nothing was heard of the master for so long that it may have given the session up: pages in the kernel, which live
    /// without a time-out, are not to be read any more.
    fn drop_pages_of_all(&self) {
        let Some(kernel) = self.kernel.get().map(Arc::clone) else { return };
        tracing::warn!("no response from the master for too long; not using the cache until it responds");
        let all = self.session.leases().all().into_iter();
        let (dirs, files) = all.partition(|ino| self.is_known_dir(*ino));
        forget_all(&kernel, dirs, files);
    }

    fn is_known_dir(&self, ino: InodeNo) -> bool {
        self.cache.last_attr(ino).is_some_and(|attr| attr.kind() == v1::Kind::Dir)
    }

    /// Gets a read lease, if the inode is not leased yet: first with its attributes, then in its turn. None: there was an error,
    /// or somebody else wanted it at once.
    pub(super) async fn take_read_lease(&self, ino: InodeNo) -> Option<LeaseTerm> {
        let leases = self.session.leases();
        if let Some(term) = leases.term(ino) {
            return Some(term);
        }
        self.attr_now(ino).await.ok()?;
        if let Some(term) = leases.term(ino) {
            return Some(term);
        }
        self.take_lease(ino, LeaseKind::LeaseRead).await.ok()?;
        leases.term(ino)
    }

    async fn take_lease(&self, ino: InodeNo, kind: LeaseKind) -> FsResult<()> {
        let ticket = self.cache.ticket();
        let take = v1::TakeLease { ino: ino.get(), kind: kind.into() };
        let heard = self.session.get(&own_cred(), hold::Op::TakeLease(take)).await;
        match heard.result? {
            answer::Body::Leased(leased) => {
                if let Some(attr) = &leased.attr {
                    self.cache.put_attr(&ticket.at(heard.seen), attr);
                }
                Ok(())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Gets a write lease. It may be wanted elsewhere again before it is of use: whoever needs it looks, and comes again.
    pub(super) async fn take_write_lease(&self, ino: InodeNo) -> FsResult<()> {
        let leases = self.session.leases();
        if leases.writing(ino, None, || ()).is_some() {
            return Ok(());
        }
        self.take_lease(ino, LeaseKind::LeaseWrite).await?;
        if leases.left().is_zero() {
            // Nothing counts before the next keep-alive is answered.
            tokio::time::sleep(UNCONFIRMED).await;
        }
        Ok(())
    }
}

/// Has the kernel drop what it has cached: pages do not wait for names.
fn forget_all(kernel: &Arc<dyn Kernel>, dirs: Vec<InodeNo>, files: Vec<InodeNo>) -> [JoinHandle<()>; 2] {
    [(files, FILES_AT_ONCE), (dirs, DIRS_AT_ONCE)].map(|(inos, at_once)| {
        let (kernel, inos) = (Arc::clone(kernel), futures::stream::iter(inos));
        tokio::spawn(async move { inos.for_each_concurrent(at_once, |ino| kernel.forget(ino)).await })
    })
}

/// An inode is gone, or will be when others close it: what is known of it is of no use any more. Others may look at it then; the lease stays
/// while the masters have a prepared commit of it.
pub(super) fn surrender(session: &Session, data: &DataPlane, ino: InodeNo) {
    if !data.is_undecided(ino) {
        let_go(session, data, ino);
    }
}

/// The same of what was never made: the masters have nothing of it.
pub(super) fn let_go(session: &Session, data: &DataPlane, ino: InodeNo) {
    if let Some(term) = session.leases().surrender(ino) {
        data.forget_layout(ino);
        let _always_clean = session.give_back(ino, Some(term), None, || true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use tokio::time::Instant;

    const DIRS: u64 = 10_000;

    /// Believes the names of a directory for a second.
    struct OlderKernel;

    impl Kernel for OlderKernel {
        fn forget(&self, ino: InodeNo) -> BoxFuture<'static, ()> {
            let believed = Duration::from_secs(u64::from(ino.get() < DIRS));
            tokio::time::sleep(believed).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pages_are_dropped_in_time_however_many_directories_there_are() {
        let began = Instant::now();
        let inos = |range: std::ops::Range<u64>| range.map(InodeNo).collect();
        let kernel: Arc<dyn Kernel> = Arc::new(OlderKernel);
        for forgotten in forget_all(&kernel, inos(0..DIRS), inos(DIRS..2 * DIRS)) {
            forgotten.await.unwrap();
        }
        assert!(began.elapsed() < Duration::from_secs(2), "{:?}", began.elapsed());
    }
}
