//! Queries: read-only client requests, answered from the applied state.

mod path;

pub use path::resolve_path;

use super::access::view_scope;
use super::context::{directory, find_dentry};
use super::history::{changes, views};
use super::keys;
use super::kv::{Kv, Tx, at_one_moment};
use super::ops::chunks::locations::chunk_access;
use super::ops::data::slices;
use super::ops::mirrors;
use super::ops::namespace::xattr;
use super::permissions::{self, EXEC, READ, acl};
use super::rows::{Inode, OpResult, answered, corrupt, decode, number, refused};
use bytes::Bytes;
use dfs_proto::limits::{
    DIR_PAGE_MAX, FILE_SIZE_MAX, GET_CHUNKS_MAX, INODES_BESIDE, LAYOUT_SLICES_MAX, NAME_MAX,
};
use dfs_proto::posix::attr::FLAG_APPEND;
use dfs_proto::posix::dir_cookie;
use dfs_proto::tree::{InodeClass, SNAPSHOTS_DIR};
use dfs_proto::v1::answer::Body;
use dfs_proto::v1::query::Op;
use dfs_proto::v1::tree_query::Topic;
use dfs_proto::v1::{self, Attr, Cred, ErrorCode, Kind};
use dfs_proto::{ByteLen, ByteOffset, ChunkId, FsResult, InodeNo};
use std::collections::BTreeSet;
use std::io;
use std::ops::ControlFlow;

/// The maximum number of slices in each prefetched layout.
const PREFETCH_SLICES: u32 = 4;
/// The most fragments in one layout: each adds its address to the response twice.
const LAYOUT_FRAGMENTS_MAX: usize = 8192;

/// The context of a query: the store and the key of the directory hashes.
struct Reader<'k> {
    tx: Tx<'k>,
    cluster: v1::ClusterRow,
    hash_key: [u8; 16],
    /// Where absolute paths begin, and `..` ends.
    root: InodeNo,
}

/// Answers a query; a refusal is a [`Body::Failure`]. The server adds the tokens and the space figures of
/// statfs, because it knows the key and the daemons.
pub fn query(kv: &dyn Kv, cred: &Cred, query: &v1::Query) -> io::Result<v1::Answer> {
    query_below(kv, InodeNo::ROOT, cred, query)
}

/// As [`query()`], for a session whose root is this directory.
pub fn query_below(kv: &dyn Kv, root: InodeNo, cred: &Cred, query: &v1::Query) -> io::Result<v1::Answer> {
    answer_of(views::read(kv, |kv| answer(kv, root, cred, query)))
}

fn answer_of(result: OpResult<Body>) -> io::Result<v1::Answer> {
    let body = match answered(result)? {
        Ok(body) => body,
        Err(error) => Body::Failure(error.into()),
    };
    Ok(v1::Answer { body: Some(body) })
}

fn answer(kv: &dyn Kv, root: InodeNo, cred: &Cred, query: &v1::Query) -> OpResult<Body> {
    let reader = Reader::new(kv, root)?;
    let tx = &reader.tx;
    match query.op.as_ref() {
        Some(Op::Lookup(op)) => reader.lookup(cred, InodeNo(op.parent), &op.name).map(|inode| entry(&inode)),
        Some(Op::GetAttr(op)) => get_attr(tx, op),
        Some(Op::ReadDir(op)) => reader.read_dir(cred, op),
        Some(Op::ReadLink(op)) => read_link(tx, InodeNo(op.ino)),
        Some(Op::GetXattr(op)) => get_xattr(tx, cred, op),
        Some(Op::ListXattr(op)) => list_xattr(tx, cred, InodeNo(op.ino)),
        Some(Op::GetSlices(op)) => {
            let inode = tx.inode(InodeNo(op.ino))?;
            Ok(Body::Layout(layout_of(
                tx,
                &inode,
                op.offset,
                op.length,
                op.max_slices,
                &mut BTreeSet::new(),
            )?))
        }
        Some(Op::StatFs(_)) => Ok(reader.stat_fs()),
        Some(Op::Tree(v1::TreeQuery { ino, cursor, changes: Some(query), .. })) => {
            Ok(Body::Data(changes::page(tx, cred, InodeNo(*ino), query, cursor)?.compressed()?))
        }
        Some(Op::Tree(op)) if op.mirrors => mirrors::report::answer(tx, &reader.cluster, cred, op),
        Some(Op::Tree(op)) if op.accounts.is_some() => {
            super::usage::report::answer(tx, &reader.cluster, cred, op).map(Body::Quotas)
        }
        Some(Op::Tree(op)) if op.topic() == Topic::Space => Ok(reader.stat_fs()),
        Some(Op::Tree(op)) if op.topic() == Topic::Trash && op.trash.is_some() => {
            super::ops::tree_query::trash_page(tx, &reader.cluster, &reader.hash_key, (cred, root), op)
                .map(Body::Trash)
        }
        Some(Op::Tree(op)) => {
            super::ops::tree_query::answer(tx, &reader.cluster, &reader.hash_key, (cred, root), op)
                .map(Body::Tree)
        }
        Some(Op::GetChunks(op)) => get_chunks(tx, op),
        Some(Op::Access(op)) => {
            let inode = tx.inode(InodeNo(op.ino))?;
            if op.mask & permissions::WRITE != 0 && !inode.ino().is_live() {
                return Err(views::read_only().into());
            }
            permissions::require(tx, cred, &inode, op.mask & 7)?;
            Ok(entry(&inode))
        }
        Some(Op::ResolvePath(op)) => reader.resolve(cred, op, &mut Vec::new()).map(|inode| entry(&inode)),
        None => refused(ErrorCode::ErrorNotSupported, "this master does not support the query"),
    }
}

