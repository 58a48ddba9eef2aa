//! The decisions about identities, without I/O: who is recognised, added, changed, revoked and renewed.

use super::{personal, token_rules};
pub(super) use dfs_proto::access::GROUPS_MAX;
use dfs_proto::access::check_name;
use dfs_proto::limits::PATH_MAX;
use dfs_proto::v1::{AccessRow, ChangeIdentityRequest, Cred, IdentityRow, RenewRequest, Role};
use dfs_proto::{FeatureLevel, InodeNo};
use dfs_transport::tls::Subject;
use std::sync::Arc;
use tonic::{Code, Status};

/// The most identities, revoked ones included.
pub(super) const IDENTITIES_MAX: usize = 65_536;

/// The row of an identity that registers itself.
pub fn row_of(subject: &Subject) -> IdentityRow {
    let Subject { id, name, role, issued_ms, authorities, .. } = subject.clone();
    IdentityRow { id, name, role: role.into(), created_ms: issued_ms, authorities, ..IdentityRow::default() }
}

/// A refusal that concerns an identity. It stays the source of its [`Status`], where the audit log finds it.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum IdentityError {
    #[error("the credential of {0} was revoked")]
    Revoked(String),
    #[error("the credential of {0} has expired")]
    Expired(String),
    #[error("the certificate of {0} has expired, and another copy of its credential has been renewed")]
    Superseded(String),
    /// Not final: a master that has just started may have a wrong time.
    #[error("the credential of {0} has expired by the clock of this master, which does not lead")]
    SeemsExpired(String),
    #[error("the personal credential is outdated, because the identity {0} was changed: repeat the command")]
    Changed(String),
    #[error("this needs a credential of your own; the one that a mount of {0} gives its users is for files")]
    Personal(String),
    #[error("this master does not lead, and does not know {0} yet")]
    NotYetKnown(String),
    #[error("the credential of {0} is unknown: was the cluster restored from an older backup?")]
    Unknown(String),
    #[error(
        "this needs the {} role, and the credential of {name} has the {} role",
        needed.name(),
        actual.name()
    )]
    WrongRole { name: String, needed: Role, actual: Role },
    #[error("{0}")]
    InvalidName(String),
    #[error(
        "the rule does not fit the role {}: only machines and users have restrictions, \
         and a user has at most {GROUPS_MAX} groups",
        .0.name()
    )]
    InvalidRule(Role),
    #[error("the identity {0} exists: revoke it, or choose another name")]
    Exists(String),
    #[error("the cluster has {IDENTITIES_MAX} identities")]
    TooMany,
    #[error("there is no identity {0}")]
    NotFound(String),
    #[error("{0} is a mount credential: change the identity that has created it")]
    FollowsParent(String),
    #[error("{0} is no user identity, so it has no groups")]
    HasNoGroups(String),
    #[error("{0} would be left without a group: add another")]
    NeedsGroup(String),
}

impl IdentityError {
    /// The error behind a status that this process has created.
    pub fn behind(status: &Status) -> Option<&Self> {
        std::error::Error::source(status)?.downcast_ref()
    }

    const fn code(&self) -> Code {
        match self {
            Self::Revoked(_) | Self::Expired(_) | Self::Superseded(_) | Self::WrongRole { .. } => {
                Code::PermissionDenied
            }
            Self::NotYetKnown(_) | Self::SeemsExpired(_) => Code::Unavailable,
            Self::Personal(_) => Code::PermissionDenied,
            Self::Unknown(_) | Self::Changed(_) => Code::Unauthenticated,
            Self::InvalidName(_) | Self::InvalidRule(_) => Code::InvalidArgument,
            Self::FollowsParent(_) | Self::HasNoGroups(_) | Self::NeedsGroup(_) => Code::FailedPrecondition,
            Self::Exists(_) => Code::AlreadyExists,
            Self::TooMany => Code::ResourceExhausted,
            Self::NotFound(_) => Code::NotFound,
        }
    }
}

impl From<IdentityError> for Status {
    fn from(error: IdentityError) -> Self {
        let mut status = Self::new(error.code(), error.to_string());
        status.set_source(Arc::new(error));
        status
    }
}

