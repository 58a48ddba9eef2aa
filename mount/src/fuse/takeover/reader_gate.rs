//! Reader gate: stops the threads that read FUSE requests, while replies can still be sent.
//!
//! The FUSE library cannot stop a reader without closing the device. So a reader parks itself at the end of
//! the STATFS callback, where it holds no unstarted request. The kernel never answers statfs(2) from a cache,
//! so one call for each reader stops them all. Further requests wait in the kernel's queue.

use parking_lot::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

pub use crate::fuse::ops::files::direct_io::arrival::READERS;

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
    fn lock(&self) -> MutexGuard<'_, GateState> {
        self.state.lock()
    }

    pub fn close(&self) {
        self.lock().closed = true;
    }

    pub fn open(&self) {
        self.lock().closed = false;
        self.changed.notify_all();
    }

    pub fn is_open(&self) -> bool {
        !self.lock().closed
    }

    /// Parks the calling reader while the gate is closed.
    pub fn pass(&self) {
        let mut state = self.lock();
        if state.closed {
            state.parked += 1;
            self.changed.notify_all();
            self.changed.wait_while(&mut state, |state| state.closed);
            state.parked -= 1;
            self.changed.notify_all();
        }
    }

    /// Waits until exactly `count` readers are parked. False: the time ran out.
    pub fn wait_for_parked(&self, count: usize, timeout: Duration) -> bool {
        let mut state = self.lock();
        self.changed.wait_while_for(&mut state, |state| state.parked != count, timeout);
        state.parked == count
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
            for _ in 0..*READERS {
                early |= gate.wait_for_parked(*READERS, Duration::from_millis(10));
                scope.spawn(|| gate.pass());
            }
            let parked = gate.wait_for_parked(*READERS, Duration::from_secs(10));
            gate.open();
            assert!(parked && !early);
        });

        assert_eq!(gate.lock().parked, 0);
    }
}
