use super::*;

const FILE: InodeNo = InodeNo(7);
const DATA: InodeNo = InodeNo(8);
const DIR: InodeNo = InodeNo(1);
/// Processes from this id on have ended.
const ENDED: u32 = 100;

pub fn process(id: u32) -> Process {
    Process { id, group: 1, ..Process::default() }
}

pub fn program(lineage: &[u32]) -> Arc<Program> {
    let lineage = lineage.iter().copied().map(process).collect();
    Arc::new(Program { lineage, inherited: Vec::new(), has_ended: |process| process.id >= ENDED })
}

fn change(holders: &Holders, lineage: &[u32]) -> Arc<Call> {
    holders.begin(program(lineage), Purpose::Change)
}

fn is_stopped(holders: &Holders, lineage: &[u32]) -> bool {
    holders.stops(&change(holders, lineage))
}

fn lock_file(holders: &Holders, lineage: &[u32], opener: Option<u32>) {
    holders.take(&holders.begin(program(lineage), Purpose::Lock), FILE, 1, opener.map(process));
}

fn lose_name(holders: &Holders, holder: Process) {
    let bid = holders.begin(program(&[holder.id]), Purpose::Bid);
    holders.lose_name(LockKey::Name { dir: DIR, name: "lock".into() }, &bid, holder, None);
}

#[test]
fn a_loss_stops_the_calls_that_were_made_under_the_lock_and_no_others() {
    let holders = Holders::default();
    let before = change(&holders, &[2, 1]);
    lock_file(&holders, &[2, 1], None);
    let of_command = change(&holders, &[3, 2, 1]);
    let of_script = change(&holders, &[1]);
    let of_sibling = change(&holders, &[4, 1]);
    assert!(!holders.stops(&of_command));

    holders.lose_file(FILE, 1);
    let waiting = change(&holders, &[2, 1]);
    holders.release_file(FILE, Some(1));
    let after = change(&holders, &[2, 1]);

    let stopped =
        [before, of_command, of_script, of_sibling, waiting, after].map(|call| holders.stops(&call));
    assert_eq!(stopped, [false, true, false, false, true, false]);
    assert!(!holders.has_any() && !holders.has_losses());
}

#[test]
fn the_shell_that_opened_the_descriptor_and_its_heirs_hold_the_lock_too() {
    let holders = Holders::default();
    lock_file(&holders, &[ENDED, 2], Some(2));
    holders.lose_file(FILE, 1);
    holders.forget_ended();
    assert!(is_stopped(&holders, &[3, 2]));
    assert!(!is_stopped(&holders, &[ENDED, 9]), "another process has the id of flock(1) now");

    holders.leave_file(FILE, 1, 2);
    assert!(!is_stopped(&holders, &[2]));
    let heir = Program { lineage: vec![process(5)], inherited: vec![FILE], has_ended: |_| false };
    assert!(holders.stops(&holders.begin(Arc::new(heir), Purpose::Change)));
}

#[test]
fn a_lock_is_orphaned_when_its_taker_and_its_opener_have_ended() {
    let is_orphaned = |opener| {
        let holders = Holders::default();
        lock_file(&holders, &[ENDED], Some(opener));
        holders.find_orphans();
        holders.file_locks()[0].is_orphaned
    };
    assert_eq!([2, ENDED + 1].map(is_orphaned), [false, true]);
}

#[test]
fn only_files_that_a_holder_may_have_buffered_changes_of_are_stopped() {
    let holders = Holders::default();
    lock_file(&holders, &[2], None);
    let [committed, waiting, foreign] = [10, 11, 12].map(InodeNo);
    assert!(holders.admit(&change(&holders, &[2]), DATA));
    assert!(holders.admit(&change(&holders, &[2]), committed));
    assert!(holders.admit(&change(&holders, &[9]), foreign));
    let call = change(&holders, &[2]);
    assert!(holders.admit(&call, waiting));

    holders.forget_writers(|ino| ino == DATA || ino == foreign);
    holders.lose_file(FILE, 1);
    assert_eq!(holders.stopped_files(), [DATA, waiting]);
    assert!(!holders.admit(&call, waiting));
}

#[test]
fn many_other_writers_do_not_hide_a_holder() {
    let holders = Holders::default();
    lock_file(&holders, &[2], None);
    for id in 2..1000 {
        assert!(holders.admit(&change(&holders, &[id]), DATA));
    }
    holders.lose_file(FILE, 1);
    assert_eq!(holders.stopped_files(), [DATA]);
}

#[test]
fn a_lost_name_stops_its_holder_until_it_has_tried_to_remove_it() {
    let holders = Holders::default();
    lose_name(&holders, process(2));
    holders.release_name(&change(&holders, &[9]), DIR, b"lock");
    holders.release_name(&change(&holders, &[2]), DIR, b"other");
    assert!(is_stopped(&holders, &[2]));

    let removal = change(&holders, &[3, 2]);
    holders.release_name(&removal, DIR, b"lock");
    assert!(holders.stops(&removal), "it would remove the next holder's lock");
    assert!(!is_stopped(&holders, &[2]));
}

#[test]
fn a_holder_starts_afresh_with_a_new_bid_only_after_a_refusal() {
    let holders = Holders::default();
    lose_name(&holders, process(2));
    let may_bid = || {
        let bid = holders.begin(program(&[2]), Purpose::Bid);
        holders.bid_again(&bid, DIR, b"lock");
        !holders.stops(&bid)
    };
    assert_eq!([may_bid(), may_bid()], [false, true]);
}

#[test]
fn a_lost_name_ends_with_its_holder_or_with_one_refusal_of_a_shared_process() {
    let holders = Holders::default();
    lose_name(&holders, process(ENDED));
    holders.forget_ended();
    assert!(!holders.has_losses());

    lose_name(&holders, Process { is_shared: true, ..process(2) });
    assert_eq!([9, 2, 2].map(|id| is_stopped(&holders, &[id])), [false, true, false]);
}
