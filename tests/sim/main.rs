//! The whole cluster in one process from one seed: three masters, four chunk daemons and two clients on a
//! simulated network, disk and clock, with every fault of `faults.rs`: crashes and power cuts that lose what
//! was not synced, torn writes, flipped bits, full, slow and failing disks, clocks that differ and jump,
//! partitions, message loss, frozen machines.
//!
//! `DFS_SIM_SEED=N` repeats one seed (with `RUST_LOG=debug` it says what happened); `DFS_SIM_SEEDS=N` runs
//! that many, from `DFS_SIM_FIRST_SEED=N` on. `DFS_TEST_SIZE=short` runs the gate's smaller, fixed number.
//! Every run but the repetition of one seed fails if one of its faults never fired. `DFS_SIM_DEFECT=NAME`
//! limits `defects_are_noticed` to one defect, except in the gate.

mod amnesia;
mod authentication;
mod bandwidth;
mod bucket;
mod checkers;
mod chunks;
mod classes;
mod clones;
mod cold_queries;
mod contention;
mod disk;
mod encryption;
mod env;
mod faults;
mod forms;
mod ghost;
mod group;
mod history;
mod idle;
mod limits;
mod linear;
mod master_disks;
mod mirrors;
mod mishaps;
mod operator;
mod outages;
mod pages;
mod permissions;
mod power;
mod random;
mod real_clock;
mod resizes;
mod scale;
mod seals;
mod seeds;
mod shared;
mod slow_link;
mod storage;
mod strangers;
mod strikes;
mod tenants;
mod unsynced;
mod vm;
mod workload;
mod world;
mod wrong_clock;
mod year;

use dfs_env::defect::Defect;
use seeds::{Count, Report};
use shared::Mix;
use tracing_subscriber::fmt::{format::Writer, time::FormatTime};
use workload::Violation;

const SEEDS: Count = Count { full: 200, short: 8 };
/// The first eight seeds from here have every fault.
const FIRST_SEED: u64 = 5;
const ENCRYPTED_SEEDS: Count = Count { full: 50, short: 1 };
const ENCRYPTED_POWER_SEEDS: Count = Count { full: 10, short: 1 };
const SNAPSHOT_SEEDS: Count = Count { full: 60, short: 1 };
const ENCRYPTED_SNAPSHOT_SEEDS: Count = Count { full: 20, short: 1 };
const FORM_SEEDS: Count = Count { full: 950, short: 5 };
const ENCRYPTED_FORM_SEEDS: Count = Count { full: 50, short: 1 };
const CLASS_SEEDS: Count = Count { full: 500, short: 4 };
const LIMIT_SEEDS: Count = Count { full: 10, short: 1 };
const CLONE_SEEDS: Count = Count { full: 500, short: 4 };
const HISTORIES: Count = Count { full: 100, short: 6 };
/// About one seed in five takes a delegated lock. Seed 13 does.
const HISTORIES_FIRST_SEED: u64 = 12;
const RANGE_SEEDS: Count = Count { full: 500, short: 4 };
/// Each is eight power cuts.
const POWER_SEEDS: Count = Count { full: 25, short: 5 };
/// One seed in six sends a change again after its bytes. The first five from here include several.
const POWER_FIRST_SEED: u64 = 36;
const MASTER_SEEDS: Count = Count { full: 40, short: 2 };
const MASTER_DISK_SEEDS: Count = Count { full: 500, short: 8 };
const WIPE_SEEDS: Count = Count { full: 200, short: 8 };
const STRANGER_SEEDS: Count = Count { full: 500, short: 4 };
const ROLLBACK_SEEDS: Count = Count { full: 50, short: 4 };
/// Eight seeds have every combination of the variants. In seed 48 the leader resumes its search beside an
/// append in flight.
const SLOW_LINK_FIRST_SEED: u64 = 41;
const SLOW_LINK_SEEDS: Count = Count { full: 48, short: 8 };
const MISHAP_SEEDS: Count = Count { full: 20, short: 2 };
/// In seed 5 a file is due for defragmentation while one daemon is left.
const MISHAP_FIRST_SEED: u64 = 4;
const WRONG_CLOCK_SEEDS: Count = Count { full: 500, short: 4 };
const TENANT_SEEDS: Count = Count { full: 500, short: 4 };
/// Four seeds have every kind of identity.
const PERMISSION_SEEDS: Count = Count { full: 200, short: 4 };
const MIRROR_SEEDS: Count = Count { full: 200, short: 1 };
const OUTAGE_SEEDS: Count = Count { full: 500, short: 8 };
const PAUSED_LEADER_SEEDS: Count = Count { full: 100, short: 3 };
/// Too rare for the gate's seeds of `World`, so the gate requires it of the power cuts.
const LOST_NAME: &str = "crash lost a name";
/// How many seeds a deliberate defect may take to be noticed.
const DEFECT_SEEDS: u64 = 200;

