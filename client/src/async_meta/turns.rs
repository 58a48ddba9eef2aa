//! Decides whether the changes of a directory's names take turns or overlap.
//!
//! The client can make a change asynchronous only while no synchronous one is in flight in that directory.
//! If changes always overlapped, the first synchronous one would make all later ones synchronous. So they
//! take turns, and overlap for a while only if many have had to wait for the master anyway.

use dfs_proto::InodeNo;
use std::cell::Cell;
use std::pin::pin;
use std::task::Poll;
use tokio::sync::{Mutex, RwLock};

/// A change that waits adds this to the debt, and one that does not takes 1 off.
const COST_OF_WAIT: u32 = 8;
const DEBT_MAX: u32 = 4 * COST_OF_WAIT;
const OVERLAPPING_CHANGES: u32 = 256;

/// Directories share these by their inode numbers.
const QUEUES: usize = 4093;

/// For a program that changes many names at a time, in one thread.
pub struct DirectoryTurns(Vec<Turns>);

impl Default for DirectoryTurns {
    fn default() -> Self {
        Self(std::iter::repeat_with(Turns::default).take(QUEUES).collect())
    }
}

impl DirectoryTurns {
    /// Runs a change of a directory's names.
    pub async fn run<T>(&self, dir: InodeNo, change: impl Future<Output = T>) -> T {
        self.0[dir.get() as usize % QUEUES].run(Box::pin(change)).await
    }
}

#[derive(Default)]
struct Turns {
    /// Taken before `in_flight`.
    queue: Mutex<()>,
    in_flight: RwLock<()>,
    debt: Cell<u32>,
    /// How many more changes may overlap.
    overlapping: Cell<u32>,
}

impl Turns {
    async fn run<T>(&self, change: impl Future<Output = T>) -> T {
        let turn = self.queue.lock().await;
        if let Some(left) = self.overlapping.get().checked_sub(1) {
            self.overlapping.set(left);
            let _shared = self.in_flight.read().await;
            drop(turn);
            return change.await;
        }

        let _alone = self.in_flight.write().await;
        let mut change = pin!(change);
        if let Poll::Ready(result) = futures::poll!(&mut change) {
            self.debt.update(|debt| debt.saturating_sub(1));
            return result;
        }

        self.debt.update(|debt| debt + COST_OF_WAIT);
        if self.debt.get() >= DEBT_MAX {
            self.debt.set(0);
            self.overlapping.set(OVERLAPPING_CHANGES);
        }
        change.await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many of 50 changes wait, and how many at once, if the first `slow` ones have to.
    async fn waits(slow: u32) -> (u32, u32) {
        let turns = Turns::default();
        let [in_flight, total, most] = [0; 3].map(Cell::new);
        let change = async || {
            if total.get() < slow || in_flight.get() > 0 {
                total.update(|count| count + 1);
                in_flight.update(|count| count + 1);
                most.update(|count| count.max(in_flight.get()));
                tokio::task::yield_now().await;
                in_flight.update(|count| count - 1);
            }
        };
        futures::future::join_all((0..50).map(|_| turns.run(change()))).await;
        (total.get(), most.get())
    }

    #[tokio::test]
    async fn one_wait_does_not_spread_and_many_overlap() {
        assert_eq!(waits(1).await, (1, 1));
        assert!(matches!(waits(50).await, (50, 10..)));
    }
}
