//! Object Lock as clients see it: the attribute that shows a file's lock, and the flag of a pinned directory.

use crate::v1::Retention;
use crate::v1::retention::Mode;
use std::fmt;

/// The name in errors about the feature level.
pub const FEATURE: &str = "Object Lock";
/// Shows a file's lock as text. `listxattr` omits it, and no system call can set it.
pub const XATTR: &[u8] = b"user.dfs.lock";
/// A pinned directory has this flag, so that no client renames it asynchronously. `SetAttr` can neither set nor
/// clear it, and Linux has no such flag.
pub const FLAG_PINNED: u32 = 1 << 26;

const MODES: [(Mode, &str); 2] = [(Mode::Governance, "governance"), (Mode::Compliance, "compliance")];
const LEGAL_HOLD: &str = "legal-hold";

/// A file's lock. As text it is up to two words, such as `compliance=1893456000000 legal-hold`.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct ObjectLock {
    /// It stays after its date has passed.
    pub retention: Option<Retention>,
    pub legal_hold: bool,
}

impl ObjectLock {
    #[must_use]
    pub const fn new(retention: Option<Retention>, legal_hold: bool) -> Self {
        Self { retention, legal_hold }
    }

    /// Skips the words that a later release has added.
    #[must_use]
    pub fn parse(text: &[u8]) -> Self {
        let text = String::from_utf8_lossy(text);
        let retention = text.split(' ').find_map(|word| {
            let (name, until_ms) = word.split_once('=')?;
            let (mode, _) = MODES.into_iter().find(|(_, known)| *known == name)?;
            Some(Retention { mode: mode.into(), until_ms: until_ms.parse().ok()? })
        });
        Self { retention, legal_hold: text.split(' ').any(|word| word == LEGAL_HOLD) }
    }
}

impl fmt::Display for ObjectLock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let retention = self.retention.and_then(|retention| {
            let (_, name) = MODES.into_iter().find(|(mode, _)| *mode == retention.mode())?;
            Some(format!("{name}={}", retention.until_ms))
        });
        let hold = self.legal_hold.then(|| LEGAL_HOLD.to_owned());
        f.write_str(&retention.into_iter().chain(hold).collect::<Vec<_>>().join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_survives_its_text() {
        let retention = Some(Retention { mode: Mode::Compliance.into(), until_ms: 7 });
        for (lock, text) in [
            (ObjectLock::new(retention, true), "compliance=7 legal-hold"),
            (ObjectLock::new(retention, false), "compliance=7"),
            (ObjectLock::new(None, true), "legal-hold"),
        ] {
            assert_eq!(lock.to_string(), text);
            assert_eq!(ObjectLock::parse(format!("new=1 {text}").as_bytes()), lock);
        }
    }
}
