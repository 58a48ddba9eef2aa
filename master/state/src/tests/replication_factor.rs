//! Tests that chunks follow the replication factors of their files, case by case and in races with the
//! planner.

use super::*;
use crate::kv::{Each, Skip};
use crate::replication_plan::{PendingChange, PlanOutcome, ReplicationPlanner, Todo};
use futures::executor::block_on;
use parking_lot::Mutex;
use proptest::prelude::*;
use std::collections::VecDeque;
use std::sync::Arc;

/// The outcome of planning for some files.
pub struct Seen {
    pub outcome: PlanOutcome,
    pub seals: Vec<ChunkId>,
}

impl World {
    /// The first step of the planner.
    pub fn plan(&self, files: &[PendingChange]) -> Todo {
        block_on(ReplicationPlanner::of(files).next(&self.kv)).unwrap().unwrap_or_default()
    }

    /// Checks files as the leader does, and sets the factors of their chunks.
    pub fn update_files(&self, files: &[PendingChange]) -> Seen {
        let mut planner = ReplicationPlanner::of(files);
        let mut seals = Vec::new();
        while let Some(todo) = block_on(planner.next(&self.kv)).unwrap() {
            seals.extend(todo.seals);
            self.set_factors(todo.wishes).unwrap();
        }
        Seen { outcome: planner.end(), seals }
    }

    pub fn mark_complete(&self, files: impl IntoIterator<Item = PendingChange>) {
        let file = |(ino, version): PendingChange| v1::ReviewedFile { ino: ino.get(), version };
        let files = files.into_iter().map(file).collect();
        self.system(system::Op::Reviewed(v1::Reviewed { files })).unwrap();
    }

    /// Sets the factors of chunks; returns those left unchanged.
    fn set_factors(&self, wishes: Vec<v1::Wish>) -> FsResult<Vec<u64>> {
        match self.system(system::Op::SetWishes(v1::SetWishes { wishes }))? {
            system_answer::Body::Chunks(left) => Ok(left.chunks),
            other => panic!("{other:?}"),
        }
    }

    fn pending_changes(&self) -> Vec<PendingChange> {
        pending_replication_changes(&self.kv, InodeNo(0), 99).unwrap()
    }

    /// Checks all pending changes once, as the leader does, and completes those that it can.
    fn complete_changes(&self) -> Vec<ChunkId> {
        let first = self.update_files(&self.pending_changes());
        let second = self.update_files(&first.outcome.updated);
        self.mark_complete(first.outcome.done.iter().chain(&second.outcome.done).copied());
        self.check();
        first.seals
    }

    fn set(&self, ino: u64, replicas: u32) -> Attr {
        self.set_attr(&root(), v1::SetAttr { ino, replicas: Some(replicas), ..Default::default() }).unwrap()
    }

    fn file_of(&self, name: &str) -> u64 {
        self.make(&root(), ROOT, name, Kind::File, 0o644).unwrap().ino
    }

    fn write(&self, ino: u64, at: u64, chunk: u64, (offset, length): (u64, u64)) {
        let slice = v1::CommitSlice {
            file_offset: at,
            chunk,
            chunk_offset: offset,
            length,
            epoch: 1,
            record_end: offset + length,
            envelope: None,
        };
        self.commit(ino, vec![slice]).unwrap();
    }

    fn copy(&self, from: u64, to: u64, length: u64) {
        let op = v1::CopyRange { from, to, length, ..Default::default() };
        self.mutate(&root(), mutation::Op::CopyRange(op)).unwrap();
    }

    fn state(&self, chunk: u64) -> v1::ChunkState {
        chunk_state(&self.kv, ChunkId(chunk)).unwrap().unwrap()
    }

    fn wanted(&self, chunk: u64) -> u32 {
        self.state(chunk).wanted_replicas
    }
}

/// A world with two files in one chunk: a has [0, 100) of it, b [100, 200).
fn shared() -> (World, u64, u64, u64) {
    let w = World::new();
    let a = w.file_of("a");
    let b = w.file_of("b");
    let chunk = w.alloc(1)[0].chunk;
    w.write(a, 0, chunk, (0, 100));
    w.write(b, 0, chunk, (100, 100));
    assert_eq!((w.wanted(chunk), w.pending_changes()), (3, vec![]));
    (w, a, b, chunk)
}