/// The identity behind a valid certificate, given the row with its id.
pub fn recognise(
    row: Option<IdentityRow>,
    subject: &Subject,
    leads: bool,
    now_ms: u64,
) -> Result<IdentityRow, IdentityError> {
    let name = &subject.name;
    match row {
        Some(row) if row.revoked_ms != 0 => Err(IdentityError::Revoked(name.clone())),
        Some(row) if !leads && !row.is_active(now_ms) => Err(IdentityError::SeemsExpired(name.clone())),
        Some(row) if !row.is_active(now_ms) => Err(IdentityError::Expired(name.clone())),
        Some(row) if let Some(personal) = &subject.personal => personal::rules::narrow(row, personal),
        Some(row) if row.role() == subject.role && row.name == *name => Ok(row),
        None if subject.self_registering => Ok(row_of(subject)),
        None if !leads => Err(IdentityError::NotYetKnown(name.clone())),
        _ => Err(IdentityError::Unknown(name.clone())),
    }
}

pub fn check_rule(rule: &IdentityRow) -> Result<(), IdentityError> {
    check_name(&rule.name).map_err(IdentityError::InvalidName)?;

    if rule.fits_role() && rule.path.len() <= PATH_MAX {
        Ok(())
    } else {
        Err(IdentityError::InvalidRule(rule.role()))
    }
}

/// Checks that an identity can be added under `id`. Returns its row if this repeats an earlier request.
pub fn check_addition<'r>(
    all: &'r [IdentityRow],
    id: u64,
    rule: &IdentityRow,
    now_ms: u64,
) -> Result<Option<&'r IdentityRow>, IdentityError> {
    let holds_name = |other: &IdentityRow| other.name == rule.name && other.is_active(now_ms);
    let is_same = |other: &IdentityRow| other.id == id && other.name == rule.name && other.role == rule.role;

    match all.iter().find(|other| other.id == id || holds_name(other)) {
        Some(other) if is_same(other) && other.revoked_ms != 0 => {
            Err(IdentityError::Revoked(rule.name.clone()))
        }
        Some(other) if is_same(other) => Ok(Some(other)),
        Some(_) => Err(IdentityError::Exists(rule.name.clone())),
        None if all.len() >= IDENTITIES_MAX => Err(IdentityError::TooMany),
        None => Ok(None),
    }
}

/// The row with the root and the groups that an admin asks for.
pub fn change(
    row: &IdentityRow,
    request: &ChangeIdentityRequest,
    now_ms: u64,
) -> Result<IdentityRow, IdentityError> {
    let mut new = IdentityRow { user: regroup(row, request)?, ..row.clone() };
    let root = if request.root == InodeNo::ROOT.get() { 0 } else { request.root };
    if request.root != 0 && root != row.root {
        new.root = root;
        new.path = request.path.clone();
        new.former_roots.clear();
        new.root_changed_ms = now_ms;
    }
    check_rule(&new)?;

    if new != *row {
        // The revocation list orders the rules by this time.
        new.changed_ms = now_ms.max(row.changed_ms + 1);
    }
    Ok(new)
}

/// A row with the root and the groups of another.
pub fn with_rule_of(row: IdentityRow, model: &IdentityRow) -> IdentityRow {
    let IdentityRow { root, path, former_roots, user, changed_ms, root_changed_ms, .. } = model.clone();
    IdentityRow { root, path, former_roots, user, changed_ms, root_changed_ms, ..row }
}

fn regroup(row: &IdentityRow, request: &ChangeIdentityRequest) -> Result<Option<Cred>, IdentityError> {
    let ChangeIdentityRequest { groups, added_groups, removed_groups, .. } = request;
    if groups.is_empty() && added_groups.is_empty() && removed_groups.is_empty() {
        return Ok(row.user.clone());
    }

    let user = row.user.as_ref().ok_or_else(|| IdentityError::HasNoGroups(row.name.clone()))?;
    let mut all: Vec<_> = if groups.is_empty() { user.all_groups().collect() } else { groups.clone() };
    all.extend(added_groups);
    all.retain(|gid| !removed_groups.contains(gid));
    Cred::with_groups(user.uid, all).map(Some).ok_or_else(|| IdentityError::NeedsGroup(row.name.clone()))
}

