//! The time of a master that does not lead. It checks certificates and identities too, so it takes the
//! leader's time if its own is wrong.

use crate::leader::context::MasterContext;
use crate::leader::upgrade;
use crate::time::TOLERANCE_MS;
use std::sync::Arc;
use std::time::Duration;

const TICK: Duration = Duration::from_secs(1);
const INTERVAL: Duration = Duration::from_secs(30);

/// Runs until the master stops.
pub async fn follow(master: Arc<MasterContext>) {
    let following = async {
        loop {
            let is_set = take_leaders_time(&master).await.is_some();
            tokio::time::sleep(if is_set { INTERVAL } else { TICK }).await;
        }
    };
    tokio::select! {
        biased;
        () = master.stopped() => {}
        () = following => {}
    }
}

async fn take_leaders_time(master: &MasterContext) -> Option<()> {
    let leadership = master.node.leadership();
    let leader = Some(master.leader().leader).filter(|address| !address.is_empty())?;
    if leadership.borrow().leading {
        return None;
    }

    let leader_ms = upgrade::ask_time(master, &leader).await?;
    let machine_ms = master.clock.machine_ms();
    let is_own_right = machine_ms.abs_diff(leader_ms) <= TOLERANCE_MS;

    // While this is borrowed, no term can begin and set the clock.
    let current = leadership.borrow();
    (!current.leading).then(|| master.clock.set(if is_own_right { machine_ms } else { leader_ms }))
}
