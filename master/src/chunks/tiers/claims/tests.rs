//! The rules of `plan.rs`, played through by several leaders on one bucket.

use super::plan::{Daemons, ESTABLISHED_LEASE, Leftover, POLL_EVERY, Site, Wait, Watch};
use super::store::Claims;
use dfs_proto::v1::{TierBackup, TierClaim, TierRow};
use std::time::Duration;

/// The owner that the tier was added with.
const SHARED: u64 = 1;
const WEEK_S: u64 = ESTABLISHED_LEASE.as_secs();

struct Leader {
    watch: Watch,
    row: TierRow,
    site: Site,
}

impl Leader {
    /// The next leader on this state, or on a copy of it.
    fn next_at(&self, address: &str) -> Self {
        let site = Site { leader: address.to_owned(), ..self.site.clone() };
        Self { watch: Watch::default(), row: self.row.clone(), site }
    }

    fn restored_at(&self, address: &str) -> Self {
        let mut restored = self.next_at(address);
        restored.row.disown();
        restored
    }
}

#[derive(Default)]
struct World {
    claims: Claims,
    now: Duration,
    last_number: u64,
    is_full: bool,
}

impl World {
    fn start() -> (Self, Leader) {
        let daemons = Daemons { attached: 2, registered: 3 };
        let site =
            Site { leader: "a".to_owned(), masters: vec!["peer".to_owned()], daemons, ..Site::default() };
        let row = TierRow { owner: SHARED, ..TierRow::default() };
        let mut original = Leader { watch: Watch::default(), row, site };

        let mut world = Self { last_number: SHARED, ..Self::default() };
        world.run(15, [&mut original]);
        (world, original)
    }

    fn run<const N: usize>(&mut self, seconds: u64, mut leaders: [&mut Leader; N]) {
        for _ in 0..seconds / POLL_EVERY.as_secs() {
            self.now += POLL_EVERY;
            leaders.iter_mut().for_each(|leader| self.poll(leader));
        }
    }

    fn poll(&mut self, Leader { watch, row, site }: &mut Leader) {
        self.last_number += 1;
        watch.observe(self.claims.clone(), row, site.clone(), self.now);
        if let Some(step) = watch.next_step() {
            step.apply(row, self.last_number);
            watch.step_committed(row);
        }

        if watch.is_write_due(self.now) {
            let claim = watch.begin_write(self.last_number, self.now);
            if !self.is_full {
                self.claims.insert(watch.id().unwrap(), claim.clone());
                watch.end_write(claim, self.now);
            }
        }
        self.claims.retain(|id, _| !watch.superseded().contains(id));
    }

    fn delete_shared(&self, leader: &mut Leader) -> Result<(), Wait> {
        leader.watch.request_deletion(SHARED, self.now)
    }
}

#[test]
fn an_idle_cluster_writes_only_to_announce_a_deletion() {
    let (mut world, mut original) = World::start();
    let before = world.claims.clone();
    world.run(3600, [&mut original]);
    assert_eq!(world.claims, before);

    assert_eq!(world.delete_shared(&mut original), Err(Wait::Answers));
    world.run(15, [&mut original]);
    assert_ne!(world.claims, before);
    assert_eq!(world.delete_shared(&mut original), Ok(()));

    world.run(35, []);
    assert_eq!(world.delete_shared(&mut original), Err(Wait::Unread));
}

#[test]
fn a_restart_or_a_failover_delays_deletion_by_seconds() {
    for address in ["a", "peer"] {
        let (mut world, original) = World::start();
        let mut next = original.next_at(address);
        world.run(20, [&mut next]);
        assert_ne!(next.row.owner, original.row.owner);
        assert_eq!(world.delete_shared(&mut next), Err(Wait::Answers));

        world.run(10, [&mut next]);
        assert_eq!(world.delete_shared(&mut next), Ok(()));
        assert_eq!(world.claims.len(), 1);
    }
}

