//! The names of incomplete files. A later run recognises them, and removes what a killed one has left.

const SUFFIX: &[u8] = b".dfs-part";
const STEM_MAX: usize = 200;

pub fn name_for(name: &[u8], random: u64) -> Vec<u8> {
    [b".", stem(name), format!(".{random:016x}").as_bytes(), SUFFIX].concat()
}

/// The part of a name that its temporary name repeats. Some file systems refuse half a character.
pub fn stem(name: &[u8]) -> &[u8] {
    let length = str::from_utf8(name).map_or(STEM_MAX, |text| text.floor_char_boundary(STEM_MAX));
    &name[..length.min(name.len())]
}

/// The stem of a temporary name. None for any other name.
pub fn parse(name: &[u8]) -> Option<&[u8]> {
    let (stem, random) = name.strip_prefix(b".")?.strip_suffix(SUFFIX)?.split_last_chunk::<16>()?;
    stem.strip_suffix(b".").filter(|_| random.iter().all(u8::is_ascii_hexdigit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_temporary_names_are_recognised() {
        assert_eq!(parse(&name_for(b"a", 7)), Some(&b"a"[..]));
        for other in [".a.dfs-part", ".a.0000000000000007.part", ".a.000000000000000x.dfs-part"] {
            assert_eq!(parse(other.as_bytes()), None);
        }
    }

    #[test]
    fn a_long_name_is_cut_between_characters() {
        let name = String::from_utf8(name_for("€".repeat(85).as_bytes(), 7)).unwrap();
        assert!(name.len() <= dfs_proto::limits::NAME_MAX);
    }
}
