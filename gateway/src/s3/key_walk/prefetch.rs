//! The ETag of each listed file costs a query, so a listing fetches those of its next page in advance.

use super::Level;
use crate::attributes::Attributes;
use crate::s3::object::Object;
use crate::sorted_dirs::child;
use futures::future::join_all;
use std::sync::Arc;
use tokio::sync::Semaphore;

/// For all tenants together.
static RUNNING: Semaphore = Semaphore::const_new(4);

/// Fills the cache in the background. The page that needs an entry reports its error.
pub(super) fn start(attributes: Arc<Attributes>, end: Level, count: usize) {
    let Ok(running) = RUNNING.try_acquire() else { return };
    tokio::spawn(async move {
        let attributes = &attributes;
        let end = &end;
        join_all((end.next.saturating_sub(1)..end.next + count).map(|index| async move {
            let name = end.names.get(index).filter(|name| !name.ends_with(b"/"))?;
            Object::load(child(&end.dir, name).await.ok()??, attributes).await.ok().map(drop)
        }))
        .await;
        drop(running);
    });
}
