//! Tests of the slice map against plain arrays, under writes, compaction, defragmentation and replication
//! changes.

use super::*;
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone)]
enum Step {
    Write(usize, u64, u64),
    /// Prepares a commit whose data is in flight; the flag says whether the data will arrive.
    Prepare(usize, u64, u64, bool),
    WriteTwo(usize, u64, u64, u64, u64),
    Again(usize, u64),
    Truncate(usize, u64),
    Punch(usize, u64, u64),
    Zero(usize, u64, u64, bool),
    Allocate(usize, u64, u64, bool),
    Copy(usize, u64, usize, u64, u64),
    NewChunk,
    Seal,
    Replace(usize),
    /// Starts to compact a sealed chunk; `Move` moves this many of the extents that it had then.
    Compact(usize),
    Move(usize),
    /// The leader changes, and the work in progress is abandoned.
    Forget,
    /// Copies the slices in a range of a file; `Defragment` switches the file to the copy.
    Rewrite(usize, u64, u64),
    Defragment,
    /// Sets a file's replication factor; 0: the default.
    Set(usize, u32),
    /// The leader plans new replication factors for chunks; `SetFactors` applies them.
    PlanFactors,
    SetFactors,
    /// The leader checks every pending replication change, and completes some.
    CompleteChanges,
}

fn step() -> impl Strategy<Value = Step> {
    let file = || 0_usize..3;
    let at = || 0_u64..120;
    let len = || 1_u64..60;
    prop_oneof![
        6 => (file(), at(), len()).prop_map(|(f, a, l)| Step::Write(f, a, l)),
        4 => (file(), at(), len(), any::<bool>()).prop_map(|(f, a, l, s)| Step::Prepare(f, a, l, s)),
        2 => (file(), at(), len(), at(), len()).prop_map(|(f, a, l, b, m)| Step::WriteTwo(f, a, l, b, m)),
        1 => (file(), at()).prop_map(|(f, a)| Step::Again(f, a)),
        2 => (file(), at()).prop_map(|(f, a)| Step::Truncate(f, a)),
        2 => (file(), at(), len()).prop_map(|(f, a, l)| Step::Punch(f, a, l)),
        1 => (file(), at(), len(), any::<bool>()).prop_map(|(f, a, l, k)| Step::Zero(f, a, l, k)),
        3 => (file(), at(), len(), any::<bool>()).prop_map(|(f, a, l, k)| Step::Allocate(f, a, l, k)),
        4 => (file(), at(), file(), at(), len()).prop_map(|(f, a, t, b, l)| Step::Copy(f, a, t, b, l)),
        1 => Just(Step::NewChunk),
        2 => Just(Step::Seal),
        2 => (0_usize..8).prop_map(Step::Compact),
        4 => (1_usize..6).prop_map(Step::Move),
        1 => Just(Step::Forget),
        3 => (file(), at(), len()).prop_map(|(f, a, l)| Step::Rewrite(f, a, l)),
        3 => Just(Step::Defragment),
        1 => file().prop_map(Step::Replace),
        3 => (file(), 0_u32..6).prop_map(|(f, r)| Step::Set(f, r)),
        2 => Just(Step::PlanFactors),
        2 => Just(Step::SetFactors),
        2 => Just(Step::CompleteChanges),
    ]
}

fn write_model(model: &mut Vec<u64>, at: u64, values: impl IntoIterator<Item = u64>) {
    for (index, value) in values.into_iter().enumerate() {
        let at = usize::try_from(at).unwrap() + index;
        if model.len() <= at {
            model.resize(at + 1, 0);
        }
        model[at] = value;
    }
}

/// A world of three files and their models.
struct Files {
    w: World,
    writer: Writer,
    inos: Vec<u64>,
    models: Vec<Vec<u64>>,
    /// The offsets of each file that fallocate has covered.
    preallocated: [BTreeSet<u64>; 3],
    /// Whether a hole was copied.
    copied: bool,
    last: Option<v1::CommitSlice>,
    /// Each file's prepared commit, and whether its data arrived.
    prepared: [Option<(v1::CommitSlice, bool)>; 3],
    names: u64,
    /// The original location of each moved byte, by its current location.
    moved: BTreeMap<u64, u64>,
    compaction: Option<Compaction>,
    /// The defragmentation command that is about to be applied.
    defragment: Option<v1::Defragment>,
    /// Each file's replication factor.
    factors: Vec<u32>,
    /// The chunk replication factors that the leader has planned but not yet applied.
    pending: Vec<v1::Wish>,
}

