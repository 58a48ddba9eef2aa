//! What the names in a rename say about its purpose.
//!
//! `mv f f~` and `mv f.tmp f`, each followed by a new file under the old name, are the same calls. But the
//! new `f` continues the old one, and the new `f.tmp` does not.

/// Extensions, or whole names.
const BACKUP_WORDS: [&str; 7] = ["bak", "backup", "bk", "old", "orig", "prev", "wbk"];
const TEMPORARY_WORDS: [&str; 7] = ["tmp", "temp", "new", "part", "partial", "lock", "crdownload"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The file makes room for its next content.
    Backup,
    /// A temporary file gets its real name.
    Publish,
    Unknown,
}

pub fn purpose(old: &[u8], new: &[u8]) -> Purpose {
    if is_derived(new, old) {
        return Purpose::Backup;
    }
    if is_derived(old, new) {
        return Purpose::Publish;
    }

    match (is_auxiliary(old), is_auxiliary(new)) {
        (false, true) => Purpose::Backup,
        (true, false) => Purpose::Publish,
        _ => Purpose::Unknown,
    }
}

/// Whether `name` is `base` with additions that continue none of its words.
fn is_derived(name: &[u8], base: &[u8]) -> bool {
    let is_boundary = |byte: Option<&u8>| !byte.is_some_and(u8::is_ascii_alphabetic);
    let has_base_at = |at: usize| {
        name[at..].starts_with(base)
            && is_boundary(name[..at].last())
            && is_boundary(name.get(at + base.len()))
    };
    name.len() > base.len() && (0..name.len()).any(has_base_at)
}

fn is_auxiliary(name: &[u8]) -> bool {
    let last_word = name.rsplit(|byte| !byte.is_ascii_alphabetic()).find(|word| !word.is_empty());
    let is_last = |word: &&str| last_word.is_some_and(|last| last.eq_ignore_ascii_case(word.as_bytes()));
    name.ends_with(b"~") || BACKUP_WORDS.iter().chain(&TEMPORARY_WORDS).any(is_last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(old: &str, new: &str) -> Purpose {
        purpose(old.as_bytes(), new.as_bytes())
    }

    #[test]
    fn a_file_steps_aside_to_an_auxiliary_name_and_is_published_from_one() {
        for (real, auxiliary) in [
            ("f", "f~"),
            ("f.txt", "f.txz~"),
            ("f.txt", "f.txt.~12~"),
            ("f.txt", ".f.txt.Xa81bQ"),
            ("f.txt", "F.BAK"),
            ("f.txt", "tmp.4711"),
            ("Cargo.lock", "Cargo.lock~"),
            ("new plan.docx", "~WRL0001.tmp"),
            ("scene.blend", "scene.blend1"),
        ] {
            assert_eq!(of(real, auxiliary), Purpose::Backup, "{auxiliary}");
            assert_eq!(of(auxiliary, real), Purpose::Publish, "{auxiliary}");
        }
    }

    #[test]
    fn other_names_say_nothing() {
        for (old, new) in [("t", "text.txt"), ("f", "f"), ("a.tmp", "b.old"), ("sums.xlsx", "5E1C2000")] {
            assert_eq!(of(old, new), Purpose::Unknown, "{old}");
        }
    }
}
