//! The engine against a model, and under crashes, full disks, damage and mass deletion.

use super::cursor::Direction;
use super::*;
use crate::state::{MemKv, write_set};
use crate::storage::disk_reserve::{SpaceLevel, is_full};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::ops::{ControlFlow, Range};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

type Rows = Vec<(Vec<u8>, Vec<u8>)>;

const SMALL: Limits =
    Limits { buffer_bytes: 256 << 10, table_bytes: 4 << 10, scrub_interval: Duration::from_millis(50) };
const RESERVE: u64 = 4 << 20;

fn open_with(dir: &Path, disk_reserve: DiskReserve, limits: Limits) -> io::Result<FjallKv> {
    let store = FjallKv::with_limits(dir, 1 << 20, Arc::new(disk_reserve), limits);
    match newest_generation(dir)? {
        Some(number) => store.open(number)?,
        None => store.replace(&mut std::iter::empty())?,
    }
    Ok(store)
}

fn open(dir: &Path) -> io::Result<FjallKv> {
    open_with(dir, DiskReserve::unlimited(), Limits::default())
}

/// A store, and the free bytes that its disk reports.
fn open_on_small_disk(dir: &Path) -> (FjallKv, Arc<AtomicU64>) {
    let free = Arc::new(AtomicU64::new(1 << 30));
    let reported = Arc::clone(&free);
    let disk_reserve =
        DiskReserve::over(dir, RESERVE, Box::new(move || Ok(reported.load(Ordering::Relaxed))));
    (open_with(dir, disk_reserve, Limits::default()).unwrap(), free)
}

fn hash(number: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(number)
}

/// In the order of the numbers, with 4,096 keys for each tag. Some are too long to be stored inline.
fn key(number: u64) -> Vec<u8> {
    let padding = vec![0; if number.is_multiple_of(7) { 40 } else { 0 }];
    [&[(number >> 12) as u8][..], &number.to_be_bytes(), &padding].concat()
}

fn put(numbers: Range<u64>, version: u64) -> WriteSet {
    write_set(numbers.map(|number| (key(number), Some(hash(number ^ version).to_string().into_bytes()))))
}

fn delete(numbers: Range<u64>) -> WriteSet {
    write_set(numbers.map(|number| (key(number), None)))
}

fn commit(store: &FjallKv, writes: &WriteSet) {
    store.apply(writes).unwrap();
    store.flush().unwrap();
}

fn scan(kv: &dyn Kv, from: &[u8], to: &[u8], limit: usize) -> io::Result<Rows> {
    let mut rows = Vec::new();
    kv.scan(from, to, &mut |key, value| {
        rows.push((key.to_vec(), value.to_vec()));
        if rows.len() < limit { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    })?;
    Ok(rows)
}

fn all(kv: &dyn Kv) -> io::Result<Rows> {
    scan(kv, &[], &[u8::MAX], usize::MAX)
}

fn table_files(store: &FjallKv) -> Vec<PathBuf> {
    let entries = fs::read_dir(store.current().unwrap().dir.join("tables")).unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[track_caller]
fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn reads_and_old_views_agree_with_a_model_across_flushes_compactions_and_restarts() {
    const KEYS: u64 = 14_000;
    let dir = tempfile::tempdir().unwrap();
    let model = MemKv::new();
    let mut numbers = (0..).map(hash);
    let mut below = |limit: u64| numbers.next().unwrap() % limit;

    for _restart in 0..4 {
        let store = open_with(dir.path(), DiskReserve::unlimited(), SMALL).unwrap();
        let mut views = Vec::new();
        for step in 0..200 {
            let first = below(KEYS);
            let mut writes = match below(3) {
                0 => delete(first..first + below(600)),
                _ => put(first..first + below(400), below(u64::MAX)),
            };
            let single = below(KEYS);
            writes.extend(put(single..single + 1, step));
            store.apply(&writes).unwrap();
            model.apply(&writes).unwrap();
            if step % 50 == 0 {
                views.push((store.view().unwrap(), all(&model).unwrap()));
            }

            for first in [first, below(KEYS), below(KEYS)] {
                let from = key(first);
                let to = key(first + below(2000));
                let kept = key(first + below(2000));
                let skip = |key: &[u8]| key > kept.as_slice();
                assert_eq!(store.get(&from).unwrap(), model.get(&from).unwrap());
                assert_eq!(scan(&store, &from, &to, 100).unwrap(), scan(&model, &from, &to, 100).unwrap());
                assert_eq!(store.last(&from, &to, &skip).unwrap(), model.last(&from, &to, &skip).unwrap());
            }
        }

        for (view, rows) in views {
            assert!(all(&view).unwrap() == rows);
        }
        assert!(all(&store).unwrap() == all(&model).unwrap());
        store.close().unwrap();
    }
}

#[test]
fn a_concurrent_reader_sees_whole_batches() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), DiskReserve::unlimited(), SMALL).unwrap();
    store.apply(&put(0..1500, 0)).unwrap();
    thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for step in 1..20 {
                let first = step % 3 * 1500;
                let mut writes = delete(0..4500);
                writes.extend(put(first..first + 1500, step));
                store.apply(&writes).unwrap();
            }
        });
        while !writer.is_finished() {
            assert_eq!(all(&store).unwrap().len(), 1500);
            thread::sleep(Duration::from_millis(1));
        }
    });
}

