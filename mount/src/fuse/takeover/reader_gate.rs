//! Reader gate: stops the threads that read FUSE requests, while replies can still be sent.
//!
//! The FUSE library cannot stop a reader without closing the device. So a reader parks itself at the end of
//! the STATFS callback, where it holds no unstarted request. The kernel never answers statfs(2) from a cache,
//! so one call for each reader stops them all. Further requests wait in the kernel's queue.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// Threads that read requests: two nearly double small operations, more cost more than they bring.
pub const READERS: usize = 2;

#[derive(Default)]
struct GateState {
    closed: bool,
    parked: usize,
}

#[derive(Default)]
pub struct ReaderGate {
    state: Mutex<GateState>,
    changed: Condvar,
}

impl ReaderGate {
    // Every change is a single step: a poisoned state is whole.
    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn close(&self) {
        self.lock().closed = true;
    }

    pub fn open(&self) {
        self.lock().closed = false;
        self.changed.notify_all();
    }

    /// Parks the calling reader while the gate is closed.
    pub fn pass(&self) {
        let mut state = self.lock();
        if state.closed {
            state.parked += 1;
            self.changed.notify_all();
            let opened = self.changed.wait_while(state, |state| state.closed);
            opened.unwrap_or_else(PoisonError::into_inner).parked -= 1;
            self.changed.notify_all();
        }
    }

    /// Waits until exactly `count` readers are parked. False: the time ran out.
    pub fn wait_for_parked(&self, count: usize, timeout: Duration) -> bool {
        let waited = self.changed.wait_timeout_while(self.lock(), timeout, |state| state.parked != count);
        waited.unwrap_or_else(PoisonError::into_inner).0.parked == count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_closed_gate_holds_each_reader_until_it_opens() {
        let gate = ReaderGate::default();
        gate.pass();
        gate.close();
        std::thread::scope(|scope| {
            let mut early = false;
            for _ in 0..READERS {
                early |= gate.wait_for_parked(READERS, Duration::from_millis(10));
                scope.spawn(|| gate.pass());
            }
            let parked = gate.wait_for_parked(READERS, Duration::from_secs(10));
            gate.open();
            assert!(parked && !early);
        });

        assert_eq!(gate.lock().parked, 0);
    }
}
