//! A bound on the calls of one kind that run at a time, with a smaller one for each caller.

use parking_lot::Mutex;
use std::sync::Arc;

/// An identity and a user.
pub type CallerId = (u64, u32);

pub struct Slots {
    command: &'static str,
    total_max: usize,
    caller_max: usize,
    taken: Arc<Mutex<Vec<CallerId>>>,
}

/// It is free again when it is dropped.
pub struct Slot {
    caller: CallerId,
    taken: Arc<Mutex<Vec<CallerId>>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoSlot {
    #[error("`{0}` is running {1} times already")]
    InAll(&'static str, usize),
    #[error("this user is running `{0}` {1} times already")]
    ForCaller(&'static str, usize),
}

impl Slots {
    pub fn new(command: &'static str, total_max: usize, caller_max: usize) -> Self {
        Self { command, total_max, caller_max, taken: Arc::default() }
    }

    pub fn take(&self, caller: CallerId) -> Result<Slot, NoSlot> {
        let mut taken = self.taken.lock();
        if taken.len() >= self.total_max {
            return Err(NoSlot::InAll(self.command, self.total_max));
        }
        if taken.iter().filter(|other| **other == caller).count() >= self.caller_max {
            return Err(NoSlot::ForCaller(self.command, self.caller_max));
        }

        // A machine names its users, so it could otherwise take every slot.
        let of_identity = taken.iter().filter(|other| other.0 == caller.0).count();
        if taken.len() >= self.total_max - self.total_max / 4 && of_identity >= self.caller_max {
            return Err(NoSlot::InAll(self.command, taken.len()));
        }

        taken.push(caller);
        Ok(Slot { caller, taken: Arc::clone(&self.taken) })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut taken = self.taken.lock();
        if let Some(at) = taken.iter().position(|other| *other == self.caller) {
            taken.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_identity_leaves_room_for_others() {
        let slots = Slots::new("x", 8, 2);
        let taken: Vec<_> = (0..8).filter_map(|uid| slots.take((1, uid)).ok()).collect();
        assert_eq!((taken.len(), slots.take((2, 0)).is_ok()), (6, true));
    }

    #[test]
    fn one_caller_leaves_room_for_others() {
        let slots = Slots::new("x", 3, 2);
        let first = slots.take((1, 1)).unwrap();
        let _second = slots.take((1, 1)).unwrap();
        assert_eq!(slots.take((1, 1)).err(), Some(NoSlot::ForCaller("x", 2)));

        let _other = slots.take((1, 2)).unwrap();
        assert_eq!(slots.take((2, 1)).err(), Some(NoSlot::InAll("x", 3)));

        drop(first);
        assert!(slots.take((1, 1)).is_ok());
    }
}