fn entry(inode: &Inode) -> Body {
    Body::Entry(v1::Entry { attr: Some(inode.attr), ..v1::Entry::default() })
}

impl<'k> Reader<'k> {
    fn new(kv: &'k dyn Kv, root: InodeNo) -> OpResult<Self> {
        let tx = Tx::new(kv);
        let key = keys::cluster();
        let Some(cluster) = tx.row::<v1::ClusterRow>(&key)? else {
            return refused(ErrorCode::ErrorUnavailable, "the cluster has not been initialised yet");
        };
        let hash_key = cluster
            .hash_key
            .as_ref()
            .try_into()
            .map_err(|_| corrupt(&key, "a hash key of the wrong length"))?;
        Ok(Self { tx, cluster, hash_key, root })
    }

    fn stat_fs(&self) -> Body {
        let tree = self.cluster.tree.clone().unwrap_or_default();
        Body::StatFs(v1::FsStats {
            files: self.cluster.files.saturating_sub(tree.retained_inodes),
            chunks: self.cluster.chunks,
            live_bytes: self.cluster.live_bytes,
            trash_bytes: tree.trash_bytes,
            ..Default::default()
        })
    }

    fn lookup(&self, cred: &Cred, parent: InodeNo, name: &[u8]) -> OpResult<Inode> {
        let dir = directory(&self.tx, parent)?;
        self.step(cred, dir, name)
    }

    /// Resolves one name in a directory.
    fn step(&self, cred: &Cred, dir: Inode, name: &[u8]) -> OpResult<Inode> {
        permissions::require(&self.tx, cred, &dir, EXEC)?;
        if name.len() > NAME_MAX {
            return Err(ErrorCode::ErrorNameTooLong.into());
        }

        match name {
            b"." => Ok(dir),
            b".." if dir.ino() == self.root => Ok(dir),
            b".." if view_scope::shows_root(&self.tx, self.root, dir.ino())? => Ok(dir),
            // The former parent of a removed directory may have left the subtree.
            b".." if dir.attr.nlink == 0 && self.root != InodeNo::ROOT => {
                Err(ErrorCode::ErrorNotFound.into())
            }
            b".." => self.tx.inode(InodeNo(dir.attr.parent)),
            name => match find_dentry(&self.tx, &self.hash_key, dir.ino(), name)? {
                Some(dentry) => self.named(InodeNo(dentry.ino)),
                None if dir.attr.has_snapshots && name == SNAPSHOTS_DIR => {
                    self.tx.inode(InodeClass::Listing(dir.ino()).number())
                }
                None => Err(ErrorCode::ErrorNotFound.into()),
            },
        }
    }

    fn named(&self, ino: InodeNo) -> OpResult<Inode> {
        let inode = self.tx.find_inode(ino)?;
        Ok(inode.ok_or_else(|| corrupt(&keys::inode(ino), "named, but not there"))?)
    }

    fn read_dir(&self, cred: &Cred, op: &v1::ReadDir) -> OpResult<Body> {
        let dir = directory(&self.tx, InodeNo(op.ino))?;
        permissions::require(&self.tx, cred, &dir, READ)?;
        let wanted = if op.max_entries == 0 { DIR_PAGE_MAX } else { op.max_entries.min(DIR_PAGE_MAX) };
        let (entries, end) = page(&self.tx, dir.ino(), op.cookie, wanted as usize)?;
        let mut page = v1::DirPage { entries, end };
        // The entries' attributes require search permission on the directory.
        if op.plus && permissions::permits(&self.tx, cred, &dir, EXEC)? {
            for entry in &mut page.entries {
                entry.attr = Some(self.named(InodeNo(entry.ino))?.attr);
            }
        }
        Ok(Body::DirPage(page))
    }
}

