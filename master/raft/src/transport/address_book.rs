//! The address book: where this master looks for each member, and which process it has found there.
//!
//! It decides without I/O. `membership/relocation.rs` runs the protocol.

use crate::codec::SenderRow;
use crate::storage::raft_meta::{self, LogId, StoredMembership};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a process must claim a silent member's id from another address before it counts as that member.
/// An original that is started together with its copy keeps its place.
const MOVE_AFTER: Duration = Duration::from_secs(5);
/// How long an address that still answers is left alone.
const RECHECK_AFTER: Duration = Duration::from_secs(30);
/// How long the status shows a conflict after it was last seen.
const CONFLICT_SHOWN: Duration = Duration::from_secs(3);

/// The refusal of a second process with a member's id. Masters compare the text.
pub const IS_COPY: &str = "another process is running as this master";

#[derive(Default)]
pub struct AddressBook {
    id: u64,
    /// This process.
    own: SenderRow,
    /// The addresses in the settings. They override the membership.
    configured: BTreeMap<u64, String>,
    /// A leaf lock.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The entry of the newest membership.
    membership: Option<LogId>,
    members: BTreeMap<u64, Member>,
    is_copy: bool,
}

/// What is known of a member since its address in the membership last changed.
#[derive(Default)]
struct Member {
    listed: String,
    /// Where it was found instead. This overrides the settings too.
    redirect: Option<String>,
    /// The process that answers at its address.
    holder: Option<SenderRow>,
    /// A process that has claimed its id from another address since the holder last answered.
    claimant: Option<(SenderRow, Instant)>,
    recheck_at: Option<Instant>,
    conflict: Option<(String, Instant)>,
}

/// A member whose process advertises another address than the membership lists.
#[derive(Debug, PartialEq)]
pub struct Move {
    pub id: u64,
    pub listed: String,
    pub process: SenderRow,
}

impl Member {
    fn lasting_claimant(&self) -> Option<&SenderRow> {
        self.claimant.as_ref().filter(|(_, since)| since.elapsed() >= MOVE_AFTER).map(|(process, _)| process)
    }
}

impl AddressBook {
    pub fn new(id: u64, instance: u64, address: String, configured: BTreeMap<u64, String>) -> Self {
        let own = SenderRow { instance, address, ..SenderRow::default() };
        Self { id, own, configured, state: Mutex::default() }
    }

    pub fn configured(&self) -> &BTreeMap<u64, String> {
        &self.configured
    }

    /// Takes over the newest membership.
    pub fn follow(&self, membership: &StoredMembership) {
        let mut state = self.state.lock();
        let mut before = std::mem::take(&mut state.members);
        state.membership = *membership.log_id();
        for (id, node) in membership.nodes() {
            let mut member = before.remove(id).unwrap_or_default();
            if member.listed != node.addr {
                // Without its redirect, outdated settings would apply again.
                let redirect = member.redirect.filter(|address| *address == node.addr);
                member = Member { listed: node.addr.clone(), redirect, ..Member::default() };
            }
            state.members.insert(*id, member);
        }
    }

    /// The members' addresses in the membership.
    pub fn listed(&self) -> BTreeMap<u64, String> {
        self.state.lock().members.iter().map(|(id, member)| (*id, member.listed.clone())).collect()
    }

    /// The listed addresses of the members that have not answered at the different address in the settings.
    pub fn overridden_in_vain(&self) -> Vec<(u64, String)> {
        let is_in_vain = |id: &u64, member: &Member| {
            let is_overridden = self.configured.get(id).is_some_and(|address| *address != member.listed);
            *id != self.id && is_overridden && member.holder.is_none()
        };
        let state = self.state.lock();
        let members = state.members.iter().filter(|(id, member)| is_in_vain(id, member));
        members.map(|(id, member)| (*id, member.listed.clone())).collect()
    }

    /// Where to look for the master that the membership lists at `listed`.
    pub fn address(&self, id: u64, listed: &str) -> String {
        let state = self.state.lock();
        // The copy of a single master must not send its clients to the original.
        if id == self.id && state.members.len() == 1 {
            return self.own.address.clone();
        }
        let redirect = state.members.get(&id).and_then(|member| member.redirect.as_ref());
        redirect.or(self.configured.get(&id)).map_or(listed, String::as_str).to_owned()
    }

    /// What this process says of itself in each message.
    pub fn own(&self) -> SenderRow {
        let state = self.state.lock();
        let is_listed = state.members.get(&self.id).is_some_and(|own| own.listed == self.own.address);
        let listed_by = raft_meta::log_id_row(state.membership.as_ref().filter(|_| is_listed));
        SenderRow { listed_by, is_copy: state.is_copy, ..self.own.clone() }
    }

    pub fn is_copy(&self) -> bool {
        self.state.lock().is_copy
    }

    /// Records that another process has this master's place. Returns whether that is news.
    pub fn set_copy(&self) -> bool {
        !std::mem::replace(&mut self.state.lock().is_copy, true)
    }

    /// The listed address of member `id`, if `sender` has yet to be recognised as that member.
    pub fn unrecognised(&self, id: u64, sender: &SenderRow) -> Option<String> {
        let state = self.state.lock();
        let member = state.members.get(&id)?;
        let is_holder = member.holder.as_ref().is_some_and(|holder| holder.instance == sender.instance);
        // This master can learn of that move only from a leader, which may be the sender.
        let has_missed_move = sender.address != member.listed
            && raft_meta::log_id(sender.listed_by.as_ref()) > state.membership;
        (!is_holder && !has_missed_move).then(|| member.listed.clone())
    }