/// A compaction in progress, as the leader tracks it.
struct Compaction {
    to: u64,
    length: u64,
    moves: Vec<v1::Move>,
    exists: bool,
}

impl Files {
    fn new() -> Self {
        let w = World::new();
        let inos = ["a", "b", "c"].map(|name| w.file(name)).to_vec();
        Self {
            writer: w.writer(),
            w,
            inos,
            models: vec![vec![]; 3],
            preallocated: Default::default(),
            copied: false,
            last: None,
            prepared: [None; 3],
            names: 0,
            moved: BTreeMap::new(),
            compaction: None,
            defragment: None,
            factors: vec![3; 3],
            pending: Vec::new(),
        }
    }

    fn set(&mut self, file: usize, replicas: u32) {
        let op = v1::SetAttr { ino: self.inos[file], replicas: Some(replicas), ..Default::default() };
        self.w.set_attr(&root(), op).unwrap();
        self.factors[file] = if replicas == 0 { 3 } else { replicas };
    }

    /// Seals chunks, which may be the one that is being filled.
    fn seal(&mut self, chunks: &[ChunkId]) {
        for chunk in chunks {
            let committed = chunk_state(&self.w.kv, *chunk).unwrap().unwrap().committed;
            self.w.seal(chunk.get());
            for file in 0..3 {
                let sealed = self.prepared[file].take_if(|(slice, _)| slice.chunk == chunk.get());
                if let Some((slice, _)) = sealed.filter(|(slice, _)| slice.record_end <= committed) {
                    self.made(file, &slice);
                }
            }
            if chunk.get() == self.writer.chunk.chunk {
                self.writer = self.w.writer();
            }
        }
    }

    /// Processes the pending replication changes as the leader does.
    fn complete_changes(&mut self) {
        self.pending.clear();
        let noted = pending_replication_changes(&self.w.kv, InodeNo(0), 99).unwrap();
        let first = self.w.update_files(&noted);
        let seals: Vec<ChunkId> = first.seals.clone();
        let second = self.w.update_files(&first.outcome.updated);
        self.w.mark_complete(first.outcome.done.iter().chain(&second.outcome.done).copied());
        self.seal(&seals);
    }

    /// The chunks that a file has bytes in.
    fn chunks_of(&self, file: usize) -> BTreeSet<u64> {
        let bytes = self.w.bytes(self.inos[file]);
        bytes.into_iter().filter(|place| *place != 0).map(|place| (place - 1) / CHUNK).collect()
    }

    /// Compares each chunk's replication factor with those of the files that use it.
    fn check_replication_factors(&self, exactly: bool) {
        let noted: BTreeSet<u64> = pending_replication_changes(&self.w.kv, InodeNo(0), 99)
            .unwrap()
            .into_iter()
            .map(|(ino, _)| ino.get())
            .collect();

        let mut most: BTreeMap<u64, u32> = BTreeMap::new();
        for file in 0..3 {
            for chunk in self.chunks_of(file) {
                let wanted = chunk_state(&self.w.kv, ChunkId(chunk)).unwrap().unwrap().wanted_replicas;
                assert!(wanted >= self.factors[file] || noted.contains(&self.inos[file]));
                let most = most.entry(chunk).or_default();
                *most = self.factors[file].max(*most);
            }
        }

        for (chunk, most) in most.iter().filter(|_| exactly) {
            let state = chunk_state(&self.w.kv, ChunkId(*chunk)).unwrap().unwrap();
            assert_eq!(state.wanted_replicas, *most, "{state:?}");
        }
    }

    /// Applies a committed slice to the model.
    fn made(&mut self, file: usize, slice: &v1::CommitSlice) {
        let values = (0..slice.length).map(|at| place(slice.chunk, slice.chunk_offset + at));
        write_model(&mut self.models[file], slice.file_offset, values);
    }

    fn commit(&mut self, file: usize, slices: Vec<v1::CommitSlice>) {
        self.commit_or_prepare(file, slices, None);
    }

