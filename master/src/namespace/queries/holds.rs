//! The holds that need no wait: opens, closes, releases of locks, and the sealing of a client's chunk.

use super::{OPEN_SLICES, Read, ReadOp, Reading, Unready, refuse};
use crate::chunks::locations::Appends;
use crate::leader::store_failed;
use crate::namespace::leases::table::{Clock, Kind, LeaseTable};
use crate::namespace::link::SessionLink;
use crate::namespace::locks::table::{Owner, Range};
use crate::namespace::opens::Access;
use crate::namespace::quotas;
use crate::namespace::reply::{Shown, answer, empty, failed};
use crate::state;
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::chunk_state::Phase;
use dfs_proto::v1::{self, Answer, Cred, ErrorCode, hold};
use dfs_proto::{ChunkId, FsError, InodeNo, NodeId};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

pub(super) fn hold_now(link: &SessionLink, hold: &hold::Op) -> Answer {
    let namespace = &link.namespace;
    match hold {
        hold::Op::Close(close) => {
            let ino = InodeNo(close.ino);
            let mut tables = namespace.tables();
            if tables.serves(link.session, link.generation) && tables.opens.close(link.session, ino) {
                let granted = tables.locks.table.release_file(ino, link.session);
                tables.locks.wake(granted);

                // A query may have got a lease between the client's return and this close.
                if link.leases_only_open_files {
                    tables.leases.recall_from(link.session, ino, namespace.now());
                    tables.dispatch();
                }
            }
            empty()
        }
        hold::Op::ReleaseLocks(release) => {
            let owner = Owner { session: link.session, key: release.owner };
            let mut tables = namespace.tables();
            // As in Linux, another thread's wait for a lock goes on.
            let granted =
                tables.locks.table.unlock(InodeNo(release.ino), owner, Range { start: 0, end: u64::MAX });
            tables.locks.wake(granted);
            empty()
        }
        hold::Op::CancelLock(cancel) => {
            namespace.tables().locks.cancel_wait(link.session, cancel.seq);
            empty()
        }
        // The stream's observer records it.
        hold::Op::ReportOpen(_) => empty(),
        hold::Op::SealChunk(seal) => seal_chunk(link, seal),
        // These may wait, and run separately.
        hold::Op::Open(_)
        | hold::Op::Lock(_)
        | hold::Op::GetLock(_)
        | hold::Op::TakeLease(_)
        | hold::Op::TakeRate(_)
        | hold::Op::TakeCredit(_) => failed(ErrorCode::ErrorInvalid),
    }
}

/// An Open that was counted, and is not granted yet.
pub(super) struct Opening {
    link: Arc<SessionLink>,
    ino: InodeNo,
    granted: AtomicBool,
}

impl Opening {
    /// Counts the open. None: it is not an Open, or the inode is being freed.
    pub(super) fn begin(link: &Arc<SessionLink>, read: &Read) -> Option<Self> {
        let ReadOp::Hold(hold::Op::Open(open)) = &read.op else { return None };
        let ino = InodeNo(open.ino);
        let mut tables = link.namespace.tables();
        let counts = tables.serves(link.session, link.generation) && tables.opens.open(link.session, ino);
        drop(tables);
        // Build the guard only if the open was counted: its drop takes the lock and removes a count.
        counts.then(|| Self { link: Arc::clone(link), ino, granted: AtomicBool::new(false) })
    }

