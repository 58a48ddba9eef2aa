//! Value formatting for tables and JSON: modes, times, sizes and names.

pub mod accounts;
mod time;

pub use time::{ago, duration, latency, local_time, log_time, utc_seconds, utc_time, utc_time_if_set};

use dfs_client::v1::{Actor, Attr, Kind};

/// A name or path for people: bytes that are not UTF-8 and control characters are escaped, so that no name
/// can move the cursor.
pub fn name(bytes: &[u8]) -> String {
    let mut text = String::with_capacity(bytes.len());
    for part in bytes.utf8_chunks() {
        text.push_str(&dfs_telemetry::logging::escape(part.valid()));
        for byte in part.invalid() {
            text.push_str(&format!("\\x{byte:02x}"));
        }
    }
    text
}

/// What kind of file, in one word.
pub fn kind(kind: Kind) -> &'static str {
    match kind {
        Kind::Unspecified => "unknown",
        Kind::File => "file",
        Kind::Dir => "directory",
        Kind::Symlink => "symlink",
        Kind::Char => "character device",
        Kind::Block => "block device",
        Kind::Fifo => "fifo",
        Kind::Socket => "socket",
    }
}

/// `drwxr-xr-x`, as ls(1) shows it.
pub fn mode(attr: &Attr) -> String {
    let letter = match attr.kind() {
        Kind::Unspecified => '?',
        Kind::File => '-',
        Kind::Dir => 'd',
        Kind::Symlink => 'l',
        Kind::Char => 'c',
        Kind::Block => 'b',
        Kind::Fifo => 'p',
        Kind::Socket => 's',
    };

    let mut text = String::from(letter);
    for (shift, special, set, unset) in [(6, 0o4000, 's', 'S'), (3, 0o2000, 's', 'S'), (0, 0o1000, 't', 'T')]
    {
        let bits = attr.mode >> shift;
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (attr.mode & special != 0, bits & 1 != 0) {
            (true, true) => set,
            (true, false) => unset,
            (false, true) => 'x',
            (false, false) => '-',
        });
    }

    text
}

/// `1.5G`: at most four characters, rounded up as ls -h and df -h do.
pub fn size(bytes: u64) -> String {
    const UNITS: [char; 6] = ['K', 'M', 'G', 'T', 'P', 'E'];

    if bytes < 1024 {
        return bytes.to_string();
    }

    let mut unit = 0;
    let mut scale = 1024_u128;
    let bytes = u128::from(bytes);
    while bytes > scale * 1023 && unit + 1 < UNITS.len() {
        scale *= 1024;
        unit += 1;
    }

    let tenths = (bytes * 10).div_ceil(scale);
    if tenths < 100 {
        format!("{}.{}{}", tenths / 10, tenths % 10, UNITS[unit])
    } else {
        format!("{}{}", bytes.div_ceil(scale), UNITS[unit])
    }
}

/// Text as one field of a line: quoted if it could be taken for several, or for an escape.
pub fn field(bytes: &[u8]) -> String {
    let is_plain = |text: &&str| {
        !text.contains(|one: char| one.is_whitespace() || "\"\\".contains(one)) && name(bytes) == *text
    };
    match std::str::from_utf8(bytes).ok().filter(is_plain) {
        Some("") => "-".to_owned(),
        Some(text) => text.to_owned(),
        None => {
            let escaped: Vec<u8> = bytes
                .iter()
                .flat_map(|byte| b"\"\\".contains(byte).then_some(b'\\').into_iter().chain([*byte]))
                .collect();
            format!("\"{}\"", name(&escaped))
        }
    }
}

/// The identity, uid and address.
pub fn actor_cells(actor: Option<&Actor>) -> [String; 3] {
    let Actor { identity, address, uid } = actor.cloned().unwrap_or_default();
    [identity, uid.map(|uid| uid.to_string()).unwrap_or_default(), address].map(|text| field(text.as_bytes()))
}

/// A chunk daemon's id.
pub fn node_id(node: u64) -> String {
    format!("{node:016x}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_look_as_in_ls() {
        let shown = |kind: Kind, bits| mode(&Attr { kind: kind.into(), mode: bits, ..Attr::default() });
        assert_eq!(shown(Kind::File, 0o644), "-rw-r--r--");
        assert_eq!(shown(Kind::Dir, 0o1777), "drwxrwxrwt");
        assert_eq!(shown(Kind::File, 0o6755), "-rwsr-sr-x");
        assert_eq!(shown(Kind::File, 0o5600), "-rwS-----T");
    }

    #[test]
    fn sizes_take_four_characters() {
        for (bytes, text) in [
            (0, "0"),
            (1023, "1023"),
            (1024, "1.0K"),
            (1025, "1.1K"),
            (10 << 10, "10K"),
            ((1 << 20) - 1, "1.0M"),
            (1 << 40, "1.0T"),
            (u64::MAX, "16E"),
        ] {
            assert_eq!(size(bytes), text);
        }
    }

    #[test]
    fn no_name_can_move_the_cursor() {
        assert_eq!(name(b"a\x1b[2J\n\xffb"), "a\\u{1b}[2J\\n\\xffb");
        assert_eq!(name("grüße".as_bytes()), "grüße");
    }

    #[test]
    fn a_name_cannot_forge_a_field_or_a_line() {
        assert_eq!(field("/a/é".as_bytes()), "/a/é");
        assert_eq!(field(b"/a\" error=x\n\\n\x1b\xff"), r#""/a\" error=x\n\\n\u{1b}\xff""#);
    }
}
