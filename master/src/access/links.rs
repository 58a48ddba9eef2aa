//! Share links: stores, lists and withdraws them, and removes the rows of those that have ended.
//!
//! A row grants nothing. A gateway reads the file in a session of the link's identity.

use super::link_rules::{LINKS_MAX, Owner};
use super::{AccessControl, internal};
use crate::leader::LeaderResult;
use crate::leader::job::{PeriodicJob, Progress, Total};
use crate::state::access::{self, sharing};
use dfs_proto::v1::{ChangeSharing, CreateLinkRequest, LinkId, LinkPage, ShareLinkRow, system};
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tonic::Status;

/// The rows that one request or one step of the job reads.
const PAGE: usize = 100;
const PAUSE: Duration = Duration::from_millis(50);

const REMOVED: Total = Total("removed_links");

pub(super) fn removal(removed_links: Vec<LinkId>) -> system::Op {
    system::Op::ChangeSharing(ChangeSharing { removed_links, ..ChangeSharing::default() }.into())
}

impl AccessControl {
    fn link_owner(&self, identity: u64) -> io::Result<Owner> {
        let kv = self.namespace.kv();
        Ok(Owner {
            identity: access::identity(&*kv, identity)?,
            keys: sharing::keys_of(&*kv, identity)?,
            now_ms: self.now_ms(),
        })
    }

    pub async fn create_link(
        &self,
        identity: u64,
        request: CreateLinkRequest,
    ) -> Result<ShareLinkRow, Status> {
        self.change_sharing(|_, _, change| {
            let owner = self.link_owner(identity).map_err(internal)?;
            self.check_secret(&owner.keys, &request.proved_secret)?;
            let link = owner.new_link(request)?;

            let stored =
                sharing::links(&*self.namespace.kv(), Some(identity), None, LINKS_MAX).map_err(internal)?;
            if let Some(earlier) = stored.iter().find(|earlier| earlier.id == link.id) {
                let times_aside =
                    ShareLinkRow { created_ms: earlier.created_ms, expires_ms: earlier.expires_ms, ..link };
                let repeat = Some(times_aside).filter(|link| link == earlier);
                return repeat
                    .ok_or_else(|| Status::already_exists("another link has this number: try again"));
            }

            change.removed_links.extend(owner.make_room(&stored)?);
            change.links.push(link.clone());
            Ok(link)
        })
        .await
    }

    /// None: it has ended.
    pub fn link(&self, id: LinkId) -> Result<Option<ShareLinkRow>, Status> {
        let owner = self.link_owner(id.identity).map_err(internal)?;
        let link = sharing::link(&*self.namespace.kv(), id).map_err(internal)?;
        Ok(link.filter(|link| !owner.has_ended(link)))
    }

    /// Divides a page of rows into the valid links and the ended ones.
    fn read_links(
        &self,
        identity: Option<u64>,
        after: Option<LinkId>,
    ) -> io::Result<(LinkPage, Vec<LinkId>)> {
        let rows = sharing::links(&*self.namespace.kv(), identity, after, PAGE)?;
        let mut page = LinkPage { links: Vec::new(), next: rows.get(PAGE - 1).and_then(|last| last.id) };
        let mut ended = Vec::new();

        for link in rows {
            let id = link.id.unwrap_or_default();
            if self.link_owner(id.identity)?.has_ended(&link) {
                ended.push(id);
            } else {
                page.links.push(link);
            }
        }
        Ok((page, ended))
    }

    /// The valid links of one identity, or of all.
    pub fn links(&self, identity: Option<u64>, after: Option<LinkId>) -> Result<LinkPage, Status> {
        self.read_links(identity, after).map(|(page, _)| page).map_err(internal)
    }

    /// The daemons learn of it first: a repeat after a failover would find no row.
    pub async fn withdraw_link(&self, link: ShareLinkRow) -> Result<(), Status> {
        let id = link.id.unwrap_or_default();
        self.note_withdrawal(link);
        self.spread_revocations("the link is not withdrawn yet").await?;

        // An exchange removes the row only at its end, which a daemon that hangs delays.
        if sharing::link(&*self.namespace.kv(), id).map_err(internal)?.is_some() {
            self.propose(removal(vec![id])).await?;
        }
        Ok(())
    }
}

/// The job that removes the rows of ended links.
pub struct LinkExpiry(pub Arc<AccessControl>);

impl PeriodicJob for LinkExpiry {
    const NAME: &'static str = "link-expiry";
    const ACTIVITY: &'static str = "removing ended share links";
    const TICK: Duration = Duration::from_secs(10);

    fn progress(&self) -> Progress {
        Progress::default().total(REMOVED)
    }

    async fn pass(&mut self) -> LeaderResult {
        let mut after = None;
        loop {
            let (page, ended) = self.0.read_links(None, after)?;
            let count = ended.len();
            if count > 0 {
                self.0.master.system(removal(ended)).await?;
                REMOVED.add(count);
            }

            after = page.next;
            if after.is_none() {
                return Ok(());
            }
            tokio::time::sleep(PAUSE).await;
        }
    }
}