#[test]
fn a_higher_factor_is_recorded_applied_and_completed() {
    let (w, a, _, chunk) = shared();
    let version = w.set(a, 5).version;
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![(InodeNo(a), version)], 3));
    w.check();
    // The planner needs no seal: the chunk jobs seal a chunk that needs more replicas.
    assert_eq!(w.complete_changes(), vec![]);
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 5));
    // New data gets the new factor at once.
    let next = w.alloc(1)[0].chunk;
    w.write(a, 100, next, (0, 10));
    assert_eq!((w.pending_changes(), w.wanted(next)), (vec![], 5));
    w.check();
}

#[test]
fn a_lower_factor_waits_for_the_seal_and_for_all_users_of_the_chunk() {
    let (w, a, b, chunk) = shared();
    w.set(a, 1);
    w.set(b, 2);
    assert_eq!(
        (w.complete_changes(), w.wanted(chunk), w.pending_changes().len()),
        (vec![ChunkId(chunk)], 3, 2)
    );

    let joined = w.state(chunk).joined;
    let wish = v1::Wish { chunk, replicas: 2, joined };
    assert_eq!(w.set_factors(vec![wish]).unwrap(), [chunk], "it is open");
    w.seal(chunk);
    assert_eq!(
        w.set_factors(vec![v1::Wish { joined: joined - 1, ..wish }]).unwrap(),
        [chunk],
        "others have joined"
    );
    assert_eq!((w.complete_changes(), w.wanted(chunk), w.pending_changes()), (vec![], 2, vec![]));

    w.set(b, 0);
    w.complete_changes();
    assert_eq!((w.wanted(chunk), w.pending_changes()), (3, vec![]));
    w.set(a, 1);
    w.complete_changes();
    assert_eq!((w.wanted(chunk), w.pending_changes()), (3, vec![]), "the other one wants that many");
}

#[test]
fn a_file_with_a_higher_factor_raises_the_chunks_that_it_begins_to_use() {
    let (w, a, _, chunk) = shared();
    let more = w.file_of("more");
    let less = w.file_of("less");
    w.set(more, 4);
    w.set(less, 1);
    assert_eq!(w.pending_changes(), vec![], "there is nothing to look at");

    w.copy(a, less, 50);
    assert_eq!(w.wanted(chunk), 3);
    w.copy(a, more, 50);
    assert_eq!(w.wanted(chunk), 4);

    w.write(more, 50, chunk, (200, 10));
    w.check();
    // The file with the highest factor is removed. The surplus is found when a remaining file's factor is
    // next set.
    w.unlink(&root(), ROOT, "more", false).unwrap();
    w.reap_all();
    w.seal(chunk);
    assert_eq!(w.wanted(chunk), 4);

    w.set(a, 3);
    w.complete_changes();
    assert_eq!((w.wanted(chunk), w.pending_changes()), (3, vec![]));
}

#[test]
fn a_deleted_file_has_no_pending_change() {
    let (w, a, _, chunk) = shared();
    w.set(a, 5);
    w.unlink(&root(), ROOT, "a", false).unwrap();
    assert_eq!(w.pending_changes().len(), 1, "somebody may have it open");
    w.reap_all();
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 3));
    w.mark_complete([(InodeNo(a), 1)]);
    w.check();
}

#[test]
fn a_factor_that_changes_meanwhile_stays_pending() {
    let (w, a, _, chunk) = shared();
    w.set(a, 5);
    let noted = w.pending_changes();
    let first = w.update_files(&noted);
    assert_eq!((first.outcome.updated.clone(), w.wanted(chunk)), (noted.clone(), 5));

    w.set(a, 6);
    w.mark_complete(noted);
    assert_eq!(w.pending_changes().len(), 1, "it was set again");
    w.complete_changes();
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 6));

    // The xattr also sets the factor.
    w.seal(chunk);
    w.set_xattr(&root(), a, "user.dfs.replication", b"2").unwrap();
    w.complete_changes();
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 3));
}

#[test]
fn a_factor_is_not_lowered_after_a_new_user_joins_the_chunk() {
    let (w, a, b, chunk) = shared();
    w.seal(chunk);
    let plan = |ino| {
        w.set(ino, 1);
        w.plan(&w.pending_changes()).wishes
    };

    w.set(b, 1);
    let wishes = plan(a);
    assert_eq!(wishes.len(), 1);

    let late = w.file_of("late");
    w.copy(a, late, 10);
    assert_eq!((w.set_factors(wishes).unwrap(), w.wanted(chunk)), (vec![chunk], 3));
    w.check();

    // A slice that is cut in two is another user.
    w.set(late, 1);
    let wishes = plan(a);
    w.punch(a, 40, 10);
    assert_eq!((w.set_factors(wishes).unwrap(), w.wanted(chunk)), (vec![chunk], 3));

    w.complete_changes();
    assert_eq!((w.wanted(chunk), w.pending_changes()), (1, vec![]));
}