#[test]
fn a_crash_leaves_what_was_flushed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    commit(&store, &put(0..100, 1));
    let flushed = all(&store).unwrap();
    store.apply(&put(50..150, 2)).unwrap();
    drop(store);

    let draft = dir.path().join("state-fjall-2.tmp");
    fs::create_dir(&draft).unwrap();
    for unfinished in ["tables/2", "v9"] {
        fs::write(dir.path().join("state-fjall-1").join(unfinished), "torn").unwrap();
    }
    let store = open(dir.path()).unwrap();
    assert_eq!(all(&store).unwrap(), flushed);
    assert!(!draft.exists());
    commit(&store, &put(0..1, 3));
}

#[test]
fn a_replacement_is_complete_or_leaves_the_old_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    store.apply(&put(0..10, 1)).unwrap();
    let row = || Ok((key(20), vec![1]));
    store.replace(&mut [row(), Err(io::Error::other("cut"))].into_iter()).unwrap_err();
    assert_eq!(all(&store).unwrap().len(), 10);

    store.replace(&mut [row()].into_iter()).unwrap();
    assert_eq!(store.current().unwrap().layers().tables.uncompacted, 0);
    drop(store);
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);

    let store = open(dir.path()).unwrap();
    assert_eq!(all(&store).unwrap(), [(key(20), vec![1])]);
    commit(&store, &delete(20..21));
    assert_eq!(all(&store).unwrap(), []);
}

#[test]
fn a_flush_waits_for_space_and_then_goes_on_by_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (store, free) = open_on_small_disk(dir.path());
    store.apply(&put(0..100, 1)).unwrap();
    free.store(RESERVE / 8, Ordering::Relaxed);
    assert!(is_full(&store.flush().unwrap_err()));
    assert!(store.shared.disk_reserve.is_store_waiting());
    store.apply(&delete(0..10)).unwrap();
    assert_eq!(all(&store).unwrap().len(), 90);

    free.store(1 << 30, Ordering::Relaxed);
    wait_until(|| store.shared.disk_reserve.look() == SpaceLevel::Plenty);
    drop(store);
    assert_eq!(all(&open(dir.path()).unwrap()).unwrap().len(), 90);
}

#[test]
fn a_write_does_not_wait_for_free_space() {
    let dir = tempfile::tempdir().unwrap();
    let disk_reserve = DiskReserve::over(dir.path(), RESERVE, Box::new(|| Ok(RESERVE / 8)));
    let store = Arc::new(open_with(dir.path(), disk_reserve, SMALL).unwrap());

    let writer = thread::spawn({
        let store = Arc::clone(&store);
        move || (0..40).for_each(|step| store.apply(&put(step * 500..step * 500 + 500, 1)).unwrap())
    });
    wait_until(|| writer.is_finished());
    assert!(store.needs_backpressure());
    assert_eq!(all(&*store).unwrap().len(), 20_000);
}

#[test]
fn without_space_to_compact_flushes_stop_and_no_file_is_left_behind() {
    let dir = tempfile::tempdir().unwrap();
    let (store, free) = open_on_small_disk(dir.path());
    free.store(RESERVE / 2, Ordering::Relaxed);
    let refusal =
        (0..40).find_map(|version| store.apply(&put(0..10, version)).and_then(|()| store.flush()).err());
    assert!(is_full(&refusal.unwrap()));

    free.store(1 << 30, Ordering::Relaxed);
    wait_until(|| !store.shared.disk_reserve.is_store_waiting() && table_files(&store).len() == 2);
    assert_eq!(all(&store).unwrap().len(), 10);
}

#[test]
fn a_queue_is_scanned_from_either_end_without_crossing_its_former_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    commit(&store, &put(0..4000, 1));
    let crossed = |direction| {
        store.view().unwrap().walk(&[0], &[1], direction, &mut |_, _| ControlFlow::Break(())).unwrap()
    };

    for step in 0..19 {
        store.apply(&delete(step * 100..step * 100 + 100)).unwrap();
        store.apply(&delete(3900 - step * 100..4000 - step * 100)).unwrap();
        if step % 10 == 9 {
            store.flush().unwrap();
        }
        assert!(
            crossed(Direction::Forward) < 100 + view::GAP_ENTRIES_MIN
                && crossed(Direction::Backward) < 100 + view::GAP_ENTRIES_MIN
        );
    }

    commit(&store, &put(500..501, 2));
    assert_eq!(all(&store).unwrap().len(), 201);
}

