//! Encryption invariants: every data key in use is in the keyring, and exactly the slices of encrypted chunks
//! lie in envelopes. No other row can replace a lost key or envelope, so these faults have no repair.

use crate::check::records::Reference;
use crate::check::{Found, Subject, Violations};
use crate::keyring;
use crate::sort::Proto;
use dfs_proto::v1::ChunkState;

pub fn check_keys(found: &Found, violations: &mut Violations) {
    let current = found.cluster.data_key;
    let newest = keyring::current(&found.keyring);
    violations.unless(current == newest, &Subject::Nothing, || {
        format!("the current data key is {current}, but the newest in the keyring is {newest}")
    });

    for (id, Proto(chunk)) in found.tables.chunks.read() {
        let is_readable =
            chunk.data_key == 0 || found.keyring.keys.iter().any(|key| key.id == chunk.data_key);
        violations.unless(is_readable, &Subject::Nothing, || {
            format!("chunk {id} needs data key {}, which is not in the keyring", chunk.data_key)
        });
    }
}

pub fn check_slice(slice: &Reference, state: &ChunkState, violations: &mut Violations) {
    let Reference { chunk, ino, at, needs, .. } = slice;
    let is_encrypted = state.data_key != 0;
    let matches = needs.fits_envelope.map_or(!is_encrypted, |fits| fits && is_encrypted);
    violations.unless(matches, &Subject::Nothing, || {
        format!("slice at {at} of inode {ino} does not match the encryption of chunk {chunk}")
    });
}
