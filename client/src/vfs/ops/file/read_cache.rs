//! A client's read cache, for a program that sizes it.

use crate::data::read::block_cache::BlockCache;
use crate::vfs::Client;
use std::sync::Arc;

impl Client {
    #[doc(hidden)]
    #[must_use]
    pub fn read_cache(&self) -> &Arc<BlockCache> {
        self.inner.data.reader.blocks()
    }
}
