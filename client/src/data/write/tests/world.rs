//! A model of masters, daemons and programs around the core.

use crate::async_meta::ordered_queue::QueuePosition;
use crate::data::write::attrs::AttrSet;
use crate::data::write::core::Core;
use crate::data::write::{Action, CommitId, PoolPolicy, Settings, Waiter};
use dfs_proto::error::ErrorCode;
use dfs_proto::limits::{RECORD_MAX, ROOMY_BYTES};
use dfs_proto::v1::{self, AppendReply, ChunkAccess, Failure, Replica, Timestamp};
use dfs_proto::{FsError, FsResult, InodeNo, SessionId};
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

#[derive(Default)]
pub struct ModelChunk {
    /// The replicas, in chain order.
    pub replicas: Vec<(String, Vec<u8>)>,
    /// Where its records end.
    pub ends: BTreeSet<u64>,
    /// Up to where files use it.
    pub committed: u64,
    /// An append was lost.
    pub broken: bool,
    pub fenced: bool,
    pub sealed: bool,
}

impl ModelChunk {
    /// Bytes that every replica must have.
    pub fn held(&self, offset: u64, len: u64) -> &[u8] {
        let range = offset as usize..(offset + len) as usize;
        let first = &self.replicas[0].1[range.clone()];
        assert!(self.replicas.iter().all(|(_, data)| data[range.clone()] == *first), "replicas differ");
        first
    }
}

/// An append in flight to one replica, which forwards it, or to each replica.
pub struct Sent {
    pub request: v1::AppendRequest,
    pub to: Vec<String>,
}

impl std::ops::Deref for Sent {
    type Target = v1::AppendRequest;

    fn deref(&self) -> &v1::AppendRequest {
        &self.request
    }
}

/// The masters, the daemons and the programs.
pub struct World {
    pub core: Core,
    pub now: Duration,
    pub chunks: BTreeMap<u64, ModelChunk>,
    pub appends: Vec<Sent>,
    pub commits: Vec<(InodeNo, CommitId, v1::Commit)>,
    /// Prepared commits that are not yet decided, and the total number prepared.
    pub prepared: BTreeMap<InodeNo, v1::Commit>,
    pub prepares: usize,
    pub answers: usize,
    /// Whether commit responses may be lost.
    pub forgets: bool,
    pub session: SessionId,
    pub next_place: u64,
    pub allocs: Vec<(PoolPolicy, u32)>,
    pub seals: usize,
    /// What programs wrote and what is committed; the bytes are the numbers of the writes.
    pub written: HashMap<InodeNo, Vec<u8>>,
    pub committed: HashMap<InodeNo, Vec<u8>>,
    /// The data that must be committed when each flush returns.
    pub flushes: HashMap<Waiter, (InodeNo, Vec<u8>)>,
    pub lost: Vec<FsError>,
    /// Each file's mtime at the master, and its expected mtime once everything is committed. In seconds;
    /// positive if a write set it.
    pub times: HashMap<InodeNo, i64>,
    pub due_times: HashMap<InodeNo, i64>,
    pub next_time: i64,
    pub capacity: u64,
    pub refuse: bool,
    /// The errors with which the masters refuse and the daemons fail.
    pub refusal: ErrorCode,
    pub failure: ErrorCode,
    /// How many daemons there are.
    pub nodes: u64,
    /// The disk capacity of each daemon. None: unlimited.
    pub disk: Option<u64>,
    pub next_write: u8,
    /// The free space that the daemons report.
    pub free_space: u64,
    /// Files have no holes up to this offset.
    pub dense: Option<u64>,
}

fn settings(memory: u64) -> Settings {
    Settings {
        memory,
        append_progress: Duration::from_secs(2),
        operation_timeout: Duration::from_secs(60),
        write_behind: Duration::from_secs(1),
    }
}

impl World {
    pub fn new(capacity: u64, memory: u64) -> Self {
        let policy = PoolPolicy { replicas: 2, chunk_size: capacity, ..PoolPolicy::default() };
        Self {
            core: Core::new(settings(memory), policy),
            now: Duration::from_secs(100),
            chunks: BTreeMap::new(),
            appends: Vec::new(),
            commits: Vec::new(),
            prepared: BTreeMap::new(),
            prepares: 0,
            answers: 0,
            forgets: false,
            session: SessionId(1),
            next_place: 0,
            allocs: Vec::new(),
            seals: 0,
            written: HashMap::new(),
            committed: HashMap::new(),
            flushes: HashMap::new(),
            lost: Vec::new(),
            times: HashMap::new(),
            due_times: HashMap::new(),
            next_time: 0,
            capacity,
            refuse: false,
            refusal: ErrorCode::ErrorNoNodes,
            failure: ErrorCode::ErrorIo,
            nodes: 3,
            disk: None,
            next_write: 0,
            free_space: ROOMY_BYTES,
            dense: Some(0),
        }
    }