/// One bounded step towards the next entry of a snapshot's directory: a later cookie that gives the same
/// page. None: the query is cheap as it is, or will be refused.
///
/// # Errors
/// The store's.
pub fn skip_later_names(kv: &dyn Kv, cred: &Cred, op: &v1::ReadDir) -> io::Result<Option<u64>> {
    let skipped = views::read(kv, |kv| -> OpResult<Option<u64>> {
        let tx = Tx::new(kv);
        let dir = InodeNo(op.ino);
        let Some(last) = views::window_end(&tx, dir, op.cookie)? else { return Ok(None) };
        permissions::require(&tx, cred, &directory(&tx, dir)?, READ)?;

        let (entries, _) = page_within(&tx, dir, op.cookie, Some(last), 1)?;
        Ok(entries.is_empty().then_some(last))
    });
    Ok(answered(skipped)?.unwrap_or_default())
}

/// The entries after a cookie, and whether they are the last. Clients take an empty page for the end.
fn page(tx: &Tx<'_>, dir: InodeNo, mut cookie: u64, wanted: usize) -> io::Result<(Vec<v1::DirEntry>, bool)> {
    loop {
        let last = views::window_end(tx, dir, cookie)?;
        let (entries, end) = page_within(tx, dir, cookie, last, wanted)?;
        match last {
            Some(last) if entries.is_empty() => cookie = last,
            _ => return Ok((entries, end && last.is_none())),
        }
    }
}

/// The same up to the cookie `last`. A page exceeds the requested size rather than split entries that share a
/// cookie, because the next page begins after that cookie.
fn page_within(
    tx: &Tx<'_>,
    dir: InodeNo,
    cookie: u64,
    last: Option<u64>,
    wanted: usize,
) -> io::Result<(Vec<v1::DirEntry>, bool)> {
    let (from, to) = keys::dentries_after(dir, cookie.max(dir_cookie::RESERVED));
    let to = last.map_or(to, |last| keys::dentries_after(dir, last).0);
    let mut entries: Vec<v1::DirEntry> = Vec::new();
    let mut failure = None;
    let mut end = true;
    tx.scan(&from, &to, &mut |key, value| {
        let entry = match read_entry(key, value) {
            Ok(entry) => entry,
            Err(error) => {
                failure = Some(error);
                return ControlFlow::Break(());
            }
        };
        if entries.len() >= wanted && entries.last().is_some_and(|last| last.cookie != entry.cookie) {
            end = false;
            return ControlFlow::Break(());
        }

        entries.push(entry);
        ControlFlow::Continue(())
    })?;

    failure.map_or(Ok((entries, end)), Err)
}

fn read_entry(key: &[u8], value: &[u8]) -> io::Result<v1::DirEntry> {
    let row: v1::DentryRow = decode(key, value)?;
    let name = keys::tail(key, 2).ok_or_else(|| corrupt(key, "a dentry without a name"))?;
    let name = Bytes::copy_from_slice(name);
    let cookie = number(key, 1)?;
    Ok(v1::DirEntry { name, ino: row.ino, kind: row.kind, cookie, attr: None })
}

fn get_attr(tx: &Tx<'_>, op: &v1::GetAttr) -> OpResult<Body> {
    let inode = tx.inode(InodeNo(op.ino))?;
    if op.generation != 0 && op.generation != inode.attr.generation {
        return refused(ErrorCode::ErrorStale, "an inode of another generation");
    }
    Ok(entry(&inode))
}

fn read_link(tx: &Tx<'_>, ino: InodeNo) -> OpResult<Body> {
    let inode = tx.inode(ino)?;
    if inode.kind() == Kind::Symlink {
        Ok(Body::Data(inode.target))
    } else {
        refused(ErrorCode::ErrorInvalid, "not a symlink")
    }
}

fn get_xattr(tx: &Tx<'_>, cred: &Cred, op: &v1::GetXattr) -> OpResult<Body> {
    let inode = tx.inode(InodeNo(op.ino))?;
    if op.name == dfs_proto::tree::BLOCKS_XATTR
        && let Some(blocks) = views::blocks_xattr(tx, inode.ino())?
    {
        return Ok(Body::Data(blocks.into()));
    }

    xattr::may_read(tx, cred, &inode, &op.name)?;
    match xattr::value(tx, &inode, &op.name)? {
        Some(value) => Ok(Body::Data(value.into())),
        None => Err(ErrorCode::ErrorNoData.into()),
    }
}