#[test]
fn a_clone_names_the_running_original_and_not_a_dead_one() {
    let (mut world, dead) = World::start();
    let mut running = dead.next_at("b");
    world.run(15, [&mut running]);

    let mut clone = running.next_at("c");
    clone.site.daemons.attached = 0;
    world.run(15, [&mut running, &mut clone]);
    assert_eq!(clone.watch.likely_original().as_deref(), Some("b"));
}

#[test]
fn a_full_bucket_is_still_swept() {
    let (mut world, original) = World::start();
    world.is_full = true;
    let mut next = original.next_at("a");
    world.run(100, [&mut next]);
    assert_eq!(world.delete_shared(&mut next), Ok(()));
}

#[test]
fn a_dismissal_frees_a_full_bucket() {
    let (mut world, original) = World::start();
    world.is_full = true;
    let mut restored = original.restored_at("b");
    world.run(70, [&mut restored]);
    assert!(restored.watch.seems_full(world.now));

    restored.row.awaits_adoption = false;
    restored.watch.dismiss_others();
    world.run(60, [&mut restored]);
    assert_eq!(world.delete_shared(&mut restored), Ok(()));
}

#[test]
fn a_late_answer_undoes_a_dismissal() {
    let (mut world, mut original) = World::start();
    let mut drill = original.restored_at("b");
    world.run(15, [&mut drill]);
    drill.row.awaits_adoption = false;
    drill.watch.dismiss_others();
    world.run(40, [&mut drill]);
    assert_eq!(world.delete_shared(&mut drill), Err(Wait::Answers));
    assert_eq!(drill.watch.next_leftover(false), None);

    world.run(5, [&mut original]);
    world.run(100, [&mut drill]);
    assert!(matches!(world.delete_shared(&mut drill), Err(Wait::Silent { .. })));
}

#[test]
fn a_drill_holds_only_the_shared_objects_and_only_while_it_runs() {
    let (mut world, mut original) = World::start();
    let mut drill = original.restored_at("b");
    world.run(200, [&mut original, &mut drill]);
    assert_eq!(drill.watch.running_copy(true).as_deref(), Some("a"));
    assert_eq!(world.delete_shared(&mut original), Err(Wait::Running { leader: "b".to_owned() }));
    assert_eq!(original.watch.request_deletion(original.row.owner, world.now), Ok(()));

    world.run(70, [&mut original]);
    assert_eq!(world.delete_shared(&mut original), Ok(()));
    assert_eq!(original.watch.next_leftover(false), None);

    world.run(WEEK_S, [&mut original]);
    let owner = drill.row.owner;
    let leftover =
        |may_delete_objects| Some(Leftover { claim: owner, owners: vec![owner], may_delete_objects });
    assert_eq!(original.watch.next_leftover(false), leftover(false));
    original.watch.keep_leftover(owner);
    assert_eq!(original.watch.next_leftover(false), None);

    original.watch.dismiss_others();
    assert_eq!(original.watch.next_leftover(true), None);
    assert_eq!(original.watch.next_leftover(false), leftover(true));
}

#[test]
fn an_adoption_spares_a_silent_original_for_a_week_across_elections_and_outages() {
    for address in ["a", "b"] {
        let (mut world, original) = World::start();
        let mut restored = original.restored_at(address);
        world.run(15, [&mut restored]);
        assert_eq!(restored.watch.running_copy(false), None);
        restored.row.awaits_adoption = false;

        world.run(WEEK_S, []);
        world.run(WEEK_S - 100, [&mut restored]);
        let mut next = restored.next_at(address);
        world.run(50, [&mut next]);
        assert!(matches!(world.delete_shared(&mut next), Err(Wait::Silent { .. } | Wait::Original { .. })));

        world.run(700, [&mut next]);
        assert_eq!(world.delete_shared(&mut next), Err(Wait::Answers));
        world.run(15, [&mut next]);
        assert_eq!(world.delete_shared(&mut next), Ok(()));
    }
}