/// What a seed is run through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Scenario {
    /// Two clients with a directory each, and every fault there is.
    World,
    /// The same, with delayed appends as the only fault.
    Late,
    /// Several clients at work on the same few names and files.
    Shared,
    /// The same, with only failovers during which a client is cut off.
    Failovers,
    /// As `Shared`, but they mostly write, under range leases.
    Ranges,
    /// Power cuts of everything, one after the other.
    Power,
    /// As `World`, with faults of the masters only, among them empty disks and slow links.
    Masters,
    /// A Raft group alone, under every fault of its disks.
    MasterDisks,
    /// The same, whose masters lose their disks.
    Wipes,
    /// The same, with older copies of their directories.
    Rollbacks,
    /// The same, with other processes that have a master's id.
    Strangers,
    /// The same, with a follower behind a slow link.
    SlowLink,
    /// A lone master starts on an empty disk.
    EmptyMaster,
    /// Two of three chunk daemons fail.
    LostQuorum,
    /// One fails under files that need all three.
    StrictQuorum,
    /// A chunk daemon stays away beyond its maintenance.
    Maintenance,
    /// Files are removed and compacted after a backup.
    Backup,
    /// The same after an automatic backup, which is then replaced.
    AutomaticBackup,
    /// Every fault, while data changes between replicas, erasure codes and a tier.
    Forms,
    /// Every fault, while disks are managed and data changes between their classes.
    Classes,
    /// An identity has a rate limit.
    Limits,
    /// A site is cloned, and both use one bucket.
    Clones,
    /// Two clients compete for a file, a lock or a directory.
    Contention,
    /// Queries without a round of heartbeats, also to a deposed leader.
    ColdQueries,
    /// Asynchronous truncation and growth.
    Resizes,
    /// Users make permitted and forbidden calls, synchronously and asynchronously.
    Permissions,
    /// One server's clock is wrong by months.
    WrongClock,
    /// Confined and user identities with quotas and history share small daemons, under every fault.
    Tenants,
    /// A year of nightly jobs on a cluster that is 80 % full.
    Year,
    /// Its first two weeks, which are too few to level off.
    Weeks,
    /// Locks and unsynced data under outages of up to two minutes, with the default timeouts.
    Outages,
    /// The same programs with short sessions, while leaders are paused under their lease.
    PausedLeaders,
    /// Random histories are mirrored, promoted and mirrored back, with interruptions and every fault.
    Mirrors,
}

impl Scenario {
    const ALL: [Self; 33] = [
        Self::World,
        Self::Late,
        Self::Shared,
        Self::Failovers,
        Self::Ranges,
        Self::Power,
        Self::Masters,
        Self::MasterDisks,
        Self::Wipes,
        Self::Rollbacks,
        Self::Strangers,
        Self::SlowLink,
        Self::EmptyMaster,
        Self::LostQuorum,
        Self::StrictQuorum,
        Self::Maintenance,
        Self::Backup,
        Self::AutomaticBackup,
        Self::Forms,
        Self::Classes,
        Self::Limits,
        Self::Clones,
        Self::Contention,
        Self::ColdQueries,
        Self::Resizes,
        Self::Permissions,
        Self::WrongClock,
        Self::Tenants,
        Self::Year,
        Self::Weeks,
        Self::Outages,
        Self::PausedLeaders,
        Self::Mirrors,
    ];

