//! Following files that other clients keep writing: the reader's side.
//!
//! Without a lease, each call must reach the writer, and each read makes it sync and commit. So the reader
//! queues for read leases, and keeps them for a time slice. A walk over many such files asks for all their
//! leases at once, and the writer stores them together (`lending.rs`).

use crate::vfs::{ClientState, own_cred};
use dfs_proto::v1::{self, ErrorCode, LeaseKind, answer::Body, hold};
use dfs_proto::{FeatureLevel, FsResult, InodeNo};
use futures::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// The most leases that a walk asks for at a time.
const LEASES_MAX: usize = 1024;
/// How long a program waits for them. A writer may be unreachable.
const LEASES_WAIT: Duration = Duration::from_millis(100);

/// The file's writer keeps its lease.
#[derive(PartialEq, Eq)]
struct Refused;

impl ClientState {
    /// Queues for the lease of a file that a program is about to read. The read also works without it.
    ///
    /// # Errors
    /// Only a time-out, which the read would repeat.
    pub(in crate::vfs) async fn lease_for_reading(self: &Arc<Self>, ino: InodeNo) -> FsResult<()> {
        self.visit(ino).await;
        let leases = self.session.leases();
        if leases.tenure(ino).is_some() {
            return Ok(());
        }

        match self.take_lease(&own_cred(), ino, LeaseKind::LeaseRead).await {
            Ok(()) => leases.used(ino),
            Err(error) if error.code == ErrorCode::ErrorTimedOut => return Err(error),
            Err(_) => {}
        }
        Ok(())
    }

    /// A program needs an inode. If it is walking over files that other clients write, this takes their leases.
    pub(in crate::vfs) async fn visit(self: &Arc<Self>, ino: InodeNo) {
        let leases = self.session.leases();
        if !self.is_unleased_file(ino) || !self.may_speculate() {
            return;
        }
        let Some(predicted) = self.walks.visit(ino, self.files.is_open(ino), leases.now()) else { return };

        leases.prolong_walk(LEASES_WAIT);
        let inner = Arc::clone(self);
        let fetch = tokio::spawn(async move {
            let files =
                predicted.files.into_iter().filter(|file| inner.is_unleased_file(*file)).take(LEASES_MAX);
            let requests: Vec<_> =
                files.map(|file| inner.lease_speculatively(file, predicted.reads)).collect();
            let was_refused = join_all(requests).await.contains(&Err(Refused));
            inner.walks.fetched(was_refused, inner.session.leases().now());
        });

        let _in_time = tokio::time::timeout(LEASES_WAIT, fetch).await;
        leases.prolong_walk(Duration::ZERO);
    }

    /// The last reader has closed a file, so its writer need not wait for the end of a time slice.
    pub(in crate::vfs) fn finish_reading(&self, ino: InodeNo) {
        let leases = self.session.leases();
        leases.end_reader_slice(ino);
        self.walks.closed(ino, leases.now());
    }

    /// Records the entries of a directory whose attributes were fetched.
    pub(in crate::vfs) fn record_listed(&self, dir: InodeNo, inos: impl Iterator<Item = InodeNo>) {
        if !self.may_speculate() {
            return;
        }

        let files: Vec<_> = inos.filter(|ino| self.is_unleased_file(*ino)).collect();
        self.walks.listed(dir, &files);
    }

    /// An earlier leader would recall the leases without asking their writers.
    fn may_speculate(&self) -> bool {
        self.session.level() >= FeatureLevel::V8 && !self.config.caches_only_open_files
    }

    /// Whether an inode is a file whose lease was refused or recalled, and that no program here writes.
    fn is_unleased_file(&self, ino: InodeNo) -> bool {
        ino.is_live()
            && self.session.leases().tenure(ino).is_none()
            && self.cache.last_attr(ino).is_some_and(|attr| attr.kind() == v1::Kind::File)
            && !self.files.is_written(ino)
    }

    /// `layout`: also asks for the file's last slices, so that opening it and reading its end need no request.
    async fn lease_speculatively(&self, ino: InodeNo, layout: bool) -> Result<(), Refused> {
        let ticket = self.cache.ticket();
        let layout_ticket = self.data.asking();
        let take = v1::TakeLease { ino: ino.get(), kind: LeaseKind::LeaseRead.into() };
        let more = v1::Compound { is_speculative: true, layout, ..v1::Compound::default() };
        let response = self.session.get_with(&own_cred(), hold::Op::TakeLease(take), more).await;

        let ticket = self.accept(ticket, &response);
        match response.result {
            Ok(Body::Leased(v1::Leased { attr: Some(attr), .. })) => self.cache.put_attr(&ticket, &attr),
            Ok(Body::Layout(tail @ v1::Layout { attr: Some(attr), .. })) => {
                self.cache.put_attr(&ticket, &attr);
                if self.may_cache_layout(&attr, response.seen)
                    && let Some(first) = tail.slices.first()
                {
                    self.data.reader.learn_layout(ino, &tail, first.file_offset, layout_ticket);
                }
            }
            Err(error) if error.code == ErrorCode::ErrorBusy => return Err(Refused),
            // The file is gone, or out of reach. A program that needs it gets the error from its own request.
            _ => self.walks.forget(ino),
        }
        Ok(())
    }
}
