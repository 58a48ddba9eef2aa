//! Reading the directories of a tree, one page at a time.

use crate::Inode;
use dfs_proto::FsResult;
use dfs_proto::v1::DirEntry;
use std::collections::VecDeque;

/// Reads the directories that it is given. The caller adds those that it finds, each with a note of its own,
/// such as the path. Entries may be added and removed meanwhile.
pub struct Walk<Note> {
    pending: VecDeque<Pending<Note>>,
}

struct Pending<Note> {
    dir: Inode,
    note: Note,
    /// Of its next page. None: it has no more.
    cookie: Option<u64>,
}

/// Some entries of a directory.
pub struct Page<Note> {
    /// The directory.
    pub dir: Inode,
    /// What it was added with.
    pub note: Note,
    /// Sorted by name. Their attributes lack the changes that other clients buffer. An error ends the directory.
    pub entries: FsResult<Vec<DirEntry>>,
}

/// What a walk has come to.
pub enum Step<Note> {
    /// More entries of a directory.
    Page(Page<Note>),
    /// The end of a directory. It comes after that of each directory that was added by [`Walk::descend`] since.
    End(Inode, Note),
}

impl<Note> Default for Walk<Note> {
    fn default() -> Self {
        Self { pending: VecDeque::new() }
    }
}

impl<Note: Clone> Walk<Note> {
    /// A walk that begins with this directory.
    #[must_use]
    pub fn of(dir: Inode, note: Note) -> Self {
        Self { pending: [Pending { dir, note, cookie: Some(0) }].into() }
    }

    /// Adds a directory before all others. Such a walk is depth-first, and holds one page for each level.
    pub fn descend(&mut self, dir: Inode, note: Note) {
        self.pending.push_front(Pending { dir, note, cookie: Some(0) });
    }

    /// Adds a directory after all others. Such a walk is breadth-first.
    pub fn enqueue(&mut self, dir: Inode, note: Note) {
        self.pending.push_back(Pending { dir, note, cookie: Some(0) });
    }

    /// The directory of the next page.
    #[must_use]
    pub fn upcoming(&self) -> Option<(&Inode, &Note)> {
        self.pending.iter().find(|next| next.cookie.is_some()).map(|next| (&next.dir, &next.note))
    }

    /// Leaves out the rest of that directory.
    pub fn skip_upcoming(&mut self) {
        if let Some(next) = self.pending.iter_mut().find(|next| next.cookie.is_some()) {
            next.cookie = None;
        }
    }

    /// None: all directories have ended.
    pub async fn step(&mut self) -> Option<Step<Note>> {
        let Pending { dir, note, cookie } = self.pending.pop_front()?;
        let Some(cookie) = cookie else { return Some(Step::End(dir, note)) };

        let page = dir.entries(cookie).await;
        let last = page.as_ref().ok().filter(|page| !page.end).and_then(|page| page.entries.last());
        let cookie = last.map(|entry| entry.cookie);
        self.pending.push_front(Pending { dir: dir.clone(), note: note.clone(), cookie });

        let mut entries = page.map(|page| page.entries);
        if let Ok(entries) = &mut entries {
            entries.sort_by(|a, b| a.name.cmp(&b.name));
        }
        Some(Step::Page(Page { dir, note, entries }))
    }

    /// As [`Walk::step`], without the ends.
    pub async fn next_page(&mut self) -> Option<Page<Note>> {
        loop {
            if let Step::Page(page) = self.step().await? {
                return Some(page);
            }
        }
    }
}

impl Inode {
    /// The inode of one of this directory's entries, with the attributes that were listed.
    #[must_use]
    pub fn listed(&self, entry: &DirEntry) -> Option<Self> {
        entry.attr.map(|attr| Self { fs: self.fs.clone(), attr })
    }
}