    pub(super) fn try_answer(
        &self,
        cred: &Cred,
        open: &v1::Open,
        reading: Reading,
    ) -> Result<Shown, Unready> {
        let seen = reading.seen;
        let kv = self.link.namespace.kv();
        let session = self.link.session;
        let refused = |error: FsError| refuse(error, reading);
        // A further writer leaves the others their range leases.
        let must_wait = |leases: &LeaseTable| {
            if open.write {
                leases.hides_rights(session, self.ino)
            } else {
                leases.is_hidden(session, self.ino)
            }
        };
        if must_wait(&self.link.namespace.tables().leases) {
            return Err(Unready::Hidden(self.ino));
        }

        let attr = match state::check_open(&*kv, cred, open) {
            Ok(Ok(attr)) => attr,
            Ok(Err(error)) => return refused(error),
            Err(error) => return refused(store_failed("opening a file", &error)),
        };
        let needs_round =
            open.write && !reading.is_confirmed() && super::reserves_quota(&self.link, self.ino);
        if needs_round || !reading.covers(&self.link, self.ino) {
            return Err(Unready::Unconfirmed);
        }

        let buffers = open.write && quotas::may_buffer(&self.link, self.ino);
        if buffers {
            quotas::admit_owner(&self.link, &attr);
        } else if open.write {
            quotas::cover_lease(&self.link, self.ino);
        }

        let is_hidden;
        let mut leases = {
            let mut tables = self.link.namespace.tables();
            if must_wait(&tables.leases) {
                return Err(Unready::Hidden(self.ino));
            }
            is_hidden = tables.leases.is_hidden(session, self.ino);

            self.granted.store(true, Ordering::Relaxed);
            let access = Access { read: open.read || open.exec, write: open.write };
            tables.opens.allow(session, self.ino, access);
            if open.write {
                tables.opens.set_writer(session, self.ino, cred.uid);
            }
            if attr.nlink == 0 {
                tables.opens.orphaned(self.ino);
            }

            let granted = tables.serves(session, self.link.generation)
                && ((buffers && tables.leases.grant(session, self.ino, Kind::Write, seen))
                    || tables.leases.grant(session, self.ino, Kind::Read, seen));
            tables.dispatch();
            if granted { vec![self.ino] } else { Vec::new() }
        };

        let mut layout = None;
        if open.read && !is_hidden && attr.kind() == v1::Kind::File && attr.size > 0 {
            match state::layout(&*kv, self.ino, 0, attr.size, OPEN_SLICES) {
                Ok(Ok(slices)) => {
                    self.link.namespace.fragmented.note_layout(&slices, || self.link.namespace.now());
                    layout = Some(slices);
                }
                // Only a prefetch: the client requests the layout when it reads.
                Ok(Err(_)) => {}
                Err(error) => {
                    store_failed("reading slices", &error);
                }
            }
        }

        let mut beside = Vec::new();
        if open.beside && open.read {
            let (layouts, granted) = self.prefetch_layouts(cred, seen);
            beside = layouts;
            leases.extend(granted);
        }

        let mut answer = answer(Body::Opened(v1::Opened { attr: Some(attr), layout, beside }));
        self.link.namespace.chunks.complete(self.link.holder(), &mut answer, Appends::None);
        Ok(Shown { answer, seen, leases })
    }

    /// Small-file readahead: returns the layouts of neighbouring files that the session holds leases on, and
    /// the leases granted here. Leases granted earlier are sent with their own responses.
    fn prefetch_layouts(&self, cred: &Cred, seen: Clock) -> (Vec<v1::Layout>, Vec<InodeNo>) {
        let link = &self.link;
        let session = self.link.session;
        let mut granted = Vec::new();
        let may_have = |ino| {
            let mut tables = link.namespace.tables();
            if !tables.serves(session, link.generation) || !link.accepts_lease(&tables, ino) {
                return false;
            }
            let grants = tables.leases.grant(session, ino, Kind::Read, seen);
            granted.extend(grants.then_some(ino));
            grants || tables.leases.held(session, ino).is_some()
        };

        let layouts = state::prefetched_layouts(&*link.namespace.kv(), cred, self.ino, may_have);
        link.namespace.tables().dispatch();
        let layouts = layouts.unwrap_or_else(|error| {
            store_failed("reading slices", &error);
            Vec::new()
        });
        (layouts, granted)
    }
}

impl Drop for Opening {
    fn drop(&mut self) {
        if !*self.granted.get_mut() {
            let mut tables = self.link.namespace.tables();
            if tables.serves(self.link.session, self.link.generation) {
                tables.opens.close(self.link.session, self.ino);
            }
        }
    }
}

/// Whether the client's clock is so far ahead that it blames daemons whose certificates are valid.
fn may_reject_certificates(link: &SessionLink) -> bool {
    let master = &link.namespace.leader.master;
    let offset_ms = link.namespace.tables().sessions.get(&link.session).and_then(|own| own.clock_offset_ms);
    master.authority.is_some()
        && crate::leader::clock_skew::outruns_certificates(offset_ms, master.settings.certificate_lifetime)
}

/// The client appends no more to one of its chunks.
fn seal_chunk(link: &SessionLink, seal: &v1::SealChunk) -> Answer {
    let namespace = &link.namespace;
    let id = ChunkId(seal.chunk);
    match state::chunk_state(&*namespace.kv(), id) {
        Ok(Some(chunk)) if chunk.session != link.session.get() => failed(FsError::new(
            ErrorCode::ErrorNotPermitted,
            format!("chunk {id} belongs to another session"),
        )),
        Ok(Some(chunk)) => {
            if seal.failed && !may_reject_certificates(link) {
                for node in seal.suspects.iter().filter(|node| chunk.nodes.contains(node)) {
                    namespace.chunks.nodes.suspect(NodeId(*node));
                }
            }
            if chunk.phase() != Phase::Sealed {
                namespace.chunks.tasks.seal(id, seal.failed);
            }
            empty()
        }
        Ok(None) => empty(),
        Err(error) => failed(store_failed("reading a chunk", &error)),
    }
}