    /// `prepare`: whether the data will arrive.
    fn commit_or_prepare(&mut self, file: usize, slices: Vec<v1::CommitSlice>, prepare: Option<bool>) {
        let before = self.prepared[file].take();
        let confirmed = before.filter(|(_, stored)| *stored);
        if let Some((slice, _)) = confirmed {
            self.made(file, &slice);
        }
        match prepare {
            Some(stored) => self.prepared[file] = Some((slices[0], stored)),
            None => {
                for slice in &slices {
                    self.made(file, slice);
                    self.last = Some(*slice);
                }
            }
        }

        let name =
            |slice: v1::CommitSlice| v1::Confirmed { chunk: slice.chunk, record_end: slice.record_end };
        let prepare = prepare.is_some();
        let confirms = confirmed.map(|(slice, _)| name(slice));
        let version = self.w.attr(self.inos[file]).unwrap().version;
        let commit = v1::Commit { ino: self.inos[file], slices, prepare, confirms, ..v1::Commit::default() };
        let attr = attr_of(self.w.mutate(&root(), mutation::Op::Commit(commit)).unwrap());
        assert_eq!(attr.version, version + u64::from(!prepare || confirms.is_some()));
    }

    /// Resolves the prepared commits, as a client does before any other operation on its files.
    fn settle(&mut self) {
        for file in 0..3 {
            if self.prepared[file].is_some() {
                self.commit(file, Vec::new());
            }
        }
    }

    fn fallocate(
        &mut self,
        file: usize,
        offset: u64,
        length: u64,
        keep_size: bool,
        punch_hole: bool,
        zero_range: bool,
    ) {
        let op = v1::Fallocate { ino: self.inos[file], offset, length, keep_size, punch_hole, zero_range };
        self.w.mutate(&root(), mutation::Op::Fallocate(op)).unwrap();
        let model = &mut self.models[file];
        let end = usize::try_from(offset + length).unwrap();
        if !keep_size && model.len() < end {
            model.resize(end, 0);
        }

        if punch_hole || zero_range {
            let from = usize::try_from(offset).unwrap().min(model.len());
            let to = end.min(model.len());
            model[from..to].fill(0);
        }

        let range = offset..offset + length;
        if punch_hole {
            self.preallocated[file].retain(|at| !range.contains(at));
        } else {
            self.preallocated[file].extend(range);
        }
    }

    fn copy(&mut self, from: usize, from_offset: u64, to: usize, to_offset: u64, length: u64) {
        let op = v1::CopyRange {
            from: self.inos[from],
            from_offset,
            to: self.inos[to],
            to_offset,
            length,
            kill_priv: false,
        };

        let size = self.models[from].len() as u64;
        let expected = length.min(size.saturating_sub(from_offset));
        let overlaps = from == to && from_offset < to_offset + expected && to_offset < from_offset + expected;
        match self.w.mutate(&root(), mutation::Op::CopyRange(op)) {
            Err(error) => assert!(overlaps && error.code == ErrorCode::ErrorInvalid, "{error}"),
            Ok(answer::Body::Copied(copied)) => {
                assert!(!overlaps);
                assert_eq!(copied.length, expected);
                let start = usize::try_from(from_offset).unwrap();
                let values: Vec<u64> = self.models[from]
                    .iter()
                    .skip(start)
                    .take(usize::try_from(expected).unwrap())
                    .copied()
                    .collect();
                self.copied |= values.contains(&0);
                write_model(&mut self.models[to], to_offset, values);
            }
            Ok(other) => panic!("{other:?}"),
        }
    }

    fn compact(&mut self, which: usize) {
        let all = chunks(&self.w.kv, ChunkId(0), 1000).unwrap();
        let used =
            |chunk: &&v1::ChunkState| chunk.phase() == v1::chunk_state::Phase::Sealed && chunk.live > 0;
        let Some(chunk) = all.iter().filter(used).nth(which) else { return };

        self.forget();
        let rows = extents(&self.w.kv, ChunkId(chunk.chunk), dfs_proto::ByteOffset(0), 1000).unwrap();
        let mut moves = Vec::new();
        let mut length = 0;
        for (at, row) in rows {
            moves.push(v1::Move {
                chunk: chunk.chunk,
                extent: at.get(),
                length: row.length,
                to_offset: length,
                part: None,
            });
            length += row.length;
        }

        assert_eq!(length, chunk.live);
        let reserved = self.w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
        let system_answer::Body::Chunks(list) = reserved else { panic!("{reserved:?}") };
        self.compaction = Some(Compaction { to: list.chunks[0], length, moves, exists: false });
    }

