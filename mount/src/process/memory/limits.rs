//! The memory limits of this process: the machine's, and those of its cgroup and of each one above it.

use dfs_env::mountinfo::{self, Entry};
use std::fs::{read, read_to_string};
use std::io;
use std::path::{Path, PathBuf};

/// In bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub total: u64,
    /// With the page cache, which the kernel reclaims by itself.
    pub free: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Version {
    V1,
    V2,
}

#[derive(Default)]
pub struct Limits {
    /// The text of `/proc/self/cgroup`. The process may be moved.
    membership: String,
    cgroups: Vec<(Version, PathBuf)>,
}

impl Limits {
    pub fn read(&mut self) -> io::Result<Vec<Limit>> {
        let machine = parse_meminfo(&read_to_string("/proc/meminfo")?);
        let machine = machine.ok_or_else(|| io::Error::other("/proc/meminfo lacks MemAvailable"))?;

        let membership = read_optional(Path::new("/proc/self/cgroup"))?;
        if membership != self.membership {
            self.cgroups = find_cgroups(&membership, &read(mountinfo::OWN)?);
            self.membership = membership;
        }

        let mut limits = vec![machine];
        for (version, dir) in &self.cgroups {
            let limit = read_cgroup(*version, |name| read_optional(&dir.join(name)))?;
            // Version 1 shows "no limit" as a huge one.
            limits.extend(limit.filter(|limit| limit.total < machine.total));
        }
        Ok(limits)
    }
}

/// Empty if this kernel or cgroup has no such file, or hides it.
fn read_optional(path: &Path) -> io::Result<String> {
    match read_to_string(path) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::PermissionDenied) => {
            Ok(String::new())
        }
        text => text,
    }
}

/// The number after a line's first word.
fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    rest.split_whitespace().next()?.parse().ok()
}

fn parse_meminfo(text: &str) -> Option<Limit> {
    Some(Limit { total: field(text, "MemTotal:")? << 10, free: field(text, "MemAvailable:")? << 10 })
}

/// The directories of the memory cgroup and of its visible ancestors.
fn find_cgroups(membership: &str, mount_table: &[u8]) -> Vec<(Version, PathBuf)> {
    let path_of = |controller: &str| {
        membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|name| name == controller).then_some(Path::new(path))
        })
    };
    let (version, path) = match (path_of("memory"), path_of("")) {
        (Some(path), _) => (Version::V1, path),
        (None, Some(path)) => (Version::V2, path),
        (None, None) => return Vec::new(),
    };

    let hierarchy = |line| {
        let entry = Entry::parse(line).ok()?;
        let has_memory = match version {
            Version::V1 => entry.fs_type == b"cgroup" && entry.superblock_options.contains("memory"),
            Version::V2 => entry.fs_type == b"cgroup2",
        };
        has_memory.then(|| (entry.mount_point(), String::from_utf8_lossy(line)))
    };
    let Some((top, line)) = mount_table.split(|byte| *byte == b'\n').find_map(hierarchy) else {
        return Vec::new();
    };

    // A container may have only its own part of the hierarchy mounted. systemd's names contain backslashes.
    let root = line.split(' ').nth(3).unwrap_or_default().replace(r"\134", r"\");
    let below = path.strip_prefix(root).unwrap_or(Path::new(""));
    below.ancestors().map(|dir| (version, top.join(dir))).collect()
}

/// `None`: it has no limit. `file` reads one of its files.
fn read_cgroup(version: Version, file: impl Fn(&str) -> io::Result<String>) -> io::Result<Option<Limit>> {
    let number = |name| file(name).map(|text| text.trim().parse::<u64>().ok());
    let (total, usage, page_cache) = match version {
        Version::V1 => {
            let stat = file("memory.stat")?;
            let page_cache = ["total_active_file", "total_inactive_file"].map(|name| field(&stat, name));
            // It includes the limits of ancestors that a container does not see.
            (field(&stat, "hierarchical_memory_limit"), number("memory.usage_in_bytes")?, page_cache)
        }
        Version::V2 => {
            // Beyond `memory.high` the kernel throttles the cgroup.
            let total = number("memory.max")?.into_iter().chain(number("memory.high")?).min();
            if total.is_none() {
                return Ok(None);
            }

            let stat = file("memory.stat")?;
            let page_cache = ["active_file", "inactive_file"].map(|name| field(&stat, name));
            (total, number("memory.current")?, page_cache)
        }
    };

    let Some((total, usage)) = total.zip(usage) else { return Ok(None) };
    let held = usage.saturating_sub(page_cache.into_iter().flatten().sum());
    Ok(Some(Limit { total, free: total.saturating_sub(held) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cgroup(version: Version, files: &[(&str, &str)]) -> Option<Limit> {
        let file = |wanted: &str| {
            Ok(files.iter().find(|(name, _)| *name == wanted).map_or("", |(_, text)| text).to_owned())
        };
        read_cgroup(version, file).expect("readable")
    }

    #[test]
    fn the_machine_offers_its_available_memory() {
        let text = "MemTotal:       8 kB\nMemFree:  1 kB\nMemAvailable:    4 kB\n";
        assert_eq!(parse_meminfo(text), Some(Limit { total: 8192, free: 4096 }));
        assert_eq!(parse_meminfo(""), None);
    }

    #[test]
    fn page_cache_counts_as_free_and_the_lower_limit_counts() {
        let stat =
            "active_file 1\nhierarchical_memory_limit 100\ntotal_inactive_file 20\ntotal_active_file 10\n";
        let first = [("memory.stat", stat), ("memory.usage_in_bytes", "90\n")];
        assert_eq!(cgroup(Version::V1, &first), Some(Limit { total: 100, free: 40 }));

        let second = |max, high| {
            let stat = ("memory.stat", "file 50\ninactive_file 20\nactive_file 10\n");
            cgroup(
                Version::V2,
                &[stat, ("memory.current", "90\n"), ("memory.max", max), ("memory.high", high)],
            )
        };
        assert_eq!(second("100\n", "max\n"), Some(Limit { total: 100, free: 40 }));
        assert_eq!(second("100\n", "50\n"), Some(Limit { total: 50, free: 0 }));
        assert_eq!(second("max\n", "max\n"), None);
    }

    #[test]
    fn every_visible_ancestor_is_found() {
        let table = b"1 0 0:1 / /cpu rw - cgroup cgroup rw,cpu\n\
            2 0 0:2 /docker/a\\134x2db /memory rw - cgroup cgroup rw,memory\n\
            3 0 0:3 / /unified rw - cgroup2 cgroup2 rw\n";
        let found = |version, dirs: &[&str]| dirs.iter().map(|dir| (version, dir.into())).collect::<Vec<_>>();

        let hybrid = "4:memory:/docker/a\\x2db/c\n1:cpu:/\n0::/other\n";
        assert_eq!(find_cgroups(hybrid, table), found(Version::V1, &["/memory/c", "/memory"]));
        assert_eq!(
            find_cgroups("0::/a/b\n", table),
            found(Version::V2, &["/unified/a/b", "/unified/a", "/unified"])
        );
        assert_eq!(find_cgroups("0::/\n", b""), []);
    }
}
