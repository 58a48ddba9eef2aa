//! The ids of volumes and snapshots, which are also file names.

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The specification's limit for a string.
const BYTES_MAX: usize = 128;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Id(String);

pub fn hash(text: &[u8]) -> String {
    hex::encode(&Sha256::digest(text)[..16])
}

impl Id {
    /// None: the driver has never given out such an id.
    pub fn parse(text: &str) -> Option<Self> {
        let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
        (is_plain && (1..=BYTES_MAX).contains(&text.len()) && !text.starts_with('.'))
            .then(|| Self(text.to_owned()))
    }

    /// The name itself if it can be, so that operators recognise it.
    pub fn of_name(name: &str) -> Self {
        Self::parse(name)
            .filter(|_| !name.starts_with('_'))
            .unwrap_or_else(|| Self(format!("_{}", hash(name.as_bytes()))))
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Display for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_gets_a_file_name_of_its_own() {
        assert_eq!(Id::of_name("pvc-1.a").as_str(), "pvc-1.a");
        for name in ["", "..", ".snapshots", "a/b", "é", "a\n", &"a".repeat(129)] {
            let id = Id::of_name(name);
            assert_eq!((Id::parse(name), Id::parse(id.as_str()).as_ref()), (None, Some(&id)));
            assert_ne!(Id::of_name(id.as_str()), id);
        }
    }
}