#[test]
fn an_original_that_returns_after_an_adoption_neither_deletes_nor_loses_objects() {
    let (mut world, original) = World::start();
    let mut restored = original.restored_at("b");
    world.run(15, [&mut restored]);
    restored.row.awaits_adoption = false;
    restored.watch.dismiss_others();
    world.run(60, [&mut restored]);
    assert_eq!(world.delete_shared(&mut restored), Ok(()));

    let mut returned = original.next_at("a");
    world.run(100, [&mut returned, &mut restored]);
    for leader in [&mut returned, &mut restored] {
        assert!(matches!(world.delete_shared(leader), Err(Wait::Running { .. })));
        assert!(!leader.row.awaits_adoption);
    }
}

#[test]
fn the_clone_of_a_running_site_awaits_adoption_even_at_the_same_address() {
    let (mut world, mut original) = World::start();
    let mut clone = original.next_at("a");
    world.run(100, [&mut original, &mut clone]);
    assert!(clone.row.awaits_adoption && !original.row.awaits_adoption);
    assert!(world.delete_shared(&mut clone).is_err() && world.delete_shared(&mut original).is_err());
}

#[test]
fn a_clone_elsewhere_spares_an_original_that_is_off() {
    for (address, directory) in [("b", ""), ("a", "/copy")] {
        let (mut world, original) = World::start();
        let mut clone = original.next_at(address);
        clone.site.data_directory = directory.to_owned();
        world.run(3600, [&mut clone]);
        assert!(matches!(world.delete_shared(&mut clone), Err(Wait::Silent { .. })));
        assert_eq!(clone.watch.likely_original(), None, "a cluster that has moved takes backups");
    }
}

#[test]
fn masters_without_their_daemons_delete_nothing_and_back_up_only_at_home() {
    let (mut world, mut original) = World::start();
    original.site.daemons.attached = 1;
    let mut home = original.next_at("a");
    world.run(100, [&mut home]);
    assert_eq!(world.delete_shared(&mut home), Err(Wait::Daemons(original.site.daemons)));
    assert_eq!(home.watch.likely_original(), None);

    for _restart in 0..2 {
        original = original.next_at("b");
        world.run(5, [&mut original]);
        original.watch.observe_backups(&[TierBackup { owner: SHARED, taken_ms: 5, ..TierBackup::default() }]);
        world.run(100, [&mut original]);
        assert_eq!(original.watch.likely_original().as_deref(), Some("a"));
    }
}

#[test]
fn the_clone_of_a_process_takes_another_owner_when_the_other_writes() {
    let (mut world, mut original) = World::start();
    let (_, mut twin) = World::start();
    world.run(700, [&mut original, &mut twin]);
    assert_eq!(original.row.owner, twin.row.owner);

    for _ in 0..20 {
        assert!(world.delete_shared(&mut twin).is_err());
        world.run(5, [&mut original, &mut twin]);
    }
    assert_ne!(original.row.owner, twin.row.owner);
    assert!(!original.row.awaits_adoption);
}

#[test]
fn a_corrupt_claim_holds_everything() {
    let (mut world, mut original) = World::start();
    world.claims.insert(99, TierClaim { is_established: true, ..TierClaim::default() });
    world.run(100, [&mut original]);
    assert!(matches!(world.delete_shared(&mut original), Err(Wait::Silent { .. })));
}

#[test]
fn a_cluster_without_a_claim_is_noticed_by_its_backups() {
    let (world, mut clone) = World::start();
    let backup = |owner| [TierBackup { owner, taken_ms: 5, ..TierBackup::default() }];
    assert!(!clone.watch.observe_backups(&backup(clone.row.owner)));
    assert_eq!(world.delete_shared(&mut clone), Ok(()));

    assert!(clone.watch.observe_backups(&backup(SHARED)));
    assert!(matches!(world.delete_shared(&mut clone), Err(Wait::Original { .. })));
}

#[test]
fn without_any_claim_a_recent_restore_defers_deletion() {
    let (mut world, mut original) = World::start();
    world.claims.clear();
    original.site.since_restore = Some(Duration::from_secs(WEEK_S - 100));

    let mut next = original.next_at("a");
    world.run(90, [&mut next]);
    assert!(matches!(world.delete_shared(&mut next), Err(Wait::Original { .. })));
    world.run(20, [&mut next]);
    assert_eq!(world.delete_shared(&mut next), Ok(()));
}
