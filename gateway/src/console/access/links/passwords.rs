//! The passwords of links: their stored form, and the limit on guesses.
//!
//! A hash is the version, a salt of 16 bytes, and 32 bytes of PBKDF2-HMAC-SHA-256. The version fixes the
//! work, because an identity can store any bytes in its own links.
//!
//! PBKDF2 suffices, because a hash is useless without the ticket. Guesses are counted in memory and for each
//! link: at the masters, recipients could write to the Raft log, and by address, many addresses would
//! multiply them.

use crate::http::Failure;
use crate::throttle::Throttle;
use aws_lc_rs::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use dfs_client::v1::LinkId;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;

const VERSION: u8 = 1;
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).expect("not zero");
const SALT_BYTES: usize = 16;
const PASSWORD_BYTES_MAX: usize = 1024;

/// Each link gets this many wrong passwords at once, and then one in each interval.
const GUESSES: u32 = 10;
pub const GUESS_INTERVAL: Duration = Duration::from_secs(30);

fn derive(password: &[u8], salt: [u8; SALT_BYTES]) -> Vec<u8> {
    let mut derived = [0; 32];
    pbkdf2::derive(PBKDF2_HMAC_SHA256, ITERATIONS, &salt, password, &mut derived);
    [&[VERSION], &salt[..], &derived].concat()
}

fn is_right(password: &[u8], hash: &[u8]) -> bool {
    let salt = hash.strip_prefix(&[VERSION]).and_then(<[u8]>::first_chunk);
    salt.is_some_and(|salt| {
        aws_lc_rs::constant_time::verify_slices_are_equal(&derive(password, *salt), hash).is_ok()
    })
}

#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Right,
    Wrong,
    /// The password was not looked at.
    Throttled,
}

/// The lock is held during each hash. So hashes take one core at most, and parallel guesses all count.
pub struct LinkPasswords(Arc<Mutex<Throttle<LinkId>>>);

impl LinkPasswords {
    pub fn new() -> Self {
        Self(Arc::new(Mutex::new(Throttle::with_rate(GUESSES, GUESS_INTERVAL))))
    }

    /// The work runs to its end also if the request is dropped.
    async fn in_turn<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Throttle<LinkId>) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let guesses = Arc::clone(&self.0).lock_owned().await;
        tokio::task::spawn_blocking(move || work(&guesses)).await.map_err(Failure::TransferInterrupted)
    }

    pub async fn hash(&self, password: Vec<u8>) -> Result<Vec<u8>, Failure> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(Failure::bad_request(format!("A password has at most {PASSWORD_BYTES_MAX} bytes.")));
        }
        self.in_turn(move |_| derive(&password, rand::random())).await
    }

    pub async fn check(&self, link: LinkId, password: Vec<u8>, hash: Vec<u8>) -> Result<Verdict, Failure> {
        self.in_turn(move |guesses| {
            if guesses.is_exhausted(link, Instant::now()) {
                Verdict::Throttled
            } else if is_right(&password, &hash) {
                Verdict::Right
            } else {
                guesses.record_failure(link, Instant::now());
                Verdict::Wrong
            }
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_hash_stays_valid_and_a_damaged_one_admits_nobody() {
        // From Python's hashlib.
        let stored = hex::decode(
            "0107070707070707070707070707070707\
            6de7bedeb6828b5465bc8a51648013ad2db93133d15a658457a7ae2eff75e2a9",
        )
        .unwrap();
        assert!(is_right(b"secret", &stored));
        assert!(!is_right(b"Secret", &stored));
        assert!(!is_right(b"secret", &stored[..=SALT_BYTES]));
        assert!(!is_right(b"secret", &[&[2], &stored[1..]].concat()));
    }

    #[tokio::test]
    async fn parallel_guesses_use_up_one_link_only() {
        let passwords = LinkPasswords::new();
        let hash = passwords.hash(b"secret".into()).await.unwrap();
        assert_ne!(hash, passwords.hash(b"secret".into()).await.unwrap());
        let check = |number, hash: &[u8]| {
            passwords.check(LinkId { identity: 1, number }, b"secret".into(), hash.into())
        };

        let verdicts = futures::future::try_join_all((0..3 * GUESSES).map(|_| check(1, b""))).await.unwrap();
        assert_eq!(verdicts.iter().filter(|verdict| **verdict == Verdict::Wrong).count(), GUESSES as usize);
        assert_eq!(check(1, &hash).await.unwrap(), Verdict::Throttled);
        assert_eq!(check(2, &hash).await.unwrap(), Verdict::Right);
    }
}
