//! A thread's rights: its ids, supplementary groups and capabilities, and the id maps of its user namespace.

use super::{field, instance, parse_user, status, text};
use dfs_proto::limits;
use dfs_proto::posix::capabilities::{Capabilities, Capability};
use std::ops::RangeInclusive;

/// `CAP_LINUX_IMMUTABLE` of linux/capability.h, as a bit.
const LINUX_IMMUTABLE: u64 = 1 << 9;
/// `CAP_SYS_ADMIN`, likewise.
const SYS_ADMIN: u64 = 1 << 21;

/// A thread's own rights. A stacked file system or the NFS server makes requests with other credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// The file system uid and gid. `None`: the thread is gone or in another pid namespace.
    pub ids: Option<(u32, u32)>,
    /// The supplementary groups.
    pub groups: Vec<u32>,
    /// It may read and search every inode.
    pub reads_all: bool,
    /// Its effective capabilities, if it has any that the masters honour.
    pub capabilities: Option<Capabilities>,
}

/// The rights of a thread, as they are now; none when it is gone or of another pid namespace.
#[must_use]
pub fn rights(thread: u32) -> Rights {
    let Some(status) = (thread != 0).then(|| status(thread)).flatten() else {
        return Rights::default();
    };

    let ids = parse_user(&status).zip(parse_group(&status));
    let mut rights = Rights { ids, groups: parse_groups(&status), ..Rights::default() };
    let set = u32::try_from(parse_effective(&status) & u64::from(Capability::ALL)).unwrap_or(0);
    if set == 0 {
        return rights;
    }

    match shares_user_namespace(thread) {
        Some(true) => {
            rights.reads_all = set & (Capability::DacOverride.bit() | Capability::DacReadSearch.bit()) != 0;
            rights.capabilities = Some(Capabilities::for_all_ids(set));
        }
        Some(false) => rights.capabilities = in_namespace_of(thread, set),
        None => {}
    }
    rights
}

/// The capabilities of a request that a thread makes under another uid than its own. If its user namespace is
/// not this process's and maps that uid, the request is from an overlayfs that was mounted there, and has the
/// mounter's.
#[must_use]
pub fn mounter_capabilities(thread: u32, uid: u32) -> Option<Capabilities> {
    if shares_user_namespace(thread)? {
        return None;
    }
    in_namespace_of(thread, Capability::ALL)
        .filter(|found| found.uids.iter().any(|range| range.contains(&uid)))
}

/// Capabilities over the ids that a thread's user namespace maps. It must not be this process's.
fn in_namespace_of(thread: u32, set: u32) -> Option<Capabilities> {
    let map = |name| text(thread, name);
    Some(Capabilities { set, uids: parse_id_map(&map("uid_map")?), gids: parse_id_map(&map("gid_map")?) })
}

/// Whether a thread is known to lack the capability to change the immutable and append-only flags.
#[must_use]
pub fn lacks_linux_immutable(thread: u32) -> bool {
    status(thread).is_some_and(|status| {
        parse_effective(&status) & LINUX_IMMUTABLE == 0 || shares_user_namespace(thread) == Some(false)
    })
}

/// Whether a thread has every capability that the masters assume for uid 0.
#[must_use]
pub fn has_all_of_root(thread: u32) -> bool {
    let needed = u64::from(Capability::ALL) | LINUX_IMMUTABLE | SYS_ADMIN;
    let effective = status(thread).map_or(0, |status| parse_effective(&status));
    effective & needed == needed && shares_user_namespace(thread) == Some(true)
}

/// Whether a thread is in this process's user namespace, if that is known. Any user has all capabilities in a
/// new one.
fn shares_user_namespace(thread: u32) -> Option<bool> {
    if let Ok(namespace) = std::fs::read_link(instance::path(thread, "ns/user")?) {
        return Some(std::fs::read_link("/proc/self/ns/user").ok()? == namespace);
    }

    // The link needs CAP_SYS_PTRACE, and the id maps do not. A nested namespace with equal maps has all of
    // this one's ids, so its capabilities apply to the same inodes.
    let is_equal = |map| Some(text(thread, map)? == text(std::process::id(), map)?);
    Some(is_equal("uid_map")? && is_equal("gid_map")?)
}

pub(super) fn parse_effective(status: &str) -> u64 {
    field(status, "CapEff:").and_then(|mask| u64::from_str_radix(mask, 16).ok()).unwrap_or(0)
}

fn parse_group(status: &str) -> Option<u32> {
    field(status, "Gid:")?.split_ascii_whitespace().nth(3)?.parse().ok()
}

fn parse_groups(status: &str) -> Vec<u32> {
    let groups = field(status, "Groups:").unwrap_or_default().split_ascii_whitespace();
    // The highest number would introduce capabilities in a credential. It is no valid gid.
    let valid = groups.filter_map(|group| group.parse().ok()).filter(|group| *group != u32::MAX);
    valid.take(limits::GROUPS_MAX).collect()
}

/// The ids that another user namespace maps. Its `uid_map` and `gid_map` show them as the reader's namespace
/// numbers them, however deeply it is nested (user_namespaces(7)).
fn parse_id_map(map: &str) -> Vec<RangeInclusive<u32>> {
    let range = |line: &str| {
        let mut numbers = line.split_ascii_whitespace().skip(1).map(|number| number.parse::<u32>().ok());
        let first = numbers.next()??;
        let count = numbers.next()??;
        Some(first..=first.checked_add(count)?.checked_sub(1)?)
    };
    map.lines().filter_map(range).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_and_capabilities_are_read_from_status() {
        let text = "Name:\ta (b) Groups: 9\nGid:\t5\t6\t7\t8\nGroups:\t4 24 1000 \n\
                    CapPrm:\t000001ffffffffff\nCapEff:\t0000000000000204\n";
        assert_eq!((parse_group(text), parse_groups(text)), (Some(8), vec![4, 24, 1000]));
        assert_eq!((parse_effective(text), parse_effective("Name:\tx\n")), (0x204, 0));
        assert_eq!(parse_groups("Groups:\t\n"), Vec::<u32>::new());
    }

    #[test]
    fn an_id_map_gives_the_outer_ids() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        assert_eq!(parse_id_map(map), [1000..=1000, 100_000..=165_535]);
        let all = 0..=u32::MAX - 1;
        assert_eq!(parse_id_map("0 0 4294967295\n"), [all]);
        assert_eq!(parse_id_map("0 4294967295 1\n"), [], "an id that the reader's namespace lacks");
    }

    #[test]
    fn an_unknown_thread_has_no_rights() {
        assert_eq!(shares_user_namespace(std::process::id()), Some(true));
        assert!(rights(std::process::id()).ids.is_some());
        assert_eq!((rights(0), rights(u32::MAX)), (Rights::default(), Rights::default()));
    }
}
