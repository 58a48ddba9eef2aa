//! The quotas and schedules that a mirror lists, stores and applies.

use super::*;
use dfs_proto::quota::Account;
use dfs_proto::v1::mirror_row::State;
use dfs_proto::v1::tree_setting::Value;
use dfs_proto::v1::{MirrorRow, StoredSettings, TreeSetting};
use mutation::Op;

fn claimed(w: &World, name: &str) -> u64 {
    let top = w.dir_in(ROOT, name);
    let claim = v1::MirrorClaim { first: Some(MirrorRow::default()), displaces: false };
    w.mutate(&root(), MirrorOp::Claim(claim).on(InodeNo(top), None)).unwrap();
    top
}

fn quota(account: Account) -> TreeSetting {
    let allowance = Some(v1::SetAllowance { bytes: Some(5), ..Default::default() });
    let quota = v1::QuotaSetting { account: account.number(), bytes: Some(9), files: None, allowance };
    TreeSetting { value: Some(Value::Quota(quota)), ..Default::default() }
}

fn apply(w: &World, dir: u64, setting: &TreeSetting) -> FsResult<answer::Body> {
    w.mutate(&root(), Op::Tree(setting.applied_to(InodeNo(dir))))
}

fn in_force(w: &World, ino: u64) -> Vec<TreeSetting> {
    let mut all = Vec::new();
    let mut cursor = Bytes::new();
    for _ in 0..PAGES_MAX {
        let mirror_settings = Some(v1::MirrorSettingsQuery::default());
        let query = v1::TreeQuery { ino, mirrors: true, mirror_settings, cursor, ..Default::default() };
        let page =
            v1::MirrorReport::decode(data_of(&w.kv, &root(), query).unwrap()).unwrap().in_force.unwrap();

        all.extend(page.settings);
        if page.next.is_empty() {
            return all;
        }
        cursor = page.next;
    }
    panic!("the list does not end")
}

fn store(dir: u64, data: Vec<u8>) -> Op {
    MirrorOp::Store(StoredSettings { id: StoredSettings::id_of(&data), data: data.into() })
        .on(InodeNo(dir), None)
}

#[test]
fn what_is_applied_is_listed_again_in_pages_and_only_below_its_directory() {
    let w = settled();
    let other = claimed(&w, "other");
    apply(&w, other, &quota(Account::All)).unwrap();

    let top = claimed(&w, "top");
    let schedule = Value::Schedule(v1::ScheduleSetting { daily: 2, uid: 7, ..Default::default() });
    let schedule = TreeSetting { value: Some(schedule), author_root: Some(1), ..Default::default() };
    let delegated = TreeSetting { author_root: Some(0), ..quota(Account::All) };

    let mut expected = Vec::new();
    for name in ["a", "b", "c"] {
        let dir = w.dir_in(top, name);
        let users = (1..=5).map(|uid| quota(Account::User(uid)));
        for setting in [schedule.clone(), delegated.clone()].into_iter().chain(users) {
            apply(&w, dir, &setting).unwrap();
            expected.push(TreeSetting { dir, path: name.into(), ..setting });
        }
    }

    assert_eq!(in_force(&w, top), expected);
    w.check();
}

#[test]
fn only_the_session_with_the_claim_stores_and_applies_settings() {
    let mut w = settled();
    let top = claimed(&w, "top");
    assert_eq!(code(apply(&w, ROOT, &quota(Account::All))), ErrorCode::ErrorReadOnly);

    w.session = w.open_session();
    assert_eq!(code(apply(&w, top, &quota(Account::All))), ErrorCode::ErrorReadOnly);
    assert_eq!(code(w.mutate(&root(), store(top, vec![1]))), ErrorCode::ErrorReadOnly);
}

#[test]
fn lists_are_bounded_and_end_with_the_row_that_needs_them() {
    let w = settled();
    let top = claimed(&w, "top");
    assert_eq!(code(w.mutate(&root(), store(top, vec![0; 2 << 20]))), ErrorCode::ErrorTooBig);
    assert!((0..12).all(|byte| w.mutate(&root(), store(top, vec![byte])).is_ok()));
    assert_eq!(code(w.mutate(&root(), store(top, vec![12]))), ErrorCode::ErrorNoSpace);

    let last = Some(v1::MirrorPass { settings: Some(StoredSettings::id_of(&[3])), ..Default::default() });
    let row = MirrorRow { state: State::Promoted.into(), last, ..Default::default() };
    w.mutate(&root(), MirrorOp::Save(row).on(InodeNo(top), None)).unwrap();
    assert_eq!(w.count_rows(keys::tag::MIRROR), 2);
    w.check();

    w.unlink(&root(), ROOT, "top", true).unwrap();
    assert_eq!(w.count_rows(keys::tag::MIRROR), 0);
}

#[test]
fn settings_need_level_8() {
    let level = dfs_proto::FeatureLevel::V7;
    let w = crate::tests::levels::started_at(level);
    let row = MirrorRow { settings: Some(v1::MirrorSettings::default()), ..Default::default() };
    let save = MirrorOp::Save(row).on(InodeNo::ROOT, None);

    for op in [store(ROOT, vec![1]), Op::Tree(quota(Account::All).applied_to(InodeNo::ROOT)), save] {
        let error = feature_level::check(level, &w.command(&root(), op)).unwrap_err();
        assert!(error.message.contains("dfs cluster upgrade"), "{error}");
    }
}
