//! Encryption invariants: every data key in use is in the keyring, and exactly the slices of encrypted chunks
//! lie in envelopes. No other row can replace a lost key or envelope, so these faults have no repair.

use super::repairable_faults::Subject;
use super::{Found, Violations};
use crate::state::keyring;
use dfs_proto::v1::{ClusterRow, Envelope};

pub fn check(found: &Found, cluster: &ClusterRow, violations: &mut Violations) {
    let newest = keyring::current(&found.keyring);
    violations.unless(cluster.data_key == newest, Subject::Nothing, || {
        format!("the current data key is {}, but the newest in the keyring is {newest}", cluster.data_key)
    });

    for (id, chunk) in found.chunks.iter().filter(|(_, chunk)| chunk.data_key != 0) {
        violations.unless(
            found.keyring.keys.iter().any(|key| key.id == chunk.data_key),
            Subject::Nothing,
            || format!("chunk {id} needs data key {}, which is not in the keyring", chunk.data_key),
        );
    }

    for ((ino, at), slice) in &found.slices {
        let Some(chunk) = found.chunks.get(&slice.chunk) else { continue };
        let holds_slice = |envelope: Envelope| {
            envelope.start == slice.extent && envelope.contains(slice.chunk_offset, slice.length)
        };
        let matches =
            slice.envelope.is_some() == (chunk.data_key != 0) && slice.envelope.is_none_or(holds_slice);
        violations.unless(matches, Subject::Nothing, || {
            format!("slice at {at} of inode {ino} does not match the encryption of chunk {}", slice.chunk)
        });
    }
}
