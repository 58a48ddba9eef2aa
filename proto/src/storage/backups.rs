//! Automatic backups: the codecs of their names, manifests and signed requests (docs/FORMATS.md).

use crate::token::ClusterKey;
use crate::v1::{
    AutomaticBackup, AutomaticBackupsRow, BackupKey, BackupStoreRequest, SignedBackupStoreRequest,
};
use bytes::Bytes;
use prost::Message;

pub const FEATURE: &str = "an automatic backup";
/// The most bytes of a backup in one message.
pub const PART_BYTES: usize = 2 << 20;

const MANIFEST_MAGIC: &[u8] = b"dfsBMAN1";
const MANIFEST_PURPOSE: &str = "backup manifest";
const REQUEST_PURPOSE: &str = "backup store";
const MAC_BYTES: usize = 16;

impl BackupKey {
    /// The name of its files, without the extension. Names sort by age.
    #[must_use]
    pub fn file_stem(self) -> String {
        format!("{:020}-{:020}", self.term, self.id)
    }

    #[must_use]
    pub fn from_file_stem(stem: &str) -> Option<Self> {
        let (term, id) = stem.split_once('-')?;
        Some(Self { term: term.parse().ok()?, id: id.parse().ok()? }).filter(|key| key.file_stem() == stem)
    }
}

impl AutomaticBackup {
    #[must_use]
    pub const fn key(&self) -> BackupKey {
        BackupKey { term: self.term, id: self.id }
    }

    #[must_use]
    pub const fn is_complete(&self) -> bool {
        self.bytes > 0
    }

    #[must_use]
    pub const fn is_held(&self) -> bool {
        self.held_since_s.is_some()
    }

    #[must_use]
    pub fn to_manifest(&self, key: &ClusterKey) -> Bytes {
        let body = self.encode_to_vec();
        let mac: [u8; MAC_BYTES] = key.mac(MANIFEST_PURPOSE, &body);
        [MANIFEST_MAGIC, &mac, &body].concat().into()
    }

    /// None: it is damaged, or was not made with this key.
    #[must_use]
    pub fn from_manifest(manifest: &[u8], key: &ClusterKey) -> Option<Self> {
        let (mac, body) = manifest.strip_prefix(MANIFEST_MAGIC)?.split_at_checked(MAC_BYTES)?;
        key.verify(MANIFEST_PURPOSE, body, mac).then(|| Self::decode(body).ok())?
    }
}

impl AutomaticBackupsRow {
    /// The complete backups, the oldest first.
    pub fn complete(&self) -> impl DoubleEndedIterator<Item = &AutomaticBackup> {
        self.backups.iter().filter(|backup| backup.is_complete())
    }

    /// The newest complete backup.
    #[must_use]
    pub fn newest(&self) -> Option<&AutomaticBackup> {
        self.complete().next_back()
    }

    #[must_use]
    pub fn incomplete(&self) -> Option<&AutomaticBackup> {
        self.backups.last().filter(|backup| !backup.is_complete())
    }
}

impl SignedBackupStoreRequest {
    #[must_use]
    pub fn new(request: &BackupStoreRequest, key: &ClusterKey) -> Self {
        let request = request.encode_to_vec();
        Self { proof: key.mac(REQUEST_PURPOSE, &request).to_vec().into(), request: request.into() }
    }

    #[must_use]
    pub fn is_signed_with(&self, key: &ClusterKey) -> bool {
        key.verify(REQUEST_PURPOSE, &self.request, &self.proof)
    }

    /// None: it is malformed.
    #[must_use]
    pub fn into_content(self) -> Option<BackupStoreRequest> {
        BackupStoreRequest::decode(self.request).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn key(byte: u8) -> ClusterKey {
        ClusterKey::new(&[byte; 32]).unwrap()
    }

    #[test]
    fn a_request_is_bound_to_its_key_and_its_content() {
        let signed = SignedBackupStoreRequest::new(&BackupStoreRequest::default(), &key(1));
        assert!(signed.is_signed_with(&key(1)));
        assert!(!signed.is_signed_with(&key(2)));
        assert!(!SignedBackupStoreRequest { request: "x".into(), ..signed }.is_signed_with(&key(1)));
    }

    proptest! {
        #[test]
        fn names_and_manifests_round_trip_and_damage_is_detected(
            (term, id, bytes, place) in any::<(u64, u64, u64, prop::sample::Index)>(),
        ) {
            let backup = AutomaticBackup { term, id, bytes, ..Default::default() };
            prop_assert_eq!(BackupKey::from_file_stem(&backup.key().file_stem()), Some(backup.key()));

            let mut manifest = backup.to_manifest(&key(1)).to_vec();
            prop_assert_eq!(AutomaticBackup::from_manifest(&manifest, &key(1)), Some(backup));
            prop_assert_eq!(AutomaticBackup::from_manifest(&manifest, &key(2)), None);

            *place.get_mut(&mut manifest) ^= 1;
            prop_assert_eq!(AutomaticBackup::from_manifest(&manifest, &key(1)), None);
        }
    }
}