    /// A client that has measured fast disks.
    pub fn with_fast_disks() -> Self {
        let mut world = Self::new(64 << 20, 256 << 20);
        world.core.pools.entry(world.core.default_policy).or_default().last_budget = Some(64 << 20);
        world
    }

    pub fn act(&mut self) {
        for action in self.core.drain_actions() {
            match action {
                Action::Append { address, request, .. } => {
                    let chunk = self.chunks.get_mut(&request.chunk).unwrap();
                    chunk.ends.insert(request.offset + request.payload.len() as u64);
                    let forwarded = !request.forward.is_empty();
                    assert!(!forwarded || address == chunk.replicas[0].0);
                    match self.appends.last_mut() {
                        Some(last) if last.id == request.id => last.to.push(address),
                        _ => self.appends.push(Sent { request, to: vec![address] }),
                    }
                }
                Action::Commit { ino, id, commit, .. } => self.commits.push((ino, id, commit)),
                Action::Alloc { policy, count, .. } => self.allocs.push((policy, count)),
                Action::Seal { chunk, failed, .. } => {
                    let chunk = self.chunks.get_mut(&chunk.get()).unwrap();
                    assert!(!chunk.sealed, "sealed once");
                    chunk.sealed = true;
                    chunk.fenced |= failed;
                    self.seals += 1;
                    // Sealing may come before the next commit, or after it.
                    if failed && self.seals.is_multiple_of(2) {
                        self.decide();
                    }
                }
                Action::Wake { waiter, result, .. } => {
                    let (ino, wanted) = self.flushes.remove(&waiter).expect("woken once");
                    match result {
                        Ok(_) if matches!(waiter, Waiter::Sync(_)) => self.check_durable(ino, &wanted),
                        Ok(_) => self.check_flushed(ino, &wanted),
                        Err(error) => self.lost.push(error),
                    }
                }
                Action::Keep { chunk, offset, bytes } => {
                    assert_eq!(self.chunks[&chunk.get()].held(offset, bytes.len() as u64), &bytes[..]);
                }
            }
        }

        self.core.validate();
    }

    /// Checks that every committed byte is at least as new as it was at the flush.
    pub fn check_flushed(&self, ino: InodeNo, wanted: &[u8]) {
        let committed = &self.committed[&ino];
        assert!(committed.len() >= wanted.len());
        assert!(
            wanted.iter().zip(committed).all(|(wanted, have)| have >= wanted),
            "a flushed byte is missing"
        );
    }

    /// The same check if the client crashed now. Every replica must have the prepared commit's data.
    fn check_durable(&mut self, ino: InodeNo, wanted: &[u8]) {
        let before = self.committed.get(&ino).cloned();
        if let Some(commit) = self.prepared.get(&ino).cloned() {
            self.make(ino, &commit.slices);
        }
        self.check_flushed(ino, wanted);
        self.committed.extend(before.map(|before| (ino, before)));
    }

    /// Seals fenced chunks, and applies their prepared commits if a replica has the data.
    pub fn decide(&mut self) {
        for (ino, commit) in std::mem::take(&mut self.prepared) {
            let chunk = self.chunks.get_mut(&commit.slices[0].chunk).unwrap();
            if !chunk.fenced {
                self.prepared.insert(ino, commit);
                continue;
            }
            let end = commit.slices.iter().map(|slice| slice.record_end).max().unwrap();
            if chunk.replicas.iter().any(|(_, data)| data.len() as u64 >= end) {
                chunk.replicas.retain(|(_, data)| data.len() as u64 >= end);
                self.make(ino, &commit.slices);
                self.times.insert(ino, commit.mtime.unwrap().seconds);
            }
        }
    }

