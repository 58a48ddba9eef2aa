//! Blocked lock requests: the only FUSE requests that stay unanswered across a takeover.
//!
//! Both processes hold such a request for a moment, and only one may reply. While the table is frozen, no
//! wait starts or ends.

use dfs_proto::takeover::LockWait;
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use tokio::sync::Notify;

#[derive(Default)]
struct WaitTable {
    /// By request number, which is the order of arrival. Bounded by the kernel, which has one request a
    /// thread.
    waits: BTreeMap<u64, LockWait>,
    frozen: bool,
}

#[derive(Default)]
pub struct LockWaits {
    table: Mutex<WaitTable>,
    thawed: Notify,
}

impl LockWaits {
    fn lock(&self) -> MutexGuard<'_, WaitTable> {
        self.table.lock()
    }

    /// Runs `acquire` as a registered wait. The caller may reply when this returns.
    pub async fn run<T>(&self, wait: LockWait, acquire: impl Future<Output = T>) -> T {
        let unique = wait.unique;
        self.lock().waits.insert(unique, wait);
        self.when_thawed(|_| {}).await;
        let result = acquire.await;
        self.when_thawed(|table| table.waits.remove(&unique)).await;
        result
    }

    async fn when_thawed<T>(&self, act: impl FnOnce(&mut WaitTable) -> T) -> T {
        loop {
            let thawed = self.thawed.notified();
            {
                let mut table = self.lock();
                if !table.frozen {
                    return act(&mut table);
                }
            }
            thawed.await;
        }
    }

    /// Freezes the table and returns its waits.
    pub fn freeze(&self) -> Vec<LockWait> {
        let mut table = self.lock();
        table.frozen = true;
        table.waits.values().copied().collect()
    }

    pub fn thaw(&self) {
        self.lock().frozen = false;
        self.thawed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::pin::pin;
    use tokio::sync::oneshot;

    #[test]
    fn a_lock_granted_while_frozen_is_not_reported_before_the_thaw() {
        let waits = LockWaits::default();
        let wait = LockWait { unique: 8, ..LockWait::default() };
        let (grant, granted) = oneshot::channel();
        let mut waiting = pin!(waits.run(wait, granted));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert_eq!(waits.freeze(), [wait]);
        grant.send(()).expect("it waits");
        assert!(waiting.as_mut().now_or_never().is_none());
        waits.thaw();
        assert_eq!(waiting.now_or_never(), Some(Ok(())));
        assert!(waits.freeze().is_empty());
    }
}
