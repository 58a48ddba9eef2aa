//! Skips idle time. The boot and wall clocks of all machines advance together, as if all had been suspended.
//! The cluster time runs with the boot clock, so it sees no jump, and the time counts towards every
//! retention. No process restarts. Timers do not advance: each job finds what is due at its next tick.

use dfs_proto::limits::HEARTBEAT_MS;
use std::cell::Cell;
use std::time::Duration;

pub const HOUR: Duration = Duration::from_secs(3600);
/// The daemons seem dead from a skip until their heartbeats arrive. If skips were whole seconds apart, a job
/// could retry at that moment every time.
const DRIFT: Duration = Duration::from_millis(140);

thread_local! {
    static SKIPPED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// How much time this world has skipped.
pub fn skipped() -> Duration {
    SKIPPED.get()
}

/// All sessions must have ended: the leader takes a skip for a pause, and defers their expiry.
pub async fn skip(time: Duration, masters: &[String], daemons: &[String]) {
    let links = || masters.iter().flat_map(|master| daemons.iter().map(move |daemon| (master, daemon)));
    tokio::time::sleep(DRIFT).await;

    // A heartbeat of each daemon arrives with the skip. Otherwise the later ones would count as dead.
    links().for_each(|(master, daemon)| turmoil::hold(master.as_str(), daemon.as_str()));
    tokio::time::sleep(Duration::from_millis(HEARTBEAT_MS)).await;
    SKIPPED.set(skipped() + time);
    links().for_each(|(master, daemon)| turmoil::release(master.as_str(), daemon.as_str()));
}