#[test]
fn what_is_compacted_is_to_have_what_its_sources_are() {
    let (w, a, b, chunk) = shared();
    w.set(a, 2);
    w.set(b, 2);
    w.seal(chunk);
    w.complete_changes();
    assert_eq!(w.wanted(chunk), 2);

    let reserved = w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
    let system_answer::Body::Chunks(list) = reserved else { panic!("{reserved:?}") };
    let to = list.chunks[0];
    let relocate = |extent, new| {
        let moves = vec![v1::Move { chunk, extent, length: 100, to_offset: extent, part: None }];
        w.system(system::Op::Relocate(v1::Relocate { to, new, moves })).unwrap();
        w.check();
    };

    // The rewrite began when the factor was three.
    relocate(
        0,
        Some(v1::NewChunk {
            length: 200,
            nodes: vec![1, 2],
            replicas: 3,
            data_key: 0,
            ..v1::NewChunk::default()
        }),
    );

    assert_eq!(w.wanted(to), 2);
    let joined = w.state(to).joined;
    w.set(b, 5);
    w.complete_changes();
    relocate(100, None);
    assert_eq!((w.wanted(to), w.state(to).joined > joined), (5, true));
}

#[test]
fn invalid_factor_changes_are_refused() {
    let (w, _, _, chunk) = shared();
    for replicas in [0, 10] {
        assert_eq!(
            code(w.set_factors(vec![v1::Wish { chunk, replicas, joined: 0 }])),
            ErrorCode::ErrorInvalid
        );
    }
    let many = vec![v1::Wish { chunk, replicas: 1, joined: 0 }; REAP_ROWS_MAX + 1];
    assert_eq!(code(w.set_factors(many)), ErrorCode::ErrorInvalid);
    assert_eq!(w.set_factors(vec![v1::Wish { chunk: 99, replicas: 1, joined: 0 }]), Ok(vec![]));
    assert_eq!(w.wanted(chunk), 3);
}

/// Replaying a log of an older version gives its original result.
#[test]
fn entries_of_the_first_version_do_what_they_did() {
    let (w, a, _, chunk) = shared();
    w.set(a, 5);
    let old = MemKv::new();
    for command in w.log.borrow().iter() {
        let batch = v1::Batch { version: 1, commands: vec![command.clone()] };
        let (writes, _) = apply(&old, &batch).unwrap();
        old.apply(&writes).unwrap();
    }

    assert_eq!(pending_replication_changes(&old, InodeNo(0), 9).unwrap(), vec![]);
    let state = chunk_state(&old, ChunkId(chunk)).unwrap().unwrap();
    assert_eq!((state.wanted_replicas, state.joined), (3, 0));
    assert_eq!(check_invariants(&old), Vec::<String>::new(), "nothing was promised then");

    // From now on the invariant is maintained.
    let mut now = World::over(old, 2_000_000);
    now.session = now.open_session();
    now.set(a, 4);
    now.complete_changes();
    assert_eq!((now.wanted(chunk), now.pending_changes()), (4, vec![]));
}

#[test]
fn corrupt_replication_factors_are_found_and_repaired() {
    let (w, a, b, chunk) = shared();
    w.set(a, 5);
    let edit = |wanted| {
        let state = v1::ChunkState { wanted_replicas: wanted, ..w.state(chunk) };
        let row = (keys::chunk(ChunkId(chunk)), Some(prost::Message::encode_to_vec(&state)));
        w.kv.apply(&write_set([row])).unwrap();
    };

    let repair_all = |mended| {
        let mut check = Check::default();
        let (from, to) = keys::everything();
        w.kv.scan(&from, &to, &mut |key, value| {
            check.row(key, value);
            std::ops::ControlFlow::Continue(())
        })
        .unwrap();

        let findings = check.findings();
        assert!(!findings.problems.is_empty() && findings.mended == mended);
        let op = v1::Mend { mended, faults: findings.faults };
        w.system(system::Op::Mend(op)).unwrap();
        w.check();
    };

    // Only the file without a pending change is a fault.
    edit(2);
    repair_all(0);
    assert_eq!(w.pending_changes().len(), 2);

    w.complete_changes();
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 5));
    edit(0);
    repair_all(1);
    w.complete_changes();
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 5));

    w.kv.apply(&write_set([(keys::replication_change(InodeNo(ROOT)), Some(vec![0; 8]))])).unwrap();
    repair_all(2);
    assert_eq!(w.pending_changes(), vec![]);

    // Listing intact files as faults changes nothing.
    let op = v1::Mend {
        mended: 3,
        faults: [a, b, ROOT, 99].map(|ino| v1::Fault { what: Some(v1::fault::What::Wish(ino)) }).to_vec(),
    };
    let answer = w.system(system::Op::Mend(op)).unwrap();
    assert_eq!(answer, system_answer::Body::Mended(v1::Mended { lines: vec![] }));

    // A recreated file has the default factor.
    w.set(a, 1);
    w.set(b, 1);
    w.seal(chunk);
    w.complete_changes();
    assert_eq!(w.wanted(chunk), 1);

    w.kv.apply(&write_set([(keys::inode(InodeNo(a)), None)])).unwrap();
    repair_all(4);
    w.complete_changes();
    assert_eq!((w.pending_changes(), w.wanted(chunk)), (vec![], 3));
}

