//! The parser of the kernel's mount table, proc_pid_mountinfo(5). Paths and options need not be UTF-8.
//!
//! ```text
//! 41 29     0:52   /    /mnt/a\040b rw,noatime    shared:7  - fuse.dfs dfs#c  rw,user_id=0
//! id parent device root mount point mount options tags, 0..n  type     source superblock options
//! ```

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::str::FromStr;

/// The mount table of this process. Reading it never waits for a mounted file system.
pub const OWN: &str = "/proc/self/mountinfo";
/// The file system type of a dfs mount.
pub const DFS_TYPE: &str = "fuse.dfs";

/// Why a line was refused, with the name of the field.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MountinfoError {
    #[error("a line of the mount table has no {0}")]
    Missing(&'static str),
    #[error("a line of the mount table has an invalid {0}")]
    Invalid(&'static str),
}

/// One mount.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry<'a> {
    pub id: u64,
    /// The id of the mount that holds its mount point.
    pub parent: u64,
    /// The major and minor number. Bind mounts of one file system share them.
    pub device: (u32, u32),
    pub fs_type: &'a [u8],
    pub mount_options: Options<'a>,
    /// The options that all mounts of the file system share.
    pub superblock_options: Options<'a>,
    escaped_mount_point: &'a [u8],
}

/// The mounts in a table, oldest first. Malformed lines are skipped.
pub fn entries(table: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    table.split(|byte| *byte == b'\n').filter_map(|line| Entry::parse(line).ok())
}

impl<'a> Entry<'a> {
    /// Parses a line without its line feed.
    ///
    /// # Errors
    /// A field is missing, or a number is invalid.
    pub fn parse(line: &'a [u8]) -> Result<Self, MountinfoError> {
        // Not runs of spaces: the source may be empty.
        let mut fields = line.split(|byte| *byte == b' ');
        let mut next = |name| fields.next().ok_or(MountinfoError::Missing(name));

        let id = parse_number(next("id")?).ok_or(MountinfoError::Invalid("id"))?;
        let parent = parse_number(next("parent")?).ok_or(MountinfoError::Invalid("parent"))?;
        let device = parse_device(next("device")?).ok_or(MountinfoError::Invalid("device"))?;
        next("root")?;
        let escaped_mount_point = next("mount point")?;
        let mount_options = Options(next("mount options")?);

        while next("separator")? != b"-" {}

        let fs_type = next("type")?;
        next("source")?;
        let superblock_options = Options(next("superblock options")?);

        Ok(Self { id, parent, device, fs_type, mount_options, superblock_options, escaped_mount_point })
    }

    #[must_use]
    pub fn mount_point(&self) -> PathBuf {
        OsString::from_vec(unescape(self.escaped_mount_point)).into()
    }

    #[must_use]
    pub fn is_dfs(&self) -> bool {
        self.fs_type == DFS_TYPE.as_bytes()
    }

    #[must_use]
    pub fn is_read_only(&self) -> bool {
        self.mount_options.contains("ro") || self.superblock_options.contains("ro")
    }

    /// The user who mounted a FUSE file system.
    #[must_use]
    pub fn owner(&self) -> Option<u32> {
        parse_number(self.superblock_options.value("user_id")?)
    }
}

/// Options, separated by commas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options<'a>(&'a [u8]);

impl<'a> Options<'a> {
    #[must_use]
    pub fn contains(self, flag: &str) -> bool {
        self.split().any(|option| option == flag.as_bytes())
    }

    /// The value of the option `name=VALUE`, as the kernel wrote it.
    #[must_use]
    pub fn value(self, name: &str) -> Option<&'a [u8]> {
        self.split().find_map(|option| option.strip_prefix(name.as_bytes())?.strip_prefix(b"="))
    }

    fn split(self) -> impl Iterator<Item = &'a [u8]> {
        self.0.split(|byte| *byte == b',')
    }
}

fn parse_number<T: FromStr>(field: &[u8]) -> Option<T> {
    str::from_utf8(field).ok()?.parse().ok()
}

fn parse_device(field: &[u8]) -> Option<(u32, u32)> {
    let (major, minor) = str::from_utf8(field).ok()?.split_once(':')?;
    Some((major.parse().ok()?, minor.parse().ok()?))
}

/// Decodes octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                bytes.push((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'));
                field = rest;
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                field = rest;
            }
            [] => return bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_with_any_tags_and_source() {
        for (tags, source) in [("", "dfs#c"), ("shared:7 ", ""), ("shared:7 master:1 ", "-")] {
            let line =
                format!("41 29 0:52 /a /mnt/a\\040b rw,noatime {tags}- fuse.dfs {source} ro,user_id=7");
            let entry = Entry::parse(line.as_bytes()).unwrap();

            assert_eq!((entry.id, entry.device, entry.owner()), (41, (0, 52), Some(7)));
            assert_eq!(entry.mount_point(), PathBuf::from("/mnt/a b"));
            assert!(entry.is_dfs());
            assert!(entry.mount_options.contains("noatime"));
            assert!(entry.superblock_options.contains("ro"));
        }
    }

    #[test]
    fn options_match_by_their_whole_name() {
        let options = Options(b"errors=remount-ro,rootmode=4,user_ids=1");
        assert!(!options.contains("ro"));
        assert_eq!(options.value("user_id"), None);
    }

    #[test]
    fn an_error_names_the_field() {
        assert_eq!(Entry::parse(b""), Err(MountinfoError::Invalid("id")));
        assert_eq!(Entry::parse(b"1 2 3 / /"), Err(MountinfoError::Invalid("device")));
        assert_eq!(Entry::parse(b"1 2 0:3 / / rw ext4 a rw"), Err(MountinfoError::Missing("separator")));
    }

    #[test]
    fn a_malformed_line_hides_no_other() {
        let table = b"1 0 8:1 / / rw - ext4 a rw\nnonsense\n2 1 0:3 / /\xff rw - fuse.dfs b rw\n";
        let found: Vec<_> = entries(table).map(|entry| (entry.id, entry.is_dfs())).collect();
        assert_eq!(found, [(1, false), (2, true)]);
    }

    #[test]
    fn only_complete_escapes_are_decoded_and_only_once() {
        assert_eq!(unescape(br"\011\012\377\134040"), b"\t\n\xff\\040");
        assert_eq!(unescape(br"\400\089\04"), br"\400\089\04");
    }

    #[test]
    fn every_line_of_the_running_kernel_is_understood() {
        let table = std::fs::read(OWN).unwrap();
        assert_eq!(entries(&table).count(), table.split_inclusive(|byte| *byte == b'\n').count());
    }
}