    fn relocate(&mut self, count: usize) {
        let Some(mut plan) = self.compaction.take() else { return };
        let moves: Vec<v1::Move> = plan.moves.drain(..count.min(plan.moves.len())).collect();
        for extent in &moves {
            for at in 0..extent.length {
                let old = place(extent.chunk, extent.extent + at);
                let origin = self.moved.get(&old).copied().unwrap_or(old);
                self.moved.insert(place(plan.to, extent.to_offset + at), origin);
            }
        }

        let replicas = 3;
        let new = (!plan.exists).then(|| v1::NewChunk {
            length: plan.length,
            nodes: vec![1, 2, 3],
            replicas,
            data_key: 0,
            ..v1::NewChunk::default()
        });

        let before: Vec<_> = self.inos.iter().map(|ino| self.w.attr(*ino).unwrap()).collect();
        self.w.system(system::Op::Relocate(v1::Relocate { to: plan.to, new, moves })).unwrap();
        let after: Vec<_> = self.inos.iter().map(|ino| self.w.attr(*ino).unwrap()).collect();
        assert_eq!(before, after, "not even the version");

        plan.exists = true;
        self.compaction = (!plan.moves.is_empty()).then_some(plan);
    }

    fn rewrite(&mut self, file: usize, from: u64, length: u64) {
        let ino = self.inos[file];
        let end = from + length;
        let all = slices(&self.w.kv, InodeNo(ino), dfs_proto::ByteOffset(from), 1000).unwrap();
        let mut at = None;
        let mut run = v1::Run { ino, ..Default::default() };

        for (place, slice) in all {
            let place = place.get();
            if place + slice.length > end || at.is_some_and(|at| at != place) {
                break;
            }
            if at.is_none() {
                run.file_offset = place;
            }
            at = Some(place + slice.length);
            run.slices.push(slice);
        }

        let reserved = self.w.system(system::Op::ReserveChunk(v1::ReserveChunk::default())).unwrap();
        let system_answer::Body::Chunks(list) = reserved else { panic!("{reserved:?}") };
        let length = at.map_or(0, |at| at - run.file_offset);
        let new = Some(v1::NewChunk {
            length,
            nodes: vec![1, 2, 3],
            replicas: 3,
            data_key: 0,
            ..v1::NewChunk::default()
        });
        self.defragment = (length > 0).then(|| v1::Defragment { to: list.chunks[0], new, runs: vec![run] });
    }

    fn defragment(&mut self) {
        let Some(op) = self.defragment.take() else { return };
        let run = &op.runs[0];
        let mut to_offset = 0;
        let mut copied = Vec::new();
        for slice in &run.slices {
            copied.push((dfs_proto::ByteOffset(run.file_offset + to_offset), *slice));
            for at in 0..slice.length {
                let old = place(slice.chunk, slice.chunk_offset + at);
                let origin = self.moved.get(&old).copied().unwrap_or(old);
                self.moved.insert(place(op.to, to_offset + at), origin);
            }
            to_offset += slice.length;
        }

        let now = |w: &World| {
            let from = dfs_proto::ByteOffset(run.file_offset);
            slices(&w.kv, InodeNo(run.ino), from, run.slices.len()).unwrap()
        };
        let attr = |w: &World| w.attr(run.ino).ok();
        let unchanged = now(&self.w) == copied;
        let before = attr(&self.w);

        self.w.system(system::Op::Defragment(op.clone())).unwrap();
        assert_eq!(before, attr(&self.w), "not even the version");
        let after = now(&self.w);
        let moved = after.first().is_some_and(|(_, slice)| (slice.chunk, slice.length) == (op.to, to_offset));
        assert_eq!(moved, unchanged, "{after:?}");
    }

    fn forget(&mut self) {
        let Some(plan) = self.compaction.take() else { return };
        let release = v1::ReleaseChunks { chunks: vec![plan.to] };
        let released = self.w.system(system::Op::ReleaseChunks(release)).unwrap();
        let expected = if plan.exists { vec![] } else { vec![plan.to] };
        assert_eq!(released, system_answer::Body::Chunks(v1::ChunkList { chunks: expected }));

        if !plan.exists {
            let new = Some(v1::NewChunk {
                length: plan.length,
                nodes: vec![1],
                replicas: 1,
                data_key: 0,
                ..v1::NewChunk::default()
            });
            let late = v1::Relocate { to: plan.to, new, moves: plan.moves };
            assert_eq!(code(self.w.system(system::Op::Relocate(late))), ErrorCode::ErrorNoChunk);
        }
    }

