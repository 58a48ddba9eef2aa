//! The quotas and snapshot schedules that a mirror carries, as text.

use crate::format;
use crate::format::accounts::{group_name, user_name};
use dfs_client::v1::tree_setting::Value;
use dfs_client::v1::{QuotaSetting, ScheduleSetting, TreeSetting};
use dfs_proto::quota::Account;

/// One line without its end, as in `./home: quota of user alice: 1.0G bytes`.
pub fn describe(setting: &TreeSetting) -> String {
    let (kind, limits) = match setting.value {
        Some(Value::Quota(quota)) => (quota_kind(quota), quota_limits(quota)),
        Some(Value::Schedule(schedule)) => ("snapshot schedule".to_owned(), periods(schedule)),
        None => ("a setting of a later release".to_owned(), vec!["unknown".to_owned()]),
    };

    let limits = if limits.is_empty() { "removed".to_owned() } else { limits.join(", ") };
    format!("./{}: {kind}: {limits}", format::name(&setting.path))
}

/// A heading with a line for each setting. It is empty if there is none.
pub fn section(heading: &str, settings: &[TreeSetting]) -> String {
    if settings.is_empty() {
        return String::new();
    }

    let lines: Vec<_> = settings.iter().map(describe).collect();
    format!("{heading}:\n  {}\n", lines.join("\n  "))
}

fn quota_kind(quota: QuotaSetting) -> String {
    match Account::from_number(quota.account) {
        Some(Account::All) => "quota".to_owned(),
        Some(Account::User(uid)) => format!("quota of user {}", user_name(uid)),
        Some(Account::Group(gid)) => format!("quota of group {}", group_name(gid)),
        Some(other) => format!("quota of {other}"),
        None => format!("quota of account {}", quota.account),
    }
}

fn quota_limits(quota: QuotaSetting) -> Vec<String> {
    let history = quota.allowance.unwrap_or_default();
    let limits = [
        quota.bytes.map(|bytes| format!("{} bytes", format::size(bytes))),
        quota.files.map(|files| format!("{files} files")),
        history.bytes.map(|bytes| format!("{} bytes of history", format::size(bytes))),
        history.rows.map(|rows| format!("{rows} rows of history")),
    ];
    limits.into_iter().flatten().collect()
}

fn periods(schedule: ScheduleSetting) -> Vec<String> {
    let counts = [(schedule.hourly, "hourly"), (schedule.daily, "daily"), (schedule.weekly, "weekly")];
    counts.iter().filter(|(count, _)| *count > 0).map(|(count, period)| format!("{count} {period}")).collect()
}