    fn run(self, seed: u64) -> Result<Report, Violation> {
        match self {
            Self::World => world::run(seed, faults::Plan::new),
            Self::Late => world::run(seed, faults::Plan::late),
            Self::Shared => shared::run(seed, Mix::Everything, faults::Plan::among),
            Self::Ranges if seed % 4 == 3 => shared::run(seed, Mix::Writes, faults::Plan::failovers),
            Self::Ranges => shared::run(seed, Mix::Writes, faults::Plan::among),
            Self::Failovers => shared::run(seed, Mix::Everything, faults::Plan::failovers),
            Self::Power => power::run(seed),
            Self::Masters => world::run(seed, faults::Plan::masters),
            Self::MasterDisks => master_disks::run(seed),
            Self::Wipes => amnesia::wipes(seed),
            Self::Rollbacks => amnesia::rollbacks(seed),
            Self::Strangers => strangers::run(seed),
            Self::SlowLink => slow_link::run(seed),
            Self::EmptyMaster => mishaps::empty_master(seed),
            Self::LostQuorum => mishaps::lost_quorum(seed),
            Self::Maintenance => mishaps::maintenance(seed),
            Self::StrictQuorum => mishaps::strict_quorum(seed),
            Self::Backup => mishaps::backup(seed),
            Self::AutomaticBackup => mishaps::automatic_backup(seed),
            Self::Forms => forms::run(seed),
            Self::Classes => classes::run(seed),
            Self::Limits => limits::run(seed),
            Self::Clones => clones::run(seed),
            Self::Contention => contention::run(seed),
            Self::ColdQueries => cold_queries::run(seed),
            Self::Resizes => resizes::run(seed),
            Self::Permissions => permissions::run(seed),
            Self::WrongClock => wrong_clock::run(seed),
            Self::Tenants => tenants::run(seed),
            Self::Mirrors => mirrors::run(seed),
            Self::Year => year::run(seed, 365),
            Self::Weeks => year::run(seed, 14),
            Self::Outages => outages::run(seed, outages::Schedule::outages(seed)),
            Self::PausedLeaders => outages::run(seed, outages::Schedule::paused_leaders(seed)),
        }
    }

    /// The test that runs it.
    fn test(self) -> &'static str {
        match self {
            Self::World => "no_seed_breaks_an_invariant",
            Self::Shared => "histories_of_shared_names_and_files_are_linearizable",
            Self::Ranges => "parallel_writes_to_one_file_are_linearizable",
            Self::Failovers | Self::Late => "defects_are_noticed",
            Self::Forms => "data_keeps_its_protection_in_every_form",
            Self::Classes => "data_reaches_its_class_while_disks_come_and_go",
            Self::Limits => "a_rate_limit_holds_and_delays_no_recall",
            Self::Clones => "a_clone_and_its_original_spare_each_others_objects",
            Self::Power => "what_was_synced_survives_power_cuts",
            Self::Masters => "files_survive_wiped_and_throttled_masters",
            Self::MasterDisks => "a_master_recovers_what_it_acknowledged_or_refuses_to_start",
            Self::Wipes => "a_wiped_master_forms_no_majority_with_a_former_leader",
            Self::Rollbacks => "a_master_that_went_back_in_time_loses_nothing",
            Self::Strangers => "no_stranger_takes_the_place_of_a_master",
            Self::Contention => "competing_clients_take_turns",
            Self::ColdQueries => "a_cold_query_takes_one_round_trip_and_is_never_stale",
            Self::Resizes => "resizes_are_asynchronous_and_safe",
            Self::Permissions => "a_client_acknowledges_nothing_that_the_leader_would_refuse",
            Self::WrongClock => "one_wrong_clock_expires_nothing",
            Self::Tenants => "tenants_are_contained_and_space_comes_back",
            Self::Mirrors => "a_mirror_completes_only_snapshots_of_its_source",
            Self::Year | Self::Weeks => "space_and_metadata_level_off",
            Self::Outages => "outages_lose_no_data_and_give_no_lock_two_holders",
            Self::PausedLeaders => "a_paused_leader_loses_no_write_and_extends_no_session",
            Self::SlowLink => "a_follower_catches_up_over_a_slow_link",
            Self::EmptyMaster
            | Self::LostQuorum
            | Self::Maintenance
            | Self::StrictQuorum
            | Self::Backup
            | Self::AutomaticBackup => "the_mishaps_of_an_operator_lose_nothing",
        }
    }
}