/// A store that changes while the leader reads it: each queued command is applied after a given number of
/// reads.
struct Racing {
    kv: Arc<MemKv>,
    /// Each command, with the number of reads that precede it.
    coming: Mutex<VecDeque<(usize, v1::Command)>>,
}

impl Racing {
    fn race(&self) {
        let mut coming = self.coming.lock();
        if let Some((reads, _)) = coming.front_mut()
            && *reads > 0
        {
            *reads -= 1;
        } else if let Some((_, command)) = coming.pop_front() {
            self.run(command);
        }
    }

    fn run(&self, command: v1::Command) {
        let batch = v1::Batch { version: BATCH_VERSION, commands: vec![command] };
        let (writes, _) = apply(&*self.kv, &batch).unwrap();
        self.kv.apply(&writes).unwrap();
        assert_eq!(check_invariants(&*self.kv), Vec::<String>::new());
    }

    fn system(&self, op: system::Op) {
        let body = Some(command::Body::System(v1::System { op: Some(op) }));
        self.run(v1::Command { body, ..Default::default() });
    }

    fn update_files(&self, files: &[PendingChange]) -> PlanOutcome {
        let mut planner = ReplicationPlanner::of(files);
        while let Some(todo) = block_on(planner.next(self)).unwrap() {
            self.system(system::Op::SetWishes(v1::SetWishes { wishes: todo.wishes }));
        }
        planner.end()
    }

    fn complete_changes(&self) {
        let first = self.update_files(&pending_replication_changes(self, InodeNo(0), 99).unwrap());
        let second = self.update_files(&first.updated);
        let done = first.done.into_iter().chain(second.done);
        let files = done.map(|(ino, version)| v1::ReviewedFile { ino: ino.get(), version }).collect();
        self.system(system::Op::Reviewed(v1::Reviewed { files }));
    }
}

impl Kv for Racing {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.race();
        self.kv.get(key)
    }

    fn scan(&self, from: &[u8], to: &[u8], each: &mut Each<'_>) -> io::Result<()> {
        self.race();
        self.kv.scan(from, to, each)
    }

    fn last(&self, from: &[u8], to: &[u8], skip: &Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
        self.race();
        self.kv.last(from, to, skip)
    }

    fn apply(&self, writes: &WriteSet) -> io::Result<()> {
        self.kv.apply(writes)
    }

    fn flush(&self) -> io::Result<()> {
        Ok(())
    }

    fn freeze(&self, look: &mut dyn FnMut(&dyn Kv)) {
        look(self);
    }
}

#[derive(Debug, Clone)]
enum Race {
    Set(usize, u32),
    Copy(usize, usize, u64, u64, u64),
    Punch(usize, u64, u64),
    Truncate(usize, u64),
    Move(usize),
}