/// The rows that the revocation of a name changes. An admin may know any join token, so its revocation
/// cancels them all.
pub fn revoke(
    mut rows: Vec<IdentityRow>,
    access: &mut AccessRow,
    name: &str,
    now_ms: u64,
) -> Result<Vec<IdentityRow>, IdentityError> {
    rows.retain(|row| row.name == name);
    if rows.is_empty() {
        return Err(IdentityError::NotFound(name.to_owned()));
    }

    rows.retain(|row| row.revoked_ms == 0);
    if rows.iter().any(|row| row.role() == Role::Admin) {
        token_rules::cancel_all(access);
    }

    for row in &mut rows {
        row.revoked_ms = now_ms.max(1);
    }
    Ok(rows)
}

/// `authorities` and `lifetime_ms` are those that a new certificate would get.
pub const fn needs_renewal(subject: &Subject, authorities: u64, lifetime_ms: u64, now_ms: u64) -> bool {
    let lacks_new_authority = subject.authorities < authorities;
    let lasts_too_long = subject.lifetime_ms() > lifetime_ms;
    subject.is_due(now_ms) || lacks_new_authority || lasts_too_long
}

/// The row after a holder has said what its credential file has.
pub fn note_renewal(
    mut row: IdentityRow,
    subject: &Subject,
    request: RenewRequest,
    level: FeatureLevel,
) -> IdentityRow {
    if request.stored {
        row.authorities = row.authorities.max(subject.authorities);
    }
    if level < FeatureLevel::V8 {
        return row;
    }

    row.has_copies |= request.is_copy;
    if request.stored && request.has_replaced && !is_in_grace(&row) {
        row.renewed_ms = row.renewed_ms.max(subject.issued_ms);
    }
    row
}

/// Whether the other copies of a credential still have time to follow a renewal.
pub const fn is_in_grace(row: &IdentityRow) -> bool {
    row.renewed_ms > row.superseding_ms
}

/// The row after the cluster has served for `served_ms` more of its grace period, which lasts `grace_ms`.
pub fn count_grace(mut row: IdentityRow, served_ms: u64, grace_ms: u64) -> IdentityRow {
    row.grace_served_ms += served_ms;
    if row.grace_served_ms >= grace_ms {
        row.superseding_ms = row.renewed_ms;
        row.grace_served_ms = 0;
    }
    row
}

/// Refuses an expired certificate that was left behind: when it was due, or later, another was renewed, and
/// the grace period of that renewal is over.
pub fn check_not_superseded(row: &IdentityRow, subject: &Subject, now_ms: u64) -> Result<(), IdentityError> {
    let is_left_behind = row.superseding_ms > subject.issued_ms && subject.is_due(row.superseding_ms);
    if subject.expires_ms <= now_ms && is_left_behind && !row.has_copies {
        return Err(IdentityError::Superseded(row.name.clone()));
    }
    Ok(())
}

/// The directory whose key a caller gets when it names the inode `seen`. None: it gets none.
pub fn keyed_directory(caller: &IdentityRow, seen: InodeNo) -> Option<InodeNo> {
    match caller.role() {
        Role::Admin => Some(seen),
        Role::Machine if caller.root != 0 && seen == InodeNo::ROOT => Some(InodeNo(caller.root)),
        _ => None,
    }
}

/// Whether a gateway may act as this identity.
pub fn is_delegable(identity: &IdentityRow, now_ms: u64) -> bool {
    identity.is_active(now_ms) && !identity.role().is_node()
}

/// Identities that were created offline may share a name. The oldest keeps the key stable.
pub fn access_key_owner(all: Vec<IdentityRow>, name: &str, now_ms: u64) -> Option<IdentityRow> {
    all.into_iter()
        .filter(|row| row.name == name && is_delegable(row, now_ms))
        .min_by_key(|row| row.created_ms)
}