/// Writes the world's time in front of what it says.
struct SimTime;

impl FormatTime for SimTime {
    fn format_time(&self, to: &mut Writer<'_>) -> std::fmt::Result {
        write!(to, "{:.3}", env::now().as_secs_f64())
    }
}

fn number(name: &str) -> Option<u64> {
    std::env::var(name)
        .ok()
        .map(|text| text.parse().unwrap_or_else(|_| panic!("{name} is not a number: {text}")))
}

#[test]
fn no_seed_breaks_an_invariant() {
    let must = faults::everything().chain(strikes::MUST).chain([
        world::OLD_LEADER,
        world::COMPARED,
        world::COMPACTED,
        world::DEFRAGMENTED,
        world::ASYNC_OPERATIONS,
        world::NOTED,
        world::SENT_AGAIN,
        world::READ_HERE,
    ]);

    // A few seeds hit these only by chance. In the gate, the power cuts cover them.
    let is_rare = |what| [LOST_NAME, strikes::MASTER_WRITE_LOST].contains(&what);
    seeds::covering(
        Scenario::World,
        seeds::chosen_from(FIRST_SEED, SEEDS),
        must.filter(|what| !is_rare(*what) || !seeds::is_short()),
    );
}

#[test]
fn what_was_synced_survives_power_cuts() {
    let must = [strikes::MASTER_WRITE_LOST, "crash lost a state", "crash lost a write", "crash tore a write"];
    let report = seeds::covering(
        Scenario::Power,
        seeds::chosen_from(POWER_FIRST_SEED, POWER_SEEDS),
        must.into_iter().chain([LOST_NAME, world::SENT_AGAIN, world::NOTED]),
    );
    println!("{} power cuts were survived", report["power cuts survived"]);
}

#[test]
fn no_encrypted_seed_breaks_an_invariant() {
    let run = |scenario, count| seeds::all(scenario, seeds::chosen_from(encryption::FIRST_SEED, count));
    let report = run(Scenario::World, ENCRYPTED_SEEDS);
    println!("{report:?}");
    seeds::assert_fired(
        &report,
        [encryption::ROTATED, authentication::REGISTERED, world::COMPACTED, world::NOTED],
    );
    run(Scenario::Power, ENCRYPTED_POWER_SEEDS);
}

#[test]
fn snapshots_show_one_instant_and_give_their_space_back() {
    let plain = seeds::chosen_from(history::FIRST_SEED, SNAPSHOT_SEEDS);
    seeds::covering(Scenario::World, plain, [history::VERIFIED, world::COMPACTED, world::DEFRAGMENTED]);

    let encrypted = seeds::chosen_from(history::FIRST_ENCRYPTED_SEED, ENCRYPTED_SNAPSHOT_SEEDS);
    seeds::covering(Scenario::World, encrypted, [history::VERIFIED, encryption::ROTATED]);
}

#[test]
fn data_keeps_its_protection_in_every_form() {
    seeds::covering(
        Scenario::Forms,
        seeds::chosen(FORM_SEEDS),
        forms::must().chain(faults::everything().filter(|_| !seeds::is_short())),
    );
}

#[test]
fn data_reaches_its_class_while_disks_come_and_go() {
    let faults = faults::everything().filter(|_| !seeds::is_short());
    seeds::covering(Scenario::Classes, seeds::chosen(CLASS_SEEDS), classes::MUST.into_iter().chain(faults));
}

#[test]
fn a_rate_limit_holds_and_delays_no_recall() {
    seeds::all(Scenario::Limits, seeds::chosen_from(encryption::FIRST_SEED, LIMIT_SEEDS));
}

#[test]
fn a_clone_and_its_original_spare_each_others_objects() {
    seeds::covering(Scenario::Clones, seeds::chosen(CLONE_SEEDS), clones::VARIANTS);
}

