//! The records of the large tables. They have only what the rules need, and omit a value that follows from
//! others unless it is wrong.

use crate::ops::data::replication_factor;
use crate::rows::Inode;
use crate::sort::{Proto, record};
use crate::usage::links::guests::Guests;
use crate::usage::{Totals, Weight};
use dfs_proto::v1::{ClusterRow, ExtentRow, Kind, PreallocationRow, SliceRow};

record!(Totals: bytes, stored_bytes, files, directories, extra_bytes, unnamed_files, named_bytes, unnamed_bytes, further_bytes, further_names, balance, copy_bytes, original_bytes);
record!(Guests: bytes, files);
record!(ExtentRow: length, has_first, first_ino, first_offset, others, dead);

record! {
    pub struct InodeFacts {
        pub ino: u64,
        pub wrong_number: Option<u64>,
        pub wrong_blocks: Option<u64>,
        pub kind: i32,
        pub nlink: u32,
        pub parent: u64,
        pub uid: u32,
        pub gid: u32,
        pub replication_factor: u32,
        pub marks: Marks,
        pub has_versions: bool,
        pub has_snapshots: bool,
        pub is_retained: bool,
        pub trashed: bool,
        pub trash_entries: u64,
        pub target_len: u64,
        pub xattr_bytes: u64,
        /// As in [`Totals`].
        pub extra_bytes: u64,
        /// Its bytes in [`Totals`], if they are not its size.
        pub counted_bytes: Option<u64>,
        /// The data that a quota counts, if that is not its size.
        pub counted_data: Option<u64>,
        pub copy_bytes: u64,
        pub original_bytes: u64,
        pub preallocation: Option<Proto<PreallocationRow>>,
        /// The mapped bytes, if they are not its size.
        pub sparse: Option<u64>,
        pub version: u64,
        pub size: u64,
    }
}

fn unless_equal(value: u64, expected: u64) -> Option<u64> {
    (value != expected).then_some(value)
}

impl InodeFacts {
    pub fn of(ino: u64, inode: &Inode, cluster: &ClusterRow) -> Self {
        let attr = &inode.attr;
        let totals = Totals::of_inode(inode);
        Self {
            ino,
            wrong_number: unless_equal(attr.ino, ino),
            wrong_blocks: unless_equal(attr.blocks, inode.blocks()),
            kind: attr.kind,
            nlink: attr.nlink,
            parent: attr.parent,
            uid: attr.uid,
            gid: attr.gid,
            replication_factor: replication_factor::of(cluster, attr),
            marks: Marks {
                has_acl: attr.has_acl,
                has_default_acl: attr.has_default_acl,
                has_capability: attr.has_capability,
                bare: attr.bare,
            },
            has_versions: attr.versions > 0,
            has_snapshots: attr.has_snapshots,
            is_retained: inode.is_retained(),
            trashed: inode.trashed,
            trash_entries: inode.trash_entries,
            target_len: inode.target.len() as u64,
            xattr_bytes: inode.xattr_bytes,
            extra_bytes: totals.extra_bytes as u64,
            counted_bytes: unless_equal(totals.bytes as u64, attr.size),
            counted_data: unless_equal((totals.named_bytes - totals.extra_bytes) as u64, attr.size),
            copy_bytes: totals.copy_bytes as u64,
            original_bytes: totals.original_bytes as u64,
            preallocation: inode.preallocation.to_row().map(Proto),
            sparse: unless_equal(inode.mapped.get(), attr.size),
            version: attr.version,
            size: attr.size,
        }
    }

    pub fn kind(&self) -> Kind {
        Kind::try_from(self.kind).unwrap_or(Kind::Unspecified)
    }

    pub const fn is_dir(&self) -> bool {
        self.kind == Kind::Dir as i32
    }

    pub const fn is_linked_dir(&self) -> bool {
        self.is_dir() && self.nlink > 0
    }

    pub const fn is_file(&self) -> bool {
        self.kind == Kind::File as i32
    }

    pub const fn is_orphan(&self) -> bool {
        self.nlink == 0 && !self.is_retained
    }

    pub const fn has_several_names(&self) -> bool {
        self.nlink > 1 && !self.is_dir()
    }

    pub fn mapped(&self) -> u64 {
        self.sparse.unwrap_or(self.size)
    }

    pub fn weight(&self) -> Weight {
        let totals = Totals {
            bytes: self.counted_bytes.unwrap_or(self.size).into(),
            stored_bytes: self.mapped().into(),
            files: (!self.is_dir()).into(),
            directories: self.is_dir().into(),
            extra_bytes: self.extra_bytes.into(),
            named_bytes: i128::from(self.counted_data.unwrap_or(self.size)) + i128::from(self.extra_bytes),
            copy_bytes: self.copy_bytes.into(),
            original_bytes: self.original_bytes.into(),
            ..Totals::default()
        };
        Weight { uid: self.uid, gid: self.gid, totals }
    }
}

record! {
    /// The xattr flags of an inode's row.
    pub struct Marks {
        pub has_acl: bool,
        pub has_default_acl: bool,
        pub has_capability: bool,
        /// The inode has no xattrs other than ACLs.
        pub bare: bool,
    }
}

record! {
    /// A directory entry. It sorts as the parent index does.
    pub struct Link {
        pub ino: u64,
        pub dir: u64,
        pub name: Vec<u8>,
        pub wrong_hash: Option<u64>,
        pub kind: i32,
        /// False: `dir` is not a directory, so the entry is unreachable.
        pub is_name: bool,
    }
}

record! {
    /// One row of an xattr.
    pub struct XattrPart {
        pub ino: u64,
        pub name: Vec<u8>,
        pub part: u8,
        pub length: u64,
    }
}

record! {
    pub struct Slice {
        pub ino: u64,
        pub at: u64,
        pub chunk: u64,
        pub extent: u64,
        pub length: u64,
        pub needs: Needs,
    }
}

record! {
    /// What a slice requires of its extent and its chunk.
    pub struct Needs {
        /// None: the slice begins before the extent.
        pub extent_length: Option<u64>,
        /// Whether its envelope holds it. None: it is not encrypted.
        pub fits_envelope: Option<bool>,
    }
}

impl Slice {
    pub fn of(ino: u64, at: u64, row: &SliceRow) -> Self {
        let begins_inside = row.chunk_offset >= row.extent;
        let needs = Needs {
            extent_length: begins_inside.then(|| row.extent_range().end.saturating_sub(row.extent)),
            fits_envelope: row.envelope.map(|envelope| {
                envelope.start == row.extent && envelope.contains(row.chunk_offset, row.length)
            }),
        };
        Self { ino, at, chunk: row.chunk, extent: row.extent, length: row.length, needs }
    }

    pub const fn end(&self) -> u64 {
        self.at.saturating_add(self.length)
    }
}

record! {
    /// A slice, sorted as the users of extents are.
    pub struct Reference {
        pub chunk: u64,
        pub extent: u64,
        pub ino: u64,
        pub at: u64,
        /// The least that the chunk must have.
        pub replication_factor: u32,
        pub needs: Needs,
    }
}