fn race() -> impl Strategy<Value = Race> {
    let file = || 0_usize..4;
    let at = || 0_u64..40;
    prop_oneof![
        4 => (file(), 1_u32..6).prop_map(|(file, replicas)| Race::Set(file, replicas)),
        4 => (file(), file(), at(), at(), 1_u64..20).prop_map(|(f, t, a, b, l)| Race::Copy(f, t, a, b, l)),
        3 => (file(), at(), 1_u64..10).prop_map(|(file, at, length)| Race::Punch(file, at, length)),
        1 => (file(), at()).prop_map(|(file, size)| Race::Truncate(file, size)),
        2 => (0_usize..4).prop_map(Race::Move),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    /// Any set, copy, cut or compaction may run between two reads of the leader. After every command, no
    /// chunk's factor is below that of a file without a pending change. Once no change is pending, each
    /// chunk's factor is the highest among its files.
    #[test]
    fn the_planner_may_race_with_any_mutation(
        before in prop::collection::vec(race(), 0..12),
        during in prop::collection::vec((0_usize..12, race()), 0..16),
    ) {
        let w = World::new();
        let inos: Vec<u64> = ["a", "b", "c", "d"].map(|name| w.file_of(name)).to_vec();
        let chunks: Vec<u64> = w.alloc(2).iter().map(|chunk| chunk.chunk).collect();
        for (place, ino) in (0..).zip(&inos) {
            for piece in 0..3 {
                w.write(
                    *ino,
                    piece * 10,
                    chunks[(place as usize + piece as usize) % 2],
                    ((place * 3 + piece) * 10, 10),
                );
            }
        }
        for chunk in &chunks {
            w.seal(*chunk);
        }
        let reserved = w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
        let system_answer::Body::Chunks(list) = reserved else { panic!("{reserved:?}") };
        let to = list.chunks[0];
        let new = v1::NewChunk {
            length: 400,
            nodes: vec![1, 2],
            replicas: 1,
            data_key: 0,
            ..v1::NewChunk::default()
        };
        w.system(system::Op::Relocate(v1::Relocate { to, new: Some(new), moves: vec![] })).unwrap();
        let command = |race: &Race| {
            let op = match *race {
                Race::Set(file, replicas) => mutation::Op::SetAttr(v1::SetAttr {
                    ino: inos[file],
                    replicas: Some(replicas),
                    ..Default::default()
                }),
                Race::Copy(from, to, from_offset, to_offset, length) => {
                    mutation::Op::CopyRange(v1::CopyRange {
                        from: inos[from],
                        to: inos[to],
                        from_offset,
                        to_offset,
                        length,
                        ..Default::default()
                    })
                }
                Race::Punch(file, offset, length) => mutation::Op::Fallocate(v1::Fallocate {
                    ino: inos[file],
                    offset,
                    length,
                    punch_hole: true,
                    keep_size: true,
                    ..Default::default()
                }),
                Race::Truncate(file, size) => mutation::Op::SetAttr(v1::SetAttr {
                    ino: inos[file],
                    size: Some(size),
                    ..Default::default()
                }),
                Race::Move(file) => {
                    // The first piece of each file, wherever it is: each is an extent of ten bytes.
                    let chunk = chunks[file % 2];
                    let extent = file as u64 * 30;
                    let moves = vec![v1::Move { chunk, extent, length: 10, to_offset: extent, part: None }];
                    let op = system::Op::Relocate(v1::Relocate { to, new: None, moves });
                    let body = Some(command::Body::System(v1::System { op: Some(op) }));
                    return v1::Command { now: Some(w.now()), body, ..Default::default() };
                }
            };
            w.command(&root(), op)
        };
        for race in &before {
            w.run(command(race));
            w.check();
        }
        let coming = during.iter().map(|(reads, race)| (*reads, command(race))).collect();
        let racing = Racing { kv: Arc::new(w.kv), coming: Mutex::new(coming) };
        while !racing.coming.lock().is_empty() {
            racing.complete_changes();
        }
        for (seq, (ino, replicas)) in (1_000_000..).zip(inos.iter().zip([1, 2, 4, 1])) {
            let op = v1::SetAttr { ino: *ino, replicas: Some(replicas), ..Default::default() };
            let body = Some(command::Body::Mutation(v1::Mutation { op: Some(mutation::Op::SetAttr(op)) }));
            racing.run(v1::Command {
                session: w.session,
                seq,
                lowest_unanswered: seq,
                cred: Some(root()),
                body,
                ..Default::default()
            });
        }
        racing.complete_changes();
        prop_assert_eq!(pending_replication_changes(&*racing.kv, InodeNo(0), 99).unwrap(), vec![]);
        for chunk in super::chunks(&*racing.kv, ChunkId(0), 99).unwrap().iter().filter(|chunk| chunk.live > 0)
        {
            let users = inos.iter().zip([1, 2, 4, 1]).filter(|(ino, _)| {
                let slices =
                    super::slices(&*racing.kv, InodeNo(**ino), dfs_proto::ByteOffset(0), 999).unwrap();
                slices.iter().any(|(_, slice)| slice.chunk == chunk.chunk)
            });
            prop_assert_eq!(Some(chunk.wanted_replicas), users.map(|(_, factor)| factor).max());
        }
    }
}