#[test]
fn a_flush_finds_the_gap_of_a_mass_deletion() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    commit(&store, &put(0..4000, 1));
    commit(&store, &delete(0..4000));
    let crossed =
        store.view().unwrap().walk(&[0], &[1], Direction::Forward, &mut |_, _| ControlFlow::Break(()));
    assert_eq!(crossed.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_scan_across_many_deleted_rows_leaves_the_worker_to_other_tasks() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    commit(&store, &put(0..4000, 1));
    store.apply(&delete(0..3999)).unwrap();

    let scan = tokio::spawn(async move {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        assert_eq!(scan(&store, &[0], &[1], 1).unwrap().len(), 1);
        receiver.recv_timeout(Duration::from_secs(30)).is_ok()
    });
    assert!(scan.await.unwrap());
}

#[test]
fn a_mass_deletion_returns_its_space() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    commit(&store, &put(0..20_000, 1));
    let before = store.disk_bytes();
    commit(&store, &delete(100..20_000));
    wait_until(|| store.disk_bytes() < before / 50 && table_files(&store).len() == 1);
    assert_eq!(all(&store).unwrap().len(), 100);
}

#[test]
fn a_short_lived_row_leaves_no_tombstone() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    store.apply(&put(0..100, 1)).unwrap();
    commit(&store, &delete(0..100));
    assert_eq!(store.disk_bytes(), 0);
}

#[test]
fn a_missing_truncated_or_changed_file_is_reported_as_damage() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    store.replace(&mut (0..100).map(|number| Ok((key(number), vec![1])))).unwrap();
    let place = store.current().unwrap().dir.clone();
    let manifest = place.join(format!("v{}", tree::verify_manifest(&place).unwrap()));
    let table = table_files(&store).remove(0);
    drop(store);

    let is_refused = || open(dir.path()).and_then(|store| all(&store)).is_err_and(|error| is_damage(&error));
    for path in [place.join("current"), manifest, table] {
        let intact = fs::read(&path).unwrap();
        for at in 0..(intact.len() - 1).min(100) {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            fs::write(&path, changed).unwrap();
            assert!(is_refused(), "byte {at} of {}", path.display());
        }

        fs::write(&path, &intact[..10]).unwrap();
        assert!(is_refused());
        fs::remove_file(&path).unwrap();
        assert!(is_refused());
        fs::write(&path, intact).unwrap();
    }
    assert_eq!(all(&open(dir.path()).unwrap()).unwrap().len(), 100);
}

#[test]
fn damage_in_use_stops_writes_and_the_next_start_verifies_the_files() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    commit(&store, &put(0..4000, 1));
    let table = table_files(&store).remove(0);
    drop(store);

    let intact = fs::read(&table).unwrap();
    let mut changed = intact.clone();
    changed[intact.len() / 2] ^= 1;
    fs::write(&table, changed).unwrap();
    let store = open(dir.path()).unwrap();
    assert!(is_damage(&all(&store).unwrap_err()));
    store.apply(&put(0..1, 2)).unwrap_err();
    drop(store);
    assert!(open(dir.path()).is_err_and(|error| is_damage(&error)));

    // A passing fault of the disk must not cost the only copy.
    fs::write(&table, intact).unwrap();
    assert_eq!(all(&open(dir.path()).unwrap()).unwrap().len(), 4000);
}

#[test]
fn damage_is_found_although_nobody_reads_the_rows() {
    let dir = tempfile::tempdir().unwrap();
    let store = open_with(dir.path(), DiskReserve::unlimited(), SMALL).unwrap();
    store.replace(&mut (0..100).map(|number| Ok((key(number), vec![1])))).unwrap();
    fs::write(&table_files(&store)[0], "rotten").unwrap();
    wait_until(|| store.apply(&WriteSet::new()).is_err());
}

#[test]
fn the_indexes_are_loaded_without_a_lookup() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path()).unwrap();
    let mut rows = (0..4000_u64).map(|number| Ok((key(number), vec![0; 4096])));
    store.replace(&mut rows).unwrap();

    let generation = store.current().unwrap();
    let tables = Arc::clone(&generation.layers().tables);
    let index_bytes: u32 = tables.iter().map(|table| table.regions.index.unwrap().size()).sum();
    assert!(index_bytes > 64 << 10, "{index_bytes}");
    wait_until(|| generation.shared.cache.size() >= u64::from(index_bytes) * 9 / 10);
}