    /// Slices become part of a file.
    fn make(&mut self, ino: InodeNo, slices: &[v1::CommitSlice]) {
        let file = self.committed.entry(ino).or_default();
        for slice in slices {
            let from = slice.file_offset as usize;
            let to = (slice.file_offset + slice.length) as usize;
            let data = self.chunks[&slice.chunk].held(slice.chunk_offset, slice.length);
            let end = self.chunks[&slice.chunk].ends.range(slice.chunk_offset + slice.length..).next();
            assert_eq!(Some(&slice.record_end), end, "a replica is cut only between two records");

            file.resize(file.len().max(to), 0);
            let newer = file[from..to].iter().zip(data).all(|(old, new)| old <= new);
            assert!(newer, "an older write came back");
            file[from..to].copy_from_slice(data);

            let chunk = self.chunks.get_mut(&slice.chunk).unwrap();
            chunk.committed = chunk.committed.max(slice.record_end);
        }
    }

    /// How long a chunk may grow before the disks are full. Abandoned chunks are truncated to their committed
    /// length.
    pub fn left_for(&self, id: u64) -> u64 {
        let Some(disk) = self.disk else { return u64::MAX };
        let length = |chunk: &ModelChunk| {
            let held = chunk.replicas.iter().map(|(_, data)| data.len() as u64).max().unwrap_or(0);
            if chunk.fenced { chunk.committed } else { held }
        };
        let others = self.chunks.iter().filter(|(other, _)| **other != id);
        disk - others.map(|(_, chunk)| length(chunk)).sum::<u64>()
    }

    pub fn write(&mut self, ino: u64, offset: u64, len: usize) {
        let ino = InodeNo(ino);
        self.next_write += 1;
        let data = vec![self.next_write; len];
        let time = Timestamp { seconds: i64::from(self.next_write), nanos: 0 };
        match self.core.write(ino, offset, &data, time, self.now) {
            Some(Ok(())) => {
                self.due_times.insert(ino, time.seconds);
                let file = self.written.entry(ino).or_default();
                file.resize(file.len().max(offset as usize + len), 0);
                file[offset as usize..offset as usize + len].copy_from_slice(&data);
            }
            Some(Err(error)) => self.lost.push(error),
            None => assert!(self.core.used() > 0),
        }

        self.act();
        self.check_read(ino);
    }

    /// Checks that the committed data, overlaid with the dirty data, equals what was written.
    pub fn check_read(&self, ino: InodeNo) {
        let Some(written) = self.written.get(&ino) else { return };
        let mut shown = self.committed.get(&ino).cloned().unwrap_or_default();
        shown.resize(written.len(), 0);
        for (offset, bytes) in self.core.read(ino, 0, written.len()) {
            shown[offset as usize..offset as usize + bytes.len()].copy_from_slice(&bytes);
        }
        assert!(shown == *written, "a reader sees something else than was written");
    }

    pub fn flush(&mut self, ino: u64) {
        let asked = self.core.flush(InodeNo(ino), self.now);
        self.awaits(InodeNo(ino), asked, |world, ino, wanted| world.check_flushed(ino, wanted));
    }

    /// A program syncs a file.
    pub fn sync(&mut self, ino: u64) {
        let asked = self.core.sync(InodeNo(ino), Some(u64::MAX), self.now);
        self.awaits(InodeNo(ino), asked, Self::check_durable);
    }

    fn awaits(
        &mut self,
        ino: InodeNo,
        asked: FsResult<Option<Waiter>>,
        check: fn(&mut Self, InodeNo, &[u8]),
    ) {
        let wanted = self.written.get(&ino).cloned().unwrap_or_default();
        match asked {
            Ok(Some(waiter)) => {
                self.flushes.insert(waiter, (ino, wanted));
            }
            Ok(None) if wanted.is_empty() => {}
            Ok(None) => check(self, ino, &wanted),
            Err(error) => self.lost.push(error),
        }
        self.act();
    }

    /// Orders a name change after the writes so far.
    pub fn follow(&mut self, ino: u64) {
        let ino = InodeNo(ino);
        let wanted = self.written.get(&ino).cloned().unwrap_or_default();
        self.next_place += 1;
        let place = QueuePosition(self.next_place);
        match self.core.follow(ino, place, self.now) {
            Ok(Some(waiter)) => {
                self.flushes.insert(waiter, (ino, wanted));
            }
            Ok(None) if wanted.is_empty() => {}
            Ok(None) => self.check_flushed(ino, &wanted),
            Err(_) => assert!(self.core.dirty_inodes().contains(&ino), "the error is still unreported"),
        }
        self.act();
    }

