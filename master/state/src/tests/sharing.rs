//! The rows of share links and keys.

use super::*;
use crate::access::sharing;
use crate::restored::{Base, Restoring};
use dfs_proto::FeatureLevel;
use dfs_proto::v1::{ChangeSharing, IdentityKeysRow, LinkId, ShareLinkRow};

fn link(identity: u64, number: u64) -> ShareLinkRow {
    ShareLinkRow { id: Some(LinkId { identity, number }), ..Default::default() }
}

fn filled() -> World {
    let w = World::new();
    let links = vec![link(1, 5), link(2, 3), link(2, 4), link(3, 9)];
    let keys = vec![IdentityKeysRow { identity: 2, salt: 7, ..Default::default() }];
    w.system(system::Op::ChangeSharing(ChangeSharing { keys, links, ..Default::default() }.into())).unwrap();
    w.check();
    w
}

#[test]
fn no_cursor_leads_to_the_links_of_another_identity() {
    let w = filled();
    let after = |cursor: ShareLinkRow| sharing::links(&w.kv, Some(2), cursor.id, 9).unwrap();
    assert_eq!(after(link(0, 0)), [link(2, 4), link(2, 3)]);
    assert_eq!(after(link(2, 4)), [link(2, 3)]);
    assert_eq!(after(link(3, 10)), []);
    assert_eq!(sharing::links(&w.kv, None, None, 2).unwrap(), [link(1, 5), link(2, 4)]);
}

#[test]
fn a_change_from_an_outdated_read_writes_nothing() {
    let w = filled();
    let outdated = v1::ChangeAccess { access: Some(v1::AccessRow::default()), identities: Vec::new() };
    let change = ChangeSharing { access: Some(outdated), links: vec![link(4, 1)], ..Default::default() };
    let refusal = w.system(system::Op::ChangeSharing(change.into())).unwrap_err();
    assert_eq!(refusal.code, ErrorCode::ErrorConflict);
    assert_eq!(sharing::links(&w.kv, Some(4), None, 9).unwrap(), []);

    assert!(feature_level::check(FeatureLevel::V6, w.log.borrow().last().unwrap()).is_err());
}

#[test]
fn a_restore_keeps_the_rows_and_fsck_finds_a_misplaced_one() {
    for key in
        [keys::key(keys::tag::IDENTITY_KEYS, &[2], &[]), keys::key(keys::tag::SHARE_LINK, &[1, !5], &[])]
    {
        let w = filled();
        let value = w.kv.get(&key).unwrap();
        assert_eq!(
            Restoring::new(Base::of_second(1), false).row(&key, value.clone().unwrap()).unwrap(),
            value
        );

        w.kv.apply(&write_set([(keys::successor(&key), value)])).unwrap();
        assert!(check_invariants(&w.kv)[0].contains("under another key"));
    }
}