    fn run(&mut self, step: &Step) {
        let leaves_files = matches!(
            step,
            Step::Write(..)
                | Step::WriteTwo(..)
                | Step::Prepare(..)
                | Step::Again(..)
                | Step::NewChunk
                | Step::Seal
        );

        if !leaves_files {
            self.settle();
        }
        match *step {
            Step::Write(file, at, len) => {
                let slice = self.writer.slice(at, len);
                self.commit(file, vec![slice]);
            }
            Step::Prepare(file, at, len, stored) => {
                let slice = self.writer.slice(at, len);
                self.commit_or_prepare(file, vec![slice], Some(stored));
            }
            Step::WriteTwo(file, at, len, at2, len2) => {
                let slices = vec![self.writer.slice(at, len), self.writer.slice(at2, len2)];
                self.commit(file, slices);
            }
            Step::Again(file, file_offset) => {
                let same = self.last.filter(|last| last.chunk == self.writer.chunk.chunk);
                if let Some(slice) = same {
                    self.commit(file, vec![v1::CommitSlice { file_offset, ..slice }]);
                }
            }
            Step::Truncate(file, size) => {
                let op = v1::SetAttr { ino: self.inos[file], size: Some(size), ..Default::default() };
                self.w.set_attr(&root(), op).unwrap();
                if size <= self.models[file].len() as u64 {
                    self.preallocated[file].retain(|at| *at < size);
                }
                self.models[file].resize(usize::try_from(size).unwrap(), 0);
            }
            Step::Punch(file, at, len) => self.fallocate(file, at, len, true, true, false),
            Step::Zero(file, at, len, keep) => self.fallocate(file, at, len, keep, false, true),
            Step::Allocate(file, at, len, keep) => self.fallocate(file, at, len, keep, false, false),
            Step::Copy(from, from_offset, to, to_offset, len) => {
                self.copy(from, from_offset, to, to_offset, len);
            }
            Step::NewChunk => self.writer = self.w.writer(),
            Step::Seal => self.seal(&[ChunkId(self.writer.chunk.chunk)]),
            Step::Set(file, replicas) => self.set(file, replicas),
            Step::PlanFactors => {
                let noted = pending_replication_changes(&self.w.kv, InodeNo(0), 99).unwrap();
                self.pending = self.w.plan(&noted).wishes;
            }
            Step::SetFactors => {
                let wishes = std::mem::take(&mut self.pending);
                self.w.system(system::Op::SetWishes(v1::SetWishes { wishes })).unwrap();
            }
            Step::CompleteChanges => self.complete_changes(),
            Step::Compact(which) => self.compact(which),
            Step::Move(count) => self.relocate(count),
            Step::Forget => self.forget(),
            Step::Rewrite(file, from, length) => self.rewrite(file, from, length),
            Step::Defragment => self.defragment(),
            Step::Replace(file) => {
                let name = ["a", "b", "c"][file];
                self.names += 1;
                let fresh = self.w.file(&format!("new{}", self.names));
                self.w.rename(&root(), (ROOT, &format!("new{}", self.names)), (ROOT, name), "").unwrap();
                self.w.reap_all();
                self.inos[file] = fresh;
                self.models[file].clear();
                self.preallocated[file].clear();
                self.factors[file] = 3;
            }
        }
    }

