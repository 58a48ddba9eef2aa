//! Backdated edits: a program overwrites part of a file, and then puts its modification time back.
//!
//! Size and time then no longer tell the two contents apart, and the gateway derives its ETags from them. So
//! the inode counts such edits, and an S3 record loses what it says about the data.

use crate::context::ApplyContext;
use crate::rows::Inode;
use dfs_proto::tree::S3_XATTR;
use std::io;

const COUNTED_SINCE: u32 = 17;
/// The key in an S3 record (`docs/FORMATS.md`), and one of the same length that no gateway reads.
const CONTENT_KEY: &[u8] = br#""content":{"#;
const EXPIRED_KEY: &[u8] = br#""expired":{"#;

/// Bytes below the file's size are changing. Anything else changes the size.
pub fn note_overwrite(s: &ApplyContext<'_>, file: &mut Inode) {
    file.is_overwritten |= s.batch_version >= COUNTED_SINCE;
}

/// A program has set the modification time. The caller writes the inode.
pub fn note_explicit_time(s: &mut ApplyContext<'_>, file: &mut Inode) -> io::Result<()> {
    if !std::mem::take(&mut file.is_overwritten) {
        return Ok(());
    }
    file.backdated_edits += 1;

    // Clients read the count only from an inode that is not bare. A mirror sets the record of the new data.
    if std::mem::take(&mut file.attr.bare) || s.tx.is_mirroring {
        return Ok(());
    }

    let Some(mut record) = s.tx.xattr(file.ino(), S3_XATTR)? else { return Ok(()) };
    let Some(at) = record.windows(CONTENT_KEY.len()).position(|key| key == CONTENT_KEY) else {
        return Ok(());
    };
    record[at..at + EXPIRED_KEY.len()].copy_from_slice(EXPIRED_KEY);
    s.tx.put_xattr(file.ino(), S3_XATTR, &record)
}

/// The value of the attribute that shows the count.
pub fn shown(file: &Inode) -> Option<Vec<u8>> {
    (file.backdated_edits > 0).then(|| file.backdated_edits.to_string().into_bytes())
}
