//! Bounded LRU caches for sealed chunks: open files and record indexes.

use super::format::Entry;
use dfs_chunkfile::Indexes;
use dfs_env::DiskFile;
use dfs_proto::ChunkId;
use dfs_proto::limits::{INDEX_ENTRIES, OPEN_FILES};
use lru::LruCache;
use parking_lot::Mutex;
use std::num::NonZeroUsize;
use std::sync::Arc;

/// Identifies a chunk file: the chunk, and a generation that changes when the file is replaced.
pub type FileId = (ChunkId, u64);

/// Open files and indexes, the least recently used go first.
pub struct Cache {
    files: Mutex<LruCache<FileId, Arc<dyn DiskFile>>>,
    indexes: Indexes<FileId>,
}

impl Default for Cache {
    fn default() -> Self {
        // Connections and unsealed chunks need the other descriptors.
        let share = usize::try_from(dfs_env::runtime::open_files_limit() / 4).unwrap_or(usize::MAX);
        let open = NonZeroUsize::new(OPEN_FILES.min(share)).unwrap_or(NonZeroUsize::MIN);
        Self { files: Mutex::new(LruCache::new(open)), indexes: Indexes::new(INDEX_ENTRIES) }
    }
}

impl Cache {
    #[must_use]
    pub fn file(&self, id: FileId) -> Option<Arc<dyn DiskFile>> {
        self.files.lock().get(&id).cloned()
    }

    pub fn keep_file(&self, id: FileId, file: Arc<dyn DiskFile>) {
        self.files.lock().put(id, file);
    }

    #[must_use]
    pub fn index(&self, id: FileId) -> Option<Arc<Vec<Entry>>> {
        self.indexes.get(&id)
    }

    pub fn keep_index(&self, id: FileId, index: Arc<Vec<Entry>>) {
        self.indexes.keep(id, index);
    }

    /// The chunks whose files are open.
    pub fn open_files(&self) -> Vec<FileId> {
        self.files.lock().iter().map(|(id, _)| *id).collect()
    }

    pub fn forget(&self, id: FileId) {
        self.files.lock().pop(&id);
        self.indexes.forget(&id);
    }
}