#[test]
fn encrypted_data_changes_form_during_key_rotations() {
    seeds::covering(
        Scenario::Forms,
        seeds::chosen_from(encryption::FIRST_SEED, ENCRYPTED_FORM_SEEDS),
        forms::FORMS.into_iter().take(2),
    );
}

#[test]
fn histories_of_shared_names_and_files_are_linearizable() {
    seeds::covering(
        Scenario::Shared,
        seeds::chosen_from(HISTORIES_FIRST_SEED, HISTORIES),
        [world::ASYNC_OPERATIONS, world::NOTED, shared::DELEGATED_LOCKS],
    );
}

#[test]
fn parallel_writes_to_one_file_are_linearizable() {
    let report = seeds::covering(Scenario::Ranges, seeds::chosen(RANGE_SEEDS), [shared::RANGE_LEASES]);
    println!("{} range leases were granted", report[shared::RANGE_LEASES]);
}

#[test]
fn files_survive_wiped_and_throttled_masters() {
    seeds::covering(
        Scenario::Masters,
        seeds::chosen(MASTER_SEEDS),
        [strikes::MASTER_WIPED, strikes::THROTTLED],
    );
}

#[test]
fn a_master_recovers_what_it_acknowledged_or_refuses_to_start() {
    seeds::covering(Scenario::MasterDisks, seeds::chosen(MASTER_DISK_SEEDS), master_disks::MUST);
}

#[test]
fn a_wiped_master_forms_no_majority_with_a_former_leader() {
    seeds::covering(Scenario::Wipes, seeds::chosen(WIPE_SEEDS), amnesia::MUST_WIPE);
}

#[test]
fn a_master_that_went_back_in_time_loses_nothing() {
    seeds::covering(Scenario::Rollbacks, seeds::chosen(ROLLBACK_SEEDS), amnesia::MUST_ROLL_BACK);
}

#[test]
fn no_stranger_takes_the_place_of_a_master() {
    seeds::covering(Scenario::Strangers, seeds::chosen(STRANGER_SEEDS), strangers::MUST.iter().copied());
}

#[test]
fn a_follower_catches_up_over_a_slow_link() {
    seeds::covering(
        Scenario::SlowLink,
        seeds::chosen_from(SLOW_LINK_FIRST_SEED, SLOW_LINK_SEEDS),
        slow_link::MUST,
    );
}

#[test]
fn outages_lose_no_data_and_give_no_lock_two_holders() {
    seeds::covering(Scenario::Outages, seeds::chosen(OUTAGE_SEEDS), outages::required_of_outages());
}

#[test]
fn a_paused_leader_loses_no_write_and_extends_no_session() {
    seeds::covering(
        Scenario::PausedLeaders,
        seeds::chosen(PAUSED_LEADER_SEEDS),
        outages::REQUIRED_OF_PAUSED_LEADERS,
    );
}

#[test]
fn one_wrong_clock_expires_nothing() {
    seeds::covering(Scenario::WrongClock, seeds::chosen(WRONG_CLOCK_SEEDS), wrong_clock::MUST);
}

#[test]
fn tenants_are_contained_and_space_comes_back() {
    let faults = faults::everything().filter(|_| !seeds::is_short());
    seeds::covering(Scenario::Tenants, seeds::chosen(TENANT_SEEDS), faults.chain(tenants::MUST));
}

#[test]
fn a_mirror_completes_only_snapshots_of_its_source() {
    let faults = faults::everything().filter(|_| !seeds::is_short());
    seeds::covering(Scenario::Mirrors, seeds::chosen(MIRROR_SEEDS), faults.chain(mirrors::must()));
}

#[test]
fn space_and_metadata_level_off() {
    let scenario = if seeds::is_short() { Scenario::Weeks } else { Scenario::Year };
    let seed = number("DFS_SIM_SEED").unwrap_or(1);
    let report = seeds::all(scenario, seed..seed + 1);
    println!("{report:?}");
    seeds::assert_fired(&report, year::MUST);
}

#[test]
fn a_cold_query_takes_one_round_trip_and_is_never_stale() {
    seeds::all(Scenario::ColdQueries, seeds::chosen_from(1, Count { full: 20, short: 2 }));
}

