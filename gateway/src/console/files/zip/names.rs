//! The names in a ZIP file. No system may read one as a path that leaves the folder of the extraction.

use percent_encoding::percent_encode_byte;
use std::collections::HashSet;

/// The list of what was left out.
pub const OMISSIONS: &str = "NOT-INCLUDED.txt";

/// A relative path, with `%XX` for each byte that is unsafe or not UTF-8.
pub fn escape(path: &[u8]) -> String {
    let names = path.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
    names.map(escape_name).collect::<Vec<_>>().join("/")
}

fn escape_name(name: &[u8]) -> String {
    // Windows drops trailing dots and spaces.
    let may_mean_parent = name.iter().all(|byte| b". ".contains(byte));

    let mut safe = String::new();
    for chunk in name.utf8_chunks() {
        for letter in chunk.valid().chars() {
            if may_mean_parent || letter.is_ascii_control() || matches!(letter, '\\' | ':') {
                safe.push_str(percent_encode_byte(letter as u8));
            } else {
                safe.push(letter);
            }
        }
        safe.extend(chunk.invalid().iter().copied().map(percent_encode_byte));
    }
    safe
}

/// The names so far that another could equal.
#[derive(Default)]
pub struct Names(HashSet<String>);

impl Names {
    pub fn unique(&mut self, path: &[u8]) -> String {
        let mut name = escape(path);
        let may_collide = name.contains('%') || name.starts_with(OMISSIONS);
        while may_collide && !self.0.insert(name.clone()) {
            name.push('~');
        }
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_names_stay_and_escaped_ones_replace_no_other() {
        let mut names = Names::default();
        assert_eq!(names.unique("/a/é 100%..txt".as_bytes()), "a/é 100%..txt");
        assert_eq!(names.unique(b"C:/..\\x/.. /\n\xff"), "C%3A/..%5Cx/%2E%2E%20/%0A%FF");
        assert_ne!(names.unique(b"a:"), names.unique(b"a%3A"));
        assert_ne!(names.unique(OMISSIONS.as_bytes()), names.unique(OMISSIONS.as_bytes()));
    }

    proptest::proptest! {
        #[test]
        fn no_name_leaves_its_folder(path in r"[./\\: a\x01]{0,12}z") {
            let name = escape(path.as_bytes());
            assert!(!name.contains(['\\', ':', '\x01']));
            assert!(name.split('/').all(|part| !part.trim_end_matches(['.', ' ']).is_empty()));
        }
    }
}
