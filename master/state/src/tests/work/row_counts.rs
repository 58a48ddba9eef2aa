//! Pins the rows that common operations read and write, with the trash and the audit log on.
//!
//! Each operation also stores its result and deletes an earlier one. The operations of one log entry share
//! the rows of their parent, its usage counters, the chunk, the session, the cluster, the audit log and the
//! trash index.

use super::*;
use mutation::Op;
use std::fmt::Write;

/// Asynchronous operations in one log entry.
const BATCH: u64 = 50;
const BLOCK: u64 = 4096;

/// One log entry a line: the reads of the leader's estimate, plus every master's reads, and its writes.
const EXPECTED: &str = "\
50 mkdir: 1 + 256 reads, 257 writes
50 create: 1 + 207 reads, 256 writes
50 commit: 0 + 208 reads, 256 writes
50 rename: 51 + 307 reads, 354 writes
50 unlink: 51 + 233 reads, 432 writes
50 rmdir: 51 + 283 reads, 482 writes
50 reap: 0 + 101 reads, 101 writes
1 synced write: 2 + 12 reads, 10 writes
";

struct Meter {
    w: World,
    estimator: Estimator,
    table: String,
}

impl Meter {
    fn new() -> Self {
        let mut w = World::over(MemKv::new(), 1_000_000);
        for mut command in World::new().log.take() {
            if let Some(command::Body::System(v1::System { op: Some(system::Op::Init(init)) })) =
                &mut command.body
            {
                init.level = dfs_proto::FeatureLevel::NEWEST.get();
                init.trash_s = 86_400;
            }
            w.run(command);
        }
        w.session = w.open_session();
        Self { w, estimator: Estimator::default(), table: String::new() }
    }

    fn count(&mut self, name: &str, commands: Vec<v1::Command>) {
        let kv = Counting(&self.w.kv, AtomicUsize::new(0));
        self.estimator.begin_entry();
        for command in &commands {
            self.estimator.estimate(&kv, command).unwrap();
        }
        let estimate = kv.1.into_inner();

        let (results, reads, writes) = run_counted(&self.w, &v1::Batch { version: BATCH_VERSION, commands });
        assert!(!format!("{results:?}").contains("Failure"), "{name}: {results:?}");
        writeln!(self.table, "{name}: {estimate} + {reads} reads, {writes} writes").unwrap();
    }

    /// An operation with an inode is asynchronous. The client has the results of all earlier entries.
    fn mutations(&mut self, name: &str, ops: impl IntoIterator<Item = (Op, Option<u64>)>) {
        let lowest_unanswered = self.w.seq.get() + 1;
        let command = |(op, ino): (Op, Option<u64>)| v1::Command {
            lowest_unanswered,
            actor: Some(v1::Actor::default()),
            behind: ino.map(|ino| v1::Behind { ino, ..Default::default() }),
            ..self.w.command(&root(), op)
        };
        let commands = ops.into_iter().map(command).collect();
        self.count(name, commands);
    }
}

/// The commit of a chunk's block to the start of a file.
fn commit(ino: u64, chunk: &ChunkAccess, block: u64) -> v1::Commit {
    let slice = v1::CommitSlice {
        chunk: chunk.chunk,
        epoch: chunk.epoch,
        chunk_offset: block * BLOCK,
        length: BLOCK,
        record_end: (block + 1) * BLOCK,
        ..Default::default()
    };
    v1::Commit { ino, slices: vec![slice], ..Default::default() }
}

#[test]
fn common_operations_read_and_write_these_rows() {
    let mut meter = Meter::new();
    let parent = mkdir(&meter.w, ROOT, "work").unwrap();
    let image = meter.w.make(&root(), parent, "image", Kind::File, 0o644).unwrap().ino;
    let chunk = meter.w.alloc(1).remove(0);
    let first = meter.w.reserve(2).from;
    let dirs = first..first + BATCH;
    let files = dirs.end..dirs.end + BATCH;

    let create = |ino: u64, kind| (Op::Create(new(parent, &ino.to_string(), kind, 0o755)), Some(ino));
    let write = |ino| (Op::Commit(commit(ino, &chunk, ino - files.start)), None);
    let rename = |ino: u64| {
        let name = ino.to_string().into();
        let new_name = format!("r{ino}").into();
        (
            Op::Rename(v1::Rename { parent, name, new_parent: parent, new_name, ..Default::default() }),
            Some(ino),
        )
    };
    let remove = |ino: u64, directory| {
        let name = if directory { ino.to_string() } else { format!("r{ino}") }.into();
        (Op::Unlink(v1::Unlink { parent, name, directory, ..Default::default() }), Some(ino))
    };
    meter.mutations("50 mkdir", dirs.clone().map(|ino| create(ino, Kind::Dir)));
    meter.mutations("50 create", files.clone().map(|ino| create(ino, Kind::File)));
    meter.mutations("50 commit", files.clone().map(write));
    meter.mutations("50 rename", files.clone().map(rename));
    meter.mutations("50 unlink", files.clone().map(|ino| remove(ino, false)));
    meter.mutations("50 rmdir", dirs.map(|ino| remove(ino, true)));

    let reap = system::Op::Reap(v1::Reap { inos: files.collect(), rows: 0 });
    let body = Some(command::Body::System(v1::System { op: Some(reap) }));
    meter.count("50 reap", vec![v1::Command { body, ..Default::default() }]);

    // Each synced write confirms the one before it, so the third is the first that replaces a slice.
    let synced_write = |block| {
        let confirms = Some(v1::Confirmed::of(&commit(image, &chunk, block - 1).slices));
        Op::Commit(v1::Commit { prepare: true, confirms, ..commit(image, &chunk, block) })
    };
    for block in [BATCH, BATCH + 1] {
        meter.w.mutate(&root(), synced_write(block)).unwrap();
    }
    meter.mutations("1 synced write", [(synced_write(BATCH + 2), None)]);

    assert_eq!(meter.table, EXPECTED);
    meter.w.check();
}