fn list_xattr(tx: &Tx<'_>, cred: &Cred, ino: InodeNo) -> OpResult<Body> {
    let inode = tx.inode(ino)?;
    let names = xattr::visible_names(tx, cred, inode.ino())?;
    Ok(Body::Names(v1::Names { names: names.into_iter().map(Bytes::from).collect() }))
}

fn get_chunks(tx: &Tx<'_>, op: &v1::GetChunks) -> OpResult<Body> {
    if op.chunks.len() > GET_CHUNKS_MAX {
        return refused(ErrorCode::ErrorInvalid, "too many chunks in one query");
    }

    let mut chunks = Vec::with_capacity(op.chunks.len());
    for (id, at) in op.chunks.iter().copied().map(ChunkId).zip(op.offsets.iter().copied().map(ByteOffset)) {
        // Clients may send any offset, including the largest one, so saturate.
        let next_byte = ByteOffset(at.get().saturating_add(1));
        let slices = slices::overlapping(tx, InodeNo(op.ino), at, next_byte, 1)?;
        if slices.iter().all(|(_, row)| ChunkId(row.chunk) != id) {
            continue;
        }
        // One that is missing was dropped or compacted: the client asks for the slices again.
        if let Some(state) = tx.find_chunk(id)? {
            chunks.push(chunk_access(tx, &state)?);
        }
    }

    Ok(Body::Chunks(v1::Chunks { chunks }))
}

/// The slices of a file range and the locations of their chunks, without tokens, for the response to an open.
pub fn layout(
    kv: &dyn Kv,
    ino: InodeNo,
    offset: u64,
    length: u64,
    max: u32,
) -> io::Result<FsResult<v1::Layout>> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let layout = |inode| layout_of(&tx, &inode, offset, length, max, &mut BTreeSet::new());
        answered(tx.inode(ino).and_then(layout))
    })
}

/// Layout prefetch: the first slices of the files created just before and after an inode, if the caller may
/// read them and they are `wanted`. Each chunk is listed once, without a token.
///
/// # Errors
/// The store's.
pub fn prefetched_layouts(
    kv: &dyn Kv,
    cred: &Cred,
    ino: InodeNo,
    wanted: impl FnMut(InodeNo) -> bool,
) -> io::Result<Vec<v1::Layout>> {
    at_one_moment(kv, |kv| find_prefetch_layouts(&Tx::new(kv), cred, ino, wanted))
}

fn find_prefetch_layouts(
    tx: &Tx<'_>,
    cred: &Cred,
    ino: InodeNo,
    mut wanted: impl FnMut(InodeNo) -> bool,
) -> io::Result<Vec<v1::Layout>> {
    let first = ino.get() - ino.get() % INODES_BESIDE;
    let range = (keys::inode(InodeNo(first)), keys::inode(InodeNo(first.saturating_add(INODES_BESIDE))));
    let inodes = tx.collect(&range, usize::MAX, |key, value| Inode::from_row(key, decode(key, value)?))?;
    let mut layouts = Vec::new();
    let mut included = BTreeSet::new();

    for inode in inodes {
        let attr = &inode.attr;
        let is_worth_prefetching = attr.kind() == Kind::File && attr.size > 0 && attr.nlink > 0;
        if !is_worth_prefetching || inode.ino() == ino {
            continue;
        }
        if !permissions::permits(tx, cred, &inode, READ)? || !wanted(inode.ino()) {
            continue;
        }
        // An error in one of these files is reported when it is opened.
        layouts.extend(layout_of(tx, &inode, 0, attr.size, PREFETCH_SLICES, &mut included).ok());
    }

    Ok(layouts)
}