    /// A program closes a file. True: it does not wait.
    pub fn leave(&mut self, ino: u64) -> bool {
        let left = match self.core.leave(InodeNo(ino), self.dense, self.now) {
            Ok(left) => left,
            Err(error) => {
                self.lost.push(error);
                false
            }
        };
        self.act();
        left
    }

    /// Stores everything without advancing the clock.
    pub fn store(&mut self) {
        self.tick(0);
        while !self.appends.is_empty() || !self.commits.is_empty() || !self.allocs.is_empty() {
            self.deliver_alloc();
            self.deliver_append(0);
            self.deliver_commit(0);
        }
    }

    /// A program sets a file's times. False: the change was not buffered and must go to the master.
    pub fn set_times(&mut self, ino: u64) -> bool {
        let ino = InodeNo(ino);
        let time = Timestamp { seconds: self.next_time - 1, nanos: 0 };
        let set = AttrSet { mtime: Some(time), ..AttrSet::default() };
        let retained = self.core.set_attrs(ino, &v1::Cred::default(), set, Timestamp::default(), self.now);
        if retained {
            self.next_time -= 1;
            self.due_times.insert(ino, time.seconds);
        }
        self.act();
        retained
    }

    pub fn deliver_append(&mut self, nth: usize) {
        if self.appends.is_empty() {
            return;
        }
        let id = self.appends[nth % self.appends.len()].chunk;
        let first = self.appends.iter().find(|sent| sent.chunk == id).unwrap();
        for address in first.to.clone() {
            self.deliver_to(id, &address);
        }
    }

    /// Delivers a replica's next append. Appends to one chunk keep their order.
    pub fn deliver_to(&mut self, id: u64, address: &str) {
        let goes = |sent: &Sent| sent.chunk == id && sent.to.iter().any(|to| to == address);
        // The chunk may have been abandoned.
        let Some(at) = self.appends.iter().position(goes) else { return };

        self.appends[at].to.retain(|to| to != address);
        let request = self.appends[at].request.clone();
        if self.appends[at].to.is_empty() {
            self.appends.remove(at);
        }

        let left = self.left_for(id);
        let chunk = self.chunks.get_mut(&id).unwrap();
        let mut reply = AppendReply { id: request.id, chunk: id, ..AppendReply::default() };
        let forwarded = !request.forward.is_empty();
        for (_, data) in chunk.replicas.iter_mut().filter(|replica| forwarded || replica.0 == address) {
            if chunk.fenced || request.offset != data.len() as u64 {
                assert!(chunk.fenced || chunk.broken, "one append overtook another");
                reply.failure = Some(FsError::new(ErrorCode::ErrorStaleEpoch, "fenced").into());
                break;
            }
            if (data.len() + request.payload.len()) as u64 > left {
                chunk.broken = true;
                reply.failure = Some(FsError::new(ErrorCode::ErrorNoSpace, "full").into());
                break;
            }

            data.extend_from_slice(&request.payload);
            assert!(data.len() as u64 <= self.capacity);
            reply.length = data.len() as u64;
            reply.synced = if request.sync { reply.length } else { 0 };
            reply.free_bytes = self.free_space.min(left - reply.length);
        }

        self.core.append_replied(address, reply, self.now);
        self.act();
    }

    pub fn deliver_commit(&mut self, nth: usize) {
        if self.commits.is_empty() {
            return;
        }

        let (ino, id, commit) = self.commits.remove(nth % self.commits.len());
        let stale = commit.slices.iter().any(|slice| self.chunks[&slice.chunk].fenced);
        let harmless = commit.prepare || (commit.only_decides() && self.flushes.is_empty());
        let result = if stale {
            Err(ErrorCode::ErrorStaleEpoch.into())
        } else {
            let named = |before: &v1::Commit| commit.confirms == Some(v1::Confirmed::of(&before.slices));
            if let Some(before) = self.prepared.remove(&ino).filter(named) {
                self.make(ino, &before.slices);
                self.times.insert(ino, before.mtime.unwrap().seconds);
            }
            if commit.prepare {
                self.prepares += 1;
                self.prepared.insert(ino, commit);
            } else {
                let set = commit.set.and_then(|set| set.mtime);
                if let Some(time) = set.or(commit.mtime.filter(|_| !commit.slices.is_empty())) {
                    self.times.insert(ino, time.seconds);
                }
                self.make(ino, &commit.slices);
            }

            let file = self.committed.entry(ino).or_default();
            // Some responses time out, but only harmless ones: for other commits the waiters would get an
            // error.
            self.answers += 1;

            if self.forgets && self.answers.is_multiple_of(5) && harmless {
                Err(ErrorCode::ErrorTimedOut.into())
            } else {
                Ok(Some(v1::Attr { ino: ino.get(), size: file.len() as u64, ..v1::Attr::default() }))
            }
        };
        self.core.committed((ino, id), self.session, result, self.now);
        self.act();
        self.check_read(ino);
    }

