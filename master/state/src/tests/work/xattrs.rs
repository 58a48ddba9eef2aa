//! What operations read of an inode's other xattrs, and the limit on the list of their names.

use super::*;
use crate::tests::levels::started_at;
use crate::tests::permissions::acl_bytes;
use dfs_proto::FeatureLevel;
use dfs_proto::limits::XATTR_LIST_MAX;
use dfs_proto::posix::acl;
use dfs_proto::posix::attr::CAPABILITY;
use mutation::Op;
use proptest::prelude::*;
use std::collections::BTreeSet;

/// Counts the xattr rows that are read, and the bytes of their values.
struct XattrReads<'k> {
    kv: &'k MemKv,
    rows: AtomicUsize,
    bytes: AtomicUsize,
}

impl XattrReads<'_> {
    fn count(&self, key: &[u8], value: &[u8]) {
        if key[0] == keys::tag::XATTR {
            self.rows.fetch_add(1, Ordering::Relaxed);
            self.bytes.fetch_add(value.len(), Ordering::Relaxed);
        }
    }
}

impl Kv for XattrReads<'_> {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        self.kv.get(key).inspect(|value| value.iter().for_each(|value| self.count(key, value)))
    }
    fn scan(&self, from: &[u8], to: &[u8], each: &mut kv::Each<'_>) -> io::Result<()> {
        self.kv.scan(from, to, &mut |key, value| {
            self.count(key, value);
            each(key, value)
        })
    }
    fn scan_keys(&self, from: &[u8], to: &[u8], each: &mut kv::EachKey<'_>) -> io::Result<()> {
        self.kv.scan_keys(from, to, &mut |key| {
            self.count(key, &[]);
            each(key)
        })
    }
    fn last(&self, from: &[u8], to: &[u8], skip: &kv::Skip<'_>) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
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

/// A file in a cluster that stays at one level.
struct File {
    w: World,
    version: u32,
    ino: u64,
}

impl File {
    fn at(level: FeatureLevel) -> Self {
        let version = feature_level::batch_version(level);
        let mut w = started_at(level);
        let open = v1::System { op: Some(system::Op::OpenSession(v1::OpenSession::default())) };
        w.run_as_of(version, v1::Command { body: Some(command::Body::System(open)), ..Default::default() });
        w.session = cluster_row(&w.kv).unwrap().unwrap().next_session - 1;

        let mut file = Self { w, version, ino: 0 };
        file.ino = attr_of(file.run(Op::Create(new(ROOT, "file", Kind::File, 0o644))).unwrap()).ino;
        file
    }

    fn run(&self, op: Op) -> FsResult<answer::Body> {
        self.run_on(&self.w.kv, op)
    }

    fn run_on(&self, kv: &dyn Kv, op: Op) -> FsResult<answer::Body> {
        let batch = v1::Batch { version: self.version, commands: vec![self.w.command(&root(), op)] };
        let (writes, mut results) = apply(kv, &batch).unwrap();
        kv.apply(&writes).unwrap();
        body(results.remove(0))
    }

    fn set(&self, name: &[u8], value: Vec<u8>) -> Op {
        let name = name.to_vec().into();
        Op::SetXattr(v1::SetXattr { ino: self.ino, name, value: value.into(), ..Default::default() })
    }

    fn remove(&self, name: &[u8]) -> Op {
        Op::RemoveXattr(v1::RemoveXattr { ino: self.ino, name: name.to_vec().into() })
    }

    /// The xattr rows and the bytes of values that `work` reads.
    fn reads(&self, work: impl FnOnce(&dyn Kv)) -> (usize, usize) {
        let kv = XattrReads { kv: &self.w.kv, rows: AtomicUsize::new(0), bytes: AtomicUsize::new(0) };
        work(&kv);
        (kv.rows.into_inner(), kv.bytes.into_inner())
    }

    fn with_large_xattrs(level: FeatureLevel) -> Self {
        let file = Self::at(level);
        for number in 0..LARGE {
            file.run(file.set(&name(number, 10), vec![7; 20_000])).unwrap();
        }
        file
    }

    fn stored_bound(&self) -> u32 {
        kv::Tx::new(&self.w.kv).inode(InodeNo(self.ino)).unwrap().xattr_list_bound
    }
}

const LARGE: usize = 40;

fn name(number: usize, length: usize) -> Vec<u8> {
    format!("user.{number:_<0$}", length - "user.".len()).into_bytes()
}

fn snapshot() -> Op {
    let create = v1::CreateSnapshot { name: "snapshot".into(), ..Default::default() };
    let op = Some(v1::tree_change::Op::CreateSnapshot(create));
    Op::Tree(v1::TreeChange { ino: ROOT, op, ..Default::default() })
}

#[test]
fn a_change_reads_no_other_xattr() {
    let file = File::with_large_xattrs(FeatureLevel::NEWEST);
    count_usage(&file.w);
    file.run(snapshot()).unwrap();

    for op in [
        file.set(b"user.new", vec![1]),
        file.set(b"user.new", vec![2]),
        file.remove(b"user.new"),
        Op::SetAttr(v1::SetAttr { ino: file.ino, mode: Some(0o600), ..Default::default() }),
        Op::Link(v1::Link { ino: file.ino, new_parent: ROOT, new_name: "link".into() }),
        Op::Unlink(v1::Unlink { parent: ROOT, name: "link".into(), ..Default::default() }),
        Op::Unlink(v1::Unlink { parent: ROOT, name: "file".into(), ..Default::default() }),
    ] {
        let command = file.w.command(&root(), op.clone());
        assert!(Estimator::default().estimate(&file.w.kv, &command).unwrap() < ENTRY / 100, "{op:?}");

        let (rows, bytes) = file.reads(|kv| drop(file.run_on(kv, op.clone()).unwrap()));
        assert!(rows < 10 && bytes < 10, "{rows} rows and {bytes} bytes for {op:?}");
    }
    file.w.check();
}

#[test]
fn a_new_name_reads_no_value_and_stores_no_bound_below_level_8() {
    let file = File::with_large_xattrs(FeatureLevel::V7);

    let reads = file.reads(|kv| drop(file.run_on(kv, file.set(b"user.new", vec![1])).unwrap()));
    assert_eq!((reads, file.stored_bound()), ((2 * LARGE, 0), 0));
}

#[test]
fn a_listing_reads_no_value() {
    let file = File::with_large_xattrs(FeatureLevel::NEWEST);
    count_usage(&file.w);
    file.run(snapshot()).unwrap();
    file.run(file.remove(&name(3, 10))).unwrap();
    for name in [b"user.a", b"user.b"] {
        file.run(file.set(name, vec![1])).unwrap();
    }

    let listing = dfs_proto::tree::InodeClass::Listing(InodeNo::ROOT).number().get();
    let old_root = file.w.lookup(&root(), listing, "snapshot").unwrap();
    let old_file = file.w.lookup(&root(), old_root.ino, "file").unwrap();
    for (ino, count) in [(file.ino, LARGE + 1), (old_file.ino, LARGE)] {
        let list = v1::Query { op: Some(v1::query::Op::ListXattr(v1::ListXattr { ino })) };
        let (_, bytes) = file.reads(|kv| match query(kv, &root(), &list).unwrap().body {
            Some(answer::Body::Names(listed)) => assert_eq!(listed.names.len(), count),
            other => panic!("{other:?}"),
        });
        assert_eq!(bytes, 0);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_name_is_refused_exactly_if_the_list_is_full(
        steps in prop::collection::vec((0_u8..8, 0_usize..20, 10_usize..256), 1..60),
    ) {
        const FILLERS: usize = 253;

        let file = File::at(FeatureLevel::NEWEST);
        let mut names: BTreeSet<_> = (0..FILLERS).map(|number| name(number, 255)).collect();
        for name in &names {
            file.run(file.set(name, Vec::new())).unwrap();
        }
        prop_assert!(file.stored_bound() > 0);

        let any = u32::MAX;
        let list = acl_bytes(&[(1, 6, any), (2, 6, 7), (4, 4, any), (0x10, 6, any), (0x20, 0, any)]);
        for (kind, number, length) in steps {
            let new = match kind {
                0 => {
                    let old = names.iter().nth(number).unwrap().clone();
                    file.run(file.remove(&old)).unwrap();
                    names.remove(&old);
                    continue;
                }
                1 => {
                    file.run(file.set(acl::ACCESS, list.clone())).unwrap();
                    names.insert(acl::ACCESS.to_vec());
                    continue;
                }
                2 => {
                    file.run(Op::SetAttr(v1::SetAttr { ino: file.ino, uid: Some(1), ..Default::default() })).unwrap();
                    names.remove(CAPABILITY);
                    continue;
                }
                3 => CAPABILITY.to_vec(),
                _ => name(FILLERS + number, length),
            };

            let listed: usize = names.iter().map(|name| name.len() + 1).sum();
            let fits = names.contains(&new) || listed + new.len() < XATTR_LIST_MAX;
            let refusal = file.run(file.set(&new, Vec::new())).err().map(|error| error.code);
            prop_assert_eq!(refusal, if fits { None } else { Some(ErrorCode::ErrorNoSpace) });
            if fits {
                names.insert(new);
            }
        }
    }
}