#[test]
fn competing_clients_take_turns() {
    seeds::all(Scenario::Contention, seeds::chosen_from(1, Count { full: 20, short: 1 }));
}

#[test]
fn resizes_are_asynchronous_and_safe() {
    seeds::all(Scenario::Resizes, seeds::chosen_from(1, Count { full: 50, short: 2 }));
}

#[test]
fn a_client_acknowledges_nothing_that_the_leader_would_refuse() {
    println!("{:?}", seeds::all(Scenario::Permissions, seeds::chosen(PERMISSION_SEEDS)));
}

#[test]
fn the_mishaps_of_an_operator_lose_nothing() {
    let run = |scenario| seeds::all(scenario, seeds::chosen_from(MISHAP_FIRST_SEED, MISHAP_SEEDS));
    run(Scenario::EmptyMaster);
    run(Scenario::StrictQuorum);
    seeds::assert_fired(&run(Scenario::LostQuorum), [mishaps::WRITE_REFUSED]);
    seeds::assert_fired(&run(Scenario::Maintenance), [mishaps::REPAIR_DEFERRED]);
    seeds::assert_fired(&run(Scenario::Backup), [mishaps::HELD]);
    seeds::assert_fired(&run(Scenario::AutomaticBackup), [mishaps::HELD]);
}

/// The scenario in which a defect shows, a part of the violation's text, and a seed that catches it. An
/// invariant's name ends with its colon: "I1" alone would match "I10" as well.
#[allow(clippy::match_same_arms, reason = "each defect records its own seed")]
fn shows(defect: Defect) -> (Scenario, &'static str, u64) {
    match defect {
        Defect::NoGrace => (Scenario::Failovers, "no order", 23),
        Defect::LateInvalidation => (Scenario::Shared, "no order", 1),
        Defect::GrantedTwice => (Scenario::Shared, "no order", 5),
        Defect::RangesOverlap => (Scenario::Ranges, "no order", 1),
        Defect::AckBeforeSync => (Scenario::World, "I1:", 72),
        Defect::CommittedUnsynced => (Scenario::World, "I1:", 2),
        Defect::CutEarly => (Scenario::World, "I1:", 2),
        Defect::TermUnchecked => (Scenario::World, "I1:", 1),
        Defect::EpochUnchecked => (Scenario::Late, "I4:", 2),
        Defect::AnswersLost => (Scenario::World, "I7:", 1),
        Defect::PreparedDropped => (Scenario::Power, "I8:", 2),
        Defect::PurgedEarly => (Scenario::World, "no readable checkpoint", 2),
        Defect::LogUnsynced => (Scenario::MasterDisks, "I25:", 1),
        Defect::JournalIgnored => (Scenario::MasterDisks, "I25:", 1),
        Defect::JournalOverwritten => (Scenario::MasterDisks, "I25:", 8),
        Defect::ReplacementUnsynced => (Scenario::MasterDisks, "I25:", 1),
        Defect::RenameUnsynced => (Scenario::MasterDisks, "I25:", 1),
        Defect::PositionUnchecked => (Scenario::MasterDisks, "I25:", 7),
        Defect::DamageTruncated => (Scenario::MasterDisks, "I25:", 5),
        Defect::FailedSyncIgnored => (Scenario::MasterDisks, "I25:", 1),
        Defect::PageCacheTrusted => (Scenario::MasterDisks, "I25:", 1),
        Defect::CheckpointUnsynced => (Scenario::MasterDisks, "I25:", 1),
        Defect::LogSpaceNotHeld => (Scenario::MasterDisks, "I25:", 3),
        Defect::RedoJournalIgnored => (Scenario::MasterDisks, "I7:", 2),
        Defect::RebootUnnoticed => (Scenario::MasterDisks, "I7:", 2),
        Defect::WipedMasterCounts => (Scenario::Wipes, "I11:", 1),
        Defect::RollbackUnnoticed => (Scenario::Rollbacks, "I11:", 1),
        Defect::ForeignLogAccepted => (Scenario::Strangers, "I21:", 1),
        Defect::SlowAppendResent => (Scenario::SlowLink, "slow link:", 1),
        Defect::SilentTransfer => (Scenario::SlowLink, "started elections", 1),
        Defect::HistoryUnchecked => (Scenario::EmptyMaster, "I11:", 1),
        Defect::QuorumIgnored => (Scenario::LostQuorum, "I12:", 1),
        Defect::NoWriteBarrier => (Scenario::World, "I14:", history::FIRST_SEED),
        Defect::FragmentsUnverified => (Scenario::Forms, "I16:", 3),
        Defect::ObjectsUnverified => (Scenario::Forms, "I16:", 8),
        Defect::ClaimsIgnored => (Scenario::Clones, "I21:", 3),
        Defect::BackupNotHeld => (Scenario::Backup, "I14:", 1),
        Defect::OwnClockTrusted => (Scenario::WrongClock, "I20:", 1),
        Defect::DeadBytesKept => (Scenario::Tenants, "I22:", 2),
        Defect::AllowanceIgnored => (Scenario::Tenants, "I23:", 2),
        Defect::AlertUnscoped => (Scenario::Tenants, "I23:", 2),
        Defect::HolesUnlisted => (Scenario::Mirrors, "I24:", 1),
        Defect::StickyBitIgnored => (Scenario::Permissions, "permissions:", 1),
        Defect::AclIgnored => (Scenario::Permissions, "permissions:", 1),
        Defect::LeaderLeaseEndless => (Scenario::PausedLeaders, "I5:", 1),
        Defect::LeaderLeaseExtendsSessions => (Scenario::PausedLeaders, "I5:", 19),
        Defect::LostLockUnfenced => (Scenario::Outages, "I18:", 1),
        Defect::TimedOutDataDropped => (Scenario::Outages, "I19:", 7),
    }
}