/// `included`: the chunks already listed for the caller. This layout's chunks are added to it.
fn layout_of(
    tx: &Tx<'_>,
    inode: &Inode,
    offset: u64,
    length: u64,
    max: u32,
    included: &mut BTreeSet<ChunkId>,
) -> OpResult<v1::Layout> {
    let limit = if max == 0 { LAYOUT_SLICES_MAX } else { max.min(LAYOUT_SLICES_MAX) } as usize;
    let from = ByteOffset(offset);
    let to = ByteOffset(offset.saturating_add(length).min(FILE_SIZE_MAX));
    // Beyond its size, a view would only skip what was appended later.
    let end = if inode.ino().is_live() { to } else { to.min(ByteOffset(inode.attr.size)) };
    let found = slices::overlapping(tx, inode.ino(), from, end, limit)?;

    let mut complete_to = to.max(from);
    if found.len() == limit
        && let Some((at, last)) = found.last()
    {
        complete_to = *at + ByteLen(last.length);
    }

    let mut chunks = Vec::new();
    let mut slices = Vec::with_capacity(found.len());
    let mut fragments = 0;
    for (at, row) in found {
        if fragments >= LAYOUT_FRAGMENTS_MAX {
            complete_to = at;
            break;
        }

        let id = ChunkId(row.chunk);
        if included.insert(id) {
            let state = tx
                .find_chunk(id)?
                .ok_or_else(|| corrupt(&keys::chunk(id), "named by a slice, but not there"))?;
            fragments += state.form().width();
            chunks.push(chunk_access(tx, &state)?);
        }

        slices.push(v1::Slice {
            file_offset: at.get(),
            chunk: row.chunk,
            chunk_offset: row.chunk_offset,
            length: row.length,
            envelope: row.envelope,
        });
    }

    Ok(v1::Layout { slices, chunks, complete_to: complete_to.get(), attr: Some(inode.attr) })
}

/// The read and write access of a client that reclaims an open file: what its user could open now, or owns.
/// An open thus survives a failover unless the user lost the permission meanwhile.
/// `runs_programs`: the client may read what its user may execute.
pub fn access_of_holder(
    kv: &dyn Kv,
    ino: InodeNo,
    reader: Option<&Cred>,
    writer: Option<&Cred>,
    runs_programs: bool,
) -> io::Result<(bool, bool)> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(inode) = tx.find_inode(ino)?.filter(|inode| !inode.is_retained()) else {
            return Ok((false, false));
        };

        let writer = writer.filter(|_| ino.is_live());
        let may = |cred: Option<&Cred>, mask| match cred {
            Some(cred) if !view_scope::may_open(&tx, cred, ino)? => Ok(false),
            Some(cred) if permissions::owns(cred, &inode.attr) => Ok(true),
            Some(cred) => permissions::permits(&tx, cred, &inode, mask),
            None => Ok(false),
        };

        let executes = runs_programs && may(reader, EXEC)?;
        Ok((executes || may(reader, READ)?, may(writer, permissions::WRITE)?))
    })
}

/// An inode's ACLs, which anyone who can reach it may read. None: it is gone.
///
/// # Errors
/// The store's.
pub fn acls_of(kv: &dyn Kv, ino: InodeNo) -> io::Result<Option<v1::InodeAcls>> {
    views::read(kv, |kv| {
        let tx = Tx::new(kv);
        let Some(Inode { attr, .. }) = tx.find_inode(ino)? else { return Ok(None) };

        let access = if attr.has_acl { tx.xattr(ino, acl::ACCESS)? } else { None };
        let default = if attr.has_default_acl { tx.xattr(ino, acl::DEFAULT)? } else { None };
        Ok(Some(v1::InodeAcls {
            ino: ino.get(),
            version: attr.version,
            access: access.unwrap_or_default().into(),
            default: default.unwrap_or_default().into(),
        }))
    })
}

/// Whether the caller may open the inode like this: open(2)'s own checks.
pub fn check_open(kv: &dyn Kv, cred: &Cred, open: &v1::Open) -> io::Result<FsResult<Attr>> {
    answered(views::read(kv, |kv| may_open(&Tx::new(kv), cred, open)))
}

fn may_open(tx: &Tx<'_>, cred: &Cred, open: &v1::Open) -> OpResult<Attr> {
    let inode = tx.inode(InodeNo(open.ino))?;
    match inode.kind() {
        Kind::Dir if open.write => return Err(ErrorCode::ErrorIsDir.into()),
        Kind::Symlink => return Err(ErrorCode::ErrorLoop.into()),
        _ => {}
    }

    if !open.read && !open.write && !open.exec {
        return refused(ErrorCode::ErrorInvalid, "an open for neither reading nor writing");
    }
    if open.write && !inode.ino().is_live() {
        return Err(views::read_only().into());
    }
    if !view_scope::may_open(tx, cred, inode.ino())? {
        return Err(ErrorCode::ErrorAccess.into());
    }

    // Executing a file does not require read permission.
    let read = open.read && !open.exec;
    for (asked, mask) in
        [(read, permissions::READ), (open.write, permissions::WRITE), (open.exec, permissions::EXEC)]
    {
        if asked {
            permissions::require_or_own(tx, cred, &inode, mask)?;
        }
    }

    if open.write && !open.append && inode.has_flag(FLAG_APPEND) {
        return refused(ErrorCode::ErrorNotPermitted, "the append-only flag is set");
    }
    Ok(inode.attr)
}