    fn check(&self) {
        self.w.check();
        self.check_replication_factors(false);
        for ((ino, model), preallocated) in self.inos.iter().zip(&self.models).zip(&self.preallocated) {
            let origin = |at: u64| self.moved.get(&at).copied().unwrap_or(at);
            let bytes: Vec<u64> = self.w.bytes(*ino).into_iter().map(origin).collect();
            assert_eq!(&bytes, model);

            let mapped = model.iter().filter(|byte| **byte != 0).count() as u64;
            let inode = kv::Tx::new(&self.w.kv).inode(InodeNo(*ino)).unwrap();
            let is_hole = |at: &&u64| model.get(usize::try_from(**at).unwrap()).is_none_or(|byte| *byte == 0);
            let holes = preallocated.iter().filter(is_hole).count() as u64;

            // Only a copy of a hole over written bytes releases them without a punch or a truncation.
            let unwritten = inode.preallocation.unwritten();
            assert!(unwritten == holes || (self.copied && unwritten < holes), "{unwritten} of {holes}");
            assert_eq!(inode.attr.blocks, (mapped + unwritten).div_ceil(512));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 192, ..ProptestConfig::default() })]

    #[test]
    fn files_read_as_plain_arrays_whatever_is_done_to_them(steps in prop::collection::vec(step(), 1..60)) {
        let mut files = Files::new();
        for step in &steps {
            files.run(step);
            files.check();
        }
        files.settle();
        files.forget();
        for file in 0..3 {
            files.set(file, [1, 4, 2][file]);
        }
        // One round seals, and another sets the factors.
        for _ in 0..3 {
            files.complete_changes();
            files.check();
        }
        prop_assert_eq!(pending_replication_changes(&files.w.kv, InodeNo(0), 99).unwrap(), vec![]);
        files.check_replication_factors(true);
        for name in ["a", "b", "c"] {
            files.w.unlink(&root(), ROOT, name, false).unwrap();
        }
        files.w.reap_all();
        files.w.check();
        let cluster = cluster_row(&files.w.kv).unwrap().unwrap();
        prop_assert_eq!((cluster.live_bytes, cluster.files), (0, 1));
        prop_assert_eq!(files.w.seal(files.writer.chunk.chunk).live, 0);
        // All chunks can be dropped now, except those that were abandoned unsealed.
        let idle: Vec<u64> =
            idle_chunks(&files.w.kv, ChunkId(0), 1000).unwrap().iter().map(|(id, _)| id.get()).collect();
        let dropped =
            files.w.system(system::Op::DropChunks(v1::DropChunks { chunks: idle.clone() })).unwrap();
        prop_assert_eq!(dropped, system_answer::Body::Chunks(v1::ChunkList { chunks: idle }));
        files.w.check();
        let left = chunks(&files.w.kv, ChunkId(0), 1000).unwrap();
        prop_assert_eq!(left.len(), unsealed_chunks(&files.w.kv).unwrap().len());
    }
}

#[test]
fn what_is_compacted_moves_with_all_its_users_and_the_old_chunk_becomes_idle() {
    let mut files = Files::new();
    files.run(&Step::Write(0, 0, 50));
    files.run(&Step::Write(1, 0, 50));
    files.run(&Step::Copy(0, 0, 2, 10, 50));
    files.run(&Step::Punch(0, 10, 10));

    let old = files.writer.chunk.chunk;
    files.run(&Step::Seal);
    files.run(&Step::Compact(0));

    let to = files.compaction.as_ref().unwrap().to;
    assert!(is_reserved(&files.w.kv, ChunkId(to)).unwrap());
    // After the copy, one extent loses a user and the other loses all.
    files.run(&Step::Replace(1));
    files.run(&Step::Truncate(0, 30));
    files.run(&Step::Move(5));
    files.check();

    let state = |chunk| chunk_state(&files.w.kv, ChunkId(chunk)).unwrap().unwrap();
    assert_eq!((state(old).live, state(to).live, state(to).committed), (0, 50, 100));
    assert_eq!((state(to).nodes, state(to).wanted_replicas), (vec![1, 2, 3], 3));
    assert_eq!(reserved(&files.w.kv).unwrap(), vec![]);
    assert_eq!(idle_chunks(&files.w.kv, ChunkId(0), 9).unwrap().len(), 1);

    // An extent moves only from a sealed chunk, only to a range where it fits, and only once.
    let relocate = |to, moved: v1::Move| {
        code(files.w.system(system::Op::Relocate(v1::Relocate { to, new: None, moves: vec![moved] })))
    };
    let own = v1::Move { chunk: to, extent: 0, length: 50, to_offset: 50, part: None };
    assert_eq!(relocate(to, own), ErrorCode::ErrorConflict);
    assert_eq!(relocate(old, v1::Move { length: 49, to_offset: 0, ..own }), ErrorCode::ErrorConflict);
    assert_eq!(relocate(old, v1::Move { to_offset: 51, ..own }), ErrorCode::ErrorConflict);
    assert_eq!(relocate(files.writer.chunk.chunk, own), ErrorCode::ErrorConflict);
    assert_eq!(relocate(99, own), ErrorCode::ErrorNoChunk);
}
