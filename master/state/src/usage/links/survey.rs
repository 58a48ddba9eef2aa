//! The survey: counts a new generation of guest counters, inode by inode, while the cluster runs.
//!
//! Commands maintain both generations meanwhile, and quotas are checked against the old one.

use super::guests::{self, Changes, Guests};
use super::has_several_names;
use super::places::Places;
use crate::context::ApplyContext;
use crate::keys::{self, NO_PARENT, tag};
use crate::kv::Tx;
use crate::rows::number;
use crate::usage::totals::{Totals, Weight};
use dfs_proto::InodeNo;
use dfs_proto::v1::{GuestSurvey, LinkState, TreeState};
use std::io;

/// The keys of the parent index that one command reads.
const PAGE: usize = if cfg!(test) { 4 } else { 4096 };

fn replaced_rows(tx: &Tx<'_>, links: LinkState, limit: usize) -> io::Result<Vec<Vec<u8>>> {
    tx.keys(&(keys::table(tag::GUESTS).0, guests::key(links.generation, NO_PARENT, 0)), limit)
}

pub fn is_pending(tx: &Tx<'_>, tree: &TreeState) -> io::Result<bool> {
    let Some(links) = tree.links else { return Ok(false) };
    Ok(links.is_estimate || links.survey.is_some() || !replaced_rows(tx, links, 1)?.is_empty())
}

/// Begins one, in place of any that runs.
pub fn begin(links: &mut LinkState, is_repair: bool) {
    let abandoned = links.survey.unwrap_or_default();
    let generation = links.generation.max(abandoned.generation) + 1;
    links.survey = Some(GuestSurvey { generation, next_ino: 0, is_repair: is_repair || abandoned.is_repair });
    links.is_estimate = false;
}

/// Counts a page, or else deletes replaced rows, or else begins a survey if one is needed.
pub fn step(s: &mut ApplyContext<'_>) -> io::Result<()> {
    let Some(mut links) = s.tree().links else { return Ok(()) };
    let replaced = replaced_rows(&s.tx, links, PAGE)?;

    if let Some(survey) = links.survey {
        links.survey = count_page(s, survey)?.map(|next_ino| GuestSurvey { next_ino, ..survey });
        if links.survey.is_none() {
            links.generation = survey.generation;
        }
    } else if replaced.is_empty() && links.is_estimate {
        begin(&mut links, false);
    }

    for key in replaced {
        s.tx.delete(key);
    }
    s.tree().links = Some(links);
    Ok(())
}

/// Returns the inode that comes next. None: the survey is complete.
fn count_page(s: &mut ApplyContext<'_>, survey: GuestSurvey) -> io::Result<Option<u64>> {
    let tree = s.tree().clone();
    let everything = Totals::of_row(s.directories.get(&s.tx, InodeNo::ROOT)?, &tree);
    if !tree.uses_quotas || everything.further_names == 0 {
        return Ok(None);
    }

    let range = (keys::parent(InodeNo(survey.next_ino), NO_PARENT, &[]), keys::table(tag::PARENT).1);
    let inos = s.tx.collect(&range, PAGE, |key, _| number(key, 0))?;
    let last = inos.last().copied();

    let mut places = Places::default();
    let mut changes = Changes::default();
    // The page may end within the links of its last inode.
    for links in inos.chunk_by(u64::eq).filter(|links| links.len() > 1 || Some(links[0]) == last) {
        let Some(inode) = s.tx.find_inode(InodeNo(links[0]))?.filter(has_several_names) else { continue };
        let weight = Weight::of(&inode);
        for dir in places.hosts(s, &inode)? {
            changes.add_for(dir, weight, Guests::one(weight));
        }
    }

    changes.apply(&mut s.tx, survey.generation)?;
    Ok(inos.get(PAGE - 1).and_then(|last| last.checked_add(1)))
}