/// The names of the active identities whose credential files lack this version of the authorities.
pub fn awaiting_renewal(all: Vec<IdentityRow>, authorities: u64, now_ms: u64) -> Vec<String> {
    let waiting = all.into_iter().filter(|row| row.is_active(now_ms) && row.authorities < authorities);
    waiting.map(|row| row.name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::namespace::confinement::AccessRule;
    use dfs_proto::v1::JoinTokenRow;

    const NOW: u64 = 1000;

    fn subject() -> Subject {
        Subject {
            id: 7,
            name: "ann".to_owned(),
            role: Role::Machine,
            issued_ms: NOW,
            expires_ms: NOW + 300,
            authorities: 1,
            self_registering: false,
            delegated: false,
            personal: None,
        }
    }

    fn active() -> IdentityRow {
        row_of(&subject())
    }

    fn revoked() -> IdentityRow {
        IdentityRow { revoked_ms: 1, ..active() }
    }

    fn expired() -> IdentityRow {
        IdentityRow { expires_ms: NOW, ..active() }
    }

    fn with_role(role: Role) -> IdentityRow {
        IdentityRow { role: role.into(), ..active() }
    }

    #[test]
    fn the_row_overrules_even_a_self_registering_certificate() {
        let subject = Subject { self_registering: true, ..subject() };
        assert_eq!(recognise(None, &subject, true, NOW), Ok(active()));
        assert_eq!(recognise(Some(expired()), &subject, true, NOW - 1), Ok(expired()));
        assert_eq!(recognise(Some(expired()), &subject, false, NOW).unwrap_err().code(), Code::Unavailable);

        for (row, error) in [
            (revoked(), IdentityError::Revoked("ann".into())),
            (expired(), IdentityError::Expired("ann".into())),
            (with_role(Role::Admin), IdentityError::Unknown("ann".into())),
            (IdentityRow { name: "bob".into(), ..active() }, IdentityError::Unknown("ann".into())),
        ] {
            assert_eq!(recognise(Some(row), &subject, true, NOW), Err(error));
        }
    }

    #[test]
    fn only_the_leader_is_sure_that_an_identity_is_unknown() {
        let code = |leads| recognise(None, &subject(), leads, NOW).unwrap_err().code();
        assert_eq!(code(true), Code::Unauthenticated);
        assert_eq!(code(false), Code::Unavailable);
    }

    #[test]
    fn a_response_keeps_the_cause_and_a_lookalike_has_none() {
        let response = Status::from(IdentityError::Revoked("ann".into())).into_http::<()>();
        let status = response.extensions().get().unwrap();
        assert_eq!(IdentityError::behind(status), Some(&IdentityError::Revoked("ann".into())));
        assert_eq!(IdentityError::behind(&Status::permission_denied(status.message())), None);
    }

    #[test]
    fn a_rule_must_fit_its_role() {
        let user =
            |uid, groups| IdentityRow { user: Some(Cred { uid, gid: 1, groups }), ..with_role(Role::User) };
        for rule in
            [with_role(Role::Admin), IdentityRow { root: 5, ..active() }, user(1, vec![1; GROUPS_MAX])]
        {
            assert_eq!(check_rule(&rule), Ok(()));
        }

        for rule in [
            with_role(Role::Master),
            with_role(Role::User),
            IdentityRow { read_only: true, ..with_role(Role::Admin) },
            IdentityRow { root_squash: true, ..with_role(Role::Admin) },
            IdentityRow { root: 5, ..with_role(Role::Chunkd) },
            IdentityRow { user: Some(Cred::default()), ..active() },
            IdentityRow { path: vec![b'a'; PATH_MAX + 1].into(), ..active() },
            user(u32::MAX, Vec::new()),
            user(1, vec![u32::MAX]),
            user(1, vec![1; GROUPS_MAX + 1]),
        ] {
            assert_eq!(check_rule(&rule), Err(IdentityError::InvalidRule(rule.role())));
        }
    }

    #[test]
    fn a_user_keeps_a_primary_group() {
        let ann = IdentityRow { user: Cred::with_groups(1, [10, 20]), ..with_role(Role::User) };
        let groups_after = |groups: &[u32], added: &[u32], removed: &[u32]| {
            let request = ChangeIdentityRequest {
                groups: groups.into(),
                added_groups: added.into(),
                removed_groups: removed.into(),
                ..ChangeIdentityRequest::default()
            };
            change(&ann, &request, NOW).map(|row| row.user.unwrap().all_groups().collect::<Vec<_>>())
        };

        assert_eq!(groups_after(&[], &[30, 10], &[]), Ok(vec![10, 20, 30]));
        assert_eq!(groups_after(&[], &[], &[10, 99]), Ok(vec![20]));
        assert_eq!(groups_after(&[30, 10], &[], &[]), Ok(vec![30, 10]));
        assert_eq!(groups_after(&[], &[], &[10, 20]), Err(IdentityError::NeedsGroup("ann".into())));
        assert_eq!(groups_after(&[], &[u32::MAX], &[]), Err(IdentityError::InvalidRule(Role::User)));
    }

    #[test]
    fn only_a_real_change_gets_a_later_time() {
        let row = IdentityRow { root: 5, former_roots: vec![4], changed_ms: NOW + 9, ..active() };
        let to = |root| ChangeIdentityRequest { root, ..ChangeIdentityRequest::default() };

        assert_eq!(change(&row, &to(0), NOW), Ok(row.clone()));
        assert_eq!(change(&row, &to(5), NOW), Ok(row.clone()));
        assert_eq!(
            change(&row, &to(1), NOW),
            Ok(IdentityRow { changed_ms: NOW + 10, root_changed_ms: NOW, ..active() })
        );
        assert_eq!(
            change(&with_role(Role::Admin), &to(5), NOW),
            Err(IdentityError::InvalidRule(Role::Admin))
        );
    }

    #[test]
    fn only_another_root_hides_earlier_snapshots() {
        let sees_snapshot = |row: &IdentityRow| AccessRule::new(row, false).sees_above(NOW + 1, 0);
        let ann = IdentityRow { root: 5, user: Cred::with_groups(7, [7]), ..with_role(Role::User) };

        let add_group = ChangeIdentityRequest { added_groups: vec![8], ..ChangeIdentityRequest::default() };
        assert!(sees_snapshot(&change(&ann, &add_group, NOW + 2).unwrap()));

        let move_root = ChangeIdentityRequest { root: 6, ..ChangeIdentityRequest::default() };
        let moved = change(&ann, &move_root, NOW + 2).unwrap();
        assert!(!sees_snapshot(&moved));
        assert!(!sees_snapshot(&change(&moved, &add_group, NOW + 3).unwrap()));
        assert!(!sees_snapshot(&with_rule_of(ann, &moved)));
    }

    #[test]
    fn a_name_is_free_again_after_its_identity_but_a_key_is_not() {
        let exists = Err(IdentityError::Exists("ann".into()));
        assert_eq!(check_addition(&[active()], 7, &active(), NOW), Ok(Some(&active())));
        assert_eq!(check_addition(&[active()], 8, &active(), NOW), exists);
        assert_eq!(check_addition(&[revoked(), expired()], 8, &active(), NOW), Ok(None));
        assert_eq!(check_addition(&[revoked()], 7, &with_role(Role::Admin), NOW), exists);
        assert_eq!(
            check_addition(&[revoked()], 7, &active(), NOW),
            Err(IdentityError::Revoked("ann".into()))
        );
    }

    #[test]
    fn revoked_identities_count_towards_the_limit() {
        let all = vec![revoked(); IDENTITIES_MAX];
        assert_eq!(check_addition(&all[1..], 8, &active(), NOW), Ok(None));
        assert_eq!(check_addition(&all, 8, &active(), NOW), Err(IdentityError::TooMany));
    }

    #[test]
    fn a_revocation_covers_a_whole_name_and_that_of_an_admin_cancels_tokens() {
        let mut access = AccessRow { join_tokens: vec![JoinTokenRow::default()], ..AccessRow::default() };
        let admin = IdentityRow { name: "bob".into(), ..with_role(Role::Admin) };
        let all = || vec![active(), revoked(), active(), admin.clone()];

        assert_eq!(revoke(all(), &mut access, "eve", NOW), Err(IdentityError::NotFound("eve".into())));
        assert_eq!(revoke(all(), &mut access, "ann", 0), Ok(vec![revoked(); 2]));
        assert_eq!(access.join_tokens.len(), 1);

        revoke(all(), &mut access, "bob", NOW).unwrap();
        assert_eq!(access.join_tokens, []);
    }

    #[test]
    fn age_a_new_authority_or_a_shorter_lifetime_renews_a_certificate() {
        assert!(!needs_renewal(&subject(), 1, 300, NOW + 99));
        assert!(needs_renewal(&subject(), 1, 300, NOW + 100));
        assert!(needs_renewal(&subject(), 2, 300, NOW));
        assert!(needs_renewal(&subject(), 1, 299, NOW));
    }

    #[test]
    fn only_an_expired_certificate_that_missed_its_renewal_is_superseded() {
        let is_refused = |superseding_ms, has_copies, now_ms| {
            check_not_superseded(&IdentityRow { superseding_ms, has_copies, ..active() }, &subject(), now_ms)
                .is_err()
        };
        assert!(is_refused(NOW + 100, false, NOW + 300));
        assert!(!is_refused(NOW + 100, false, NOW + 299));
        assert!(!is_refused(NOW + 100, true, NOW + 300));
        for superseding_ms in [0, NOW, NOW + 99] {
            assert!(!is_refused(superseding_ms, false, NOW + 300));
        }
    }

    #[test]
    fn a_renewal_counts_once_it_is_stored() {
        let renewed_ms = |stored, has_replaced, level| {
            let request = RenewRequest { stored, has_replaced, is_copy: false };
            note_renewal(active(), &subject(), request, level).renewed_ms
        };
        assert_eq!(renewed_ms(true, true, FeatureLevel::V8), NOW);
        assert_eq!(renewed_ms(true, false, FeatureLevel::V8), 0);
        assert_eq!(renewed_ms(false, true, FeatureLevel::V8), 0);
        assert_eq!(renewed_ms(true, true, FeatureLevel::V7), 0);
    }

    #[test]
    fn only_served_time_ends_a_grace_period_and_no_renewal_extends_it() {
        let renew = |row, issued_ms| {
            let request = RenewRequest { stored: true, has_replaced: true, is_copy: false };
            note_renewal(row, &Subject { issued_ms, ..subject() }, request, FeatureLevel::V8)
        };
        let is_refused = |row: &IdentityRow| check_not_superseded(row, &subject(), u64::MAX).is_err();

        let row = count_grace(renew(active(), NOW + 100), 74, 75);
        assert!(!is_refused(&row));

        let row = count_grace(renew(row, NOW + 200), 1, 75);
        assert!(is_refused(&row));
        assert_eq!(row.superseding_ms, NOW + 100);

        let row = renew(row, NOW + 300);
        assert!(is_refused(&row) && is_in_grace(&row));
    }

    #[test]
    fn a_machine_gets_only_the_key_of_the_directory_that_it_is_confined_to() {
        let dir = InodeNo(5);
        let confined = IdentityRow { root: dir.get(), ..active() };
        assert_eq!(keyed_directory(&with_role(Role::Admin), dir), Some(dir));
        assert_eq!(keyed_directory(&confined, InodeNo::ROOT), Some(dir));

        assert_eq!(keyed_directory(&confined, InodeNo(6)), None);
        assert_eq!(keyed_directory(&active(), dir), None);
        assert_eq!(keyed_directory(&active(), InodeNo::ROOT), None);
    }

    #[test]
    fn an_access_key_belongs_to_the_oldest_active_client() {
        let created_at = |created_ms| IdentityRow { created_ms, ..active() };
        let all =
            vec![revoked(), expired(), with_role(Role::Chunkd), created_at(NOW + 2), created_at(NOW + 1)];
        assert_eq!(access_key_owner(all.clone(), "bob", NOW + 2), None);
        assert_eq!(access_key_owner(all, "ann", NOW + 2), Some(created_at(NOW + 1)));
    }

    #[test]
    fn only_active_identities_delay_the_retirement_of_an_authority() {
        let renewed = IdentityRow { authorities: 2, ..active() };
        assert_eq!(awaiting_renewal(vec![active(), revoked(), expired(), renewed], 2, NOW), ["ann"]);
    }
}