    pub fn deliver_alloc(&mut self) {
        let Some((policy, count)) = self.allocs.pop() else { return };
        let result = if self.refuse {
            Err(self.refusal.into())
        } else if self.left_for(0) < self.capacity.min(RECORD_MAX as u64) {
            Err(ErrorCode::ErrorNoSpace.into())
        } else {
            Ok((0..count.min(8)).map(|_| self.new_chunk()).collect())
        };
        self.core.allocated(policy, result, self.now);
        self.act();
    }

    pub fn new_chunk(&mut self) -> ChunkAccess {
        let chunk = self.chunks.len() as u64 + 1;
        let replica = |node: u64| Replica { node, address: format!("node{node}:1"), ..Replica::default() };
        let first = chunk * (self.nodes - 2);
        let replicas = vec![replica(first % self.nodes + 1), replica((first + 1) % self.nodes + 1)];
        let empty = replicas.iter().map(|replica| (replica.address.clone(), Vec::new())).collect();
        self.chunks.insert(chunk, ModelChunk { replicas: empty, ..ModelChunk::default() });
        ChunkAccess { chunk, epoch: 1, replicas, capacity: self.capacity, ..ChunkAccess::default() }
    }

    /// The chunk answers the next append with a failure.
    pub fn fail_append(&mut self, nth: usize) {
        if self.appends.is_empty() {
            return;
        }

        let at = nth % self.appends.len();
        let Sent { request, to } = self.appends.remove(at);
        self.chunks.get_mut(&request.chunk).unwrap().broken = true;

        let failure: Failure = FsError::new(self.failure, "disk").into();
        let reply = AppendReply {
            id: request.id,
            chunk: request.chunk,
            failure: Some(failure),
            failed_node: 2,
            ..AppendReply::default()
        };
        self.core.append_replied(&to[0], reply, self.now);
        self.act();
    }

    pub fn link_down(&mut self, nth: usize) {
        let address = format!("node{}:1", nth % 3 + 1);
        for sent in &mut self.appends {
            if sent.to.contains(&address) {
                self.chunks.get_mut(&sent.request.chunk).unwrap().broken = true;
            }
            sent.to.retain(|to| *to != address);
        }
        self.appends.retain(|sent| !sent.to.is_empty());
        self.core.link_down(&address, &ErrorCode::ErrorUnavailable.into(), self.now);
        self.act();
    }

    /// Ends the waits that began at `since` and have timed out. Returns their errors.
    pub fn time_out(&mut self, since: Duration) -> Vec<FsError> {
        let mut errors = Vec::new();
        self.flushes.retain(|waiter, (ino, _)| {
            self.core
                .time_out((*ino, *waiter), since, false, self.now)
                .map(|error| errors.push(error))
                .is_none()
        });
        errors
    }

    pub fn tick(&mut self, millis: u64) {
        self.now += Duration::from_millis(millis);
        self.core.tick(self.now);
        self.act();
        for _ in 0..std::mem::take(&mut self.seals) {
            self.core.sealed(self.now);
        }
        self.act();
    }

    /// From here on everything works.
    pub fn settle(&mut self) {
        self.refuse = false;
        for _ in 0..20_000 {
            if self.core.is_idle() && self.appends.is_empty() && self.commits.is_empty() {
                break;
            }
            if self.appends.is_empty() && self.commits.is_empty() && self.allocs.is_empty() {
                self.tick(50);
            }
            self.deliver_alloc();
            self.deliver_append(0);
            self.deliver_commit(0);
        }

        assert_eq!(self.core.used(), 0, "everything leaves memory");
        assert!(self.flushes.is_empty(), "every flush returns");
    }
}