/// The checkers are worth something: with each of these defects some seed breaks what it should. The recorded
/// seed comes first; a change to the product may move the schedule, and then the search goes on from there.
#[test]
fn defects_are_noticed() {
    let only = std::env::var("DFS_SIM_DEFECT").ok().filter(|_| !seeds::is_short());
    let is_chosen = |defect: &Defect| only.as_ref().is_none_or(|name| *name == format!("{defect:?}"));
    assert!(Defect::ALL.iter().any(is_chosen), "DFS_SIM_DEFECT names no defect");

    for defect in Defect::ALL.into_iter().filter(is_chosen) {
        let (scenario, words, recorded) = shows(defect);
        let run = |seed| seeds::one(scenario, Some(defect), seed);
        let first = number("DFS_SIM_FIRST_SEED").unwrap_or(recorded);
        let noticed = (first..first + DEFECT_SEEDS).find_map(|seed| run(seed).err().map(|why| (seed, why)));
        let (seed, why) =
            noticed.unwrap_or_else(|| panic!("{defect:?} was not noticed by {DEFECT_SEEDS} seeds"));
        assert!(why.contains(words), "{defect:?}, seed {seed}: {why}");

        println!("{defect:?} was noticed by seed {seed}: {}", why.lines().next().unwrap_or_default());
        if seed != recorded {
            println!("NOTE: record seed {seed} for {defect:?} in tests/sim/main.rs to shorten this test");
        }
    }
}

/// A seed that failed fails again: everything that happens comes from it.
#[test]
fn a_seed_run_twice_does_the_same_twice() {
    for (scenario, seed) in [
        (Scenario::World, FIRST_SEED + 2),
        (Scenario::Shared, HISTORIES_FIRST_SEED),
        (Scenario::Power, POWER_FIRST_SEED),
        (Scenario::Wipes, 2),
        (Scenario::MasterDisks, 1),
    ] {
        let first = seeds::once(scenario, seed).unwrap_or_else(|why| panic!("{why}"));
        assert_eq!(Ok(first), seeds::one(scenario, None, seed), "{scenario:?}");
    }
}

#[test]
#[ignore = "run by the others, a process for every seed"]
fn one_seed() {
    let log = tracing_subscriber::EnvFilter::try_from_default_env()
        .unwrap_or_else(|_| tracing_subscriber::EnvFilter::new("off"));
    let said = tracing_subscriber::fmt().with_env_filter(log).with_timer(SimTime);
    said.with_ansi(false).with_writer(std::io::stderr).init();
    seeds::run_here();
}