    fn change(&self, id: u64, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.state.lock().members.get_mut(&id) {
            change(member);
        }
    }

    /// Records the process that has answered at a member's address.
    pub fn recognise(&self, id: u64, process: SenderRow) {
        self.change(id, |member| {
            member.holder = Some(process);
            member.claimant = None;
        });
    }

    /// Looks for a member at the address that this process advertises from now on.
    pub fn redirect(&self, id: u64, process: SenderRow) {
        self.change(id, |member| member.redirect = Some(process.address.clone()));
        self.recognise(id, process);
    }

    /// Records a claim to a silent member's id. Returns whether this master may grant it without a leader:
    /// of two masters it is in every quorum itself, and there can be no leader without the other.
    pub fn claim(&self, id: u64, process: &SenderRow) -> bool {
        let mut state = self.state.lock();
        let is_pair = state.members.len() == 2;
        let Some(member) = state.members.get_mut(&id) else { return false };

        member.holder = None;
        if member.claimant.as_ref().is_none_or(|(earlier, _)| earlier.instance != process.instance) {
            member.claimant = Some((process.clone(), Instant::now()));
            member.recheck_at = None;
        }
        is_pair && member.lasting_claimant().is_some()
    }

    /// The next address that a leader should check and correct.
    pub fn next_move(&self) -> Option<Move> {
        self.state.lock().members.iter().find_map(|(id, member)| {
            let own = (*id == self.id).then_some(&self.own);
            let process = own.or(member.holder.as_ref()).or_else(|| member.lasting_claimant())?;
            let is_due = member.recheck_at.is_none_or(|at| at <= Instant::now());
            (is_due && process.address != member.listed).then(|| Move {
                id: *id,
                listed: member.listed.clone(),
                process: process.clone(),
            })
        })
    }

    /// Sets a move aside that the check did not confirm.
    pub fn postpone_move(&self, id: u64) {
        self.change(id, |member| {
            member.claimant = None;
            member.recheck_at = Some(Instant::now() + RECHECK_AFTER);
        });
    }

    /// Records a warning about a process that has a member's id or address.
    pub fn report_conflict(&self, id: u64, warning: String) {
        self.change(id, |member| member.conflict = Some((warning, Instant::now())));
    }

    /// The recent warnings.
    pub fn conflicts(&self) -> Vec<String> {
        let state = self.state.lock();
        let conflicts = state.members.values().filter_map(|member| member.conflict.as_ref());
        conflicts
            .filter(|(_, at)| at.elapsed() < CONFLICT_SHOWN)
            .map(|(warning, _)| warning.clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::raft_meta::Membership;
    use openraft::{BasicNode, CommittedLeaderId};
    use tokio::time::advance;

    fn membership(index: u64, addresses: &[&str]) -> StoredMembership {
        let nodes: BTreeMap<u64, BasicNode> = (1..).zip(addresses.iter().map(BasicNode::new)).collect();
        let entry = LogId::new(CommittedLeaderId::new(1, 1), index);
        StoredMembership::new(Some(entry), Membership::new(vec![nodes.keys().copied().collect()], nodes))
    }

    fn book(id: u64, instance: u64, address: &str, members: &StoredMembership) -> AddressBook {
        let book = AddressBook::new(id, instance, address.to_owned(), BTreeMap::new());
        book.follow(members);
        book
    }

    #[tokio::test(start_paused = true)]
    async fn a_claim_becomes_a_move_only_while_the_original_stays_silent() {
        let three = membership(5, &["a", "b", "c"]);
        let leader = book(1, 10, "a", &three);
        let moved = book(2, 21, "x", &three).own();
        assert!(!leader.claim(2, &moved));
        assert_eq!(leader.next_move(), None);

        advance(MOVE_AFTER).await;
        assert!(!leader.claim(2, &moved), "of three, only the membership grants it");
        assert_eq!(leader.next_move(), Some(Move { id: 2, listed: "b".to_owned(), process: moved }));

        leader.recognise(2, book(2, 20, "b", &three).own());
        assert_eq!(leader.next_move(), None);
    }

    #[test]
    fn outdated_settings_stay_overridden_when_the_move_is_recorded() {
        let before = membership(5, &["a", "b"]);
        let leader = AddressBook::new(1, 10, "a".to_owned(), BTreeMap::from([(2, "b".to_owned())]));
        leader.follow(&before);
        leader.redirect(2, book(2, 21, "x", &before).own());

        leader.follow(&membership(9, &["a", "x"]));
        assert_eq!(leader.address(2, "x"), "x");
    }

    #[test]
    fn a_process_is_recognised_at_its_address_or_by_a_newer_membership() {
        let before = membership(5, &["a", "b", "c"]);
        let after = membership(9, &["a", "x", "c"]);
        let receiver = book(1, 10, "a", &before);
        let original = book(2, 20, "b", &before).own();
        receiver.recognise(2, original.clone());

        assert_eq!(receiver.unrecognised(2, &original), None);
        assert_eq!(receiver.unrecognised(2, &book(2, 21, "x", &after).own()), None);
        for (address, members) in [("b", &before), ("x", &before), ("y", &after)] {
            assert!(receiver.unrecognised(2, &book(2, 21, address, members).own()).is_some(), "{address}");
        }

        receiver.follow(&after);
        assert_eq!(receiver.unrecognised(2, &original), Some("x".to_owned()));
    }
}
