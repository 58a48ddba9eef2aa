//! The options of the process, which a remount cannot change: those that a command line gives, and those that
//! a running mount has. Both have one spelling, so that they can be compared.

use super::options::{CACHE_MODES, Options};
use crate::fuse::CacheMode;
use dfs_client::ClientConfig;
use dfs_client::mount_ioctl::{OFF, ON};
use std::collections::BTreeMap;
use std::path::Path;

/// Values by the name of their option.
pub type Values = BTreeMap<String, String>;

/// What a remount asks for. mount(8) always repeats the source, so that asks for nothing.
pub fn requested(options: &Options) -> Values {
    let mut of_source = Options::default();
    // The command line's parser has accepted it.
    let _valid = of_source.add_source(options.source.as_deref().unwrap_or_default());

    let mut values = given(options);
    let repeated = given(&of_source);
    values.retain(|name, value| repeated.get(name) != Some(value));
    values
}

/// What a mount has, with its settings and the defaults.
pub fn in_effect(options: &Options, config: &ClientConfig, cache: CacheMode, recovers: bool) -> Values {
    given(&Options {
        operation_timeout: Some(config.operation_timeout),
        soft: config.operation_timeout.is_some(),
        masters: Some(config.masters.join(",")),
        config: Some(options.config.clone().unwrap_or_else(|| dfs_client::settings::DEFAULT_PATH.into())),
        credential: config.authority_file.clone(),
        write_memory: Some(config.write_memory),
        read_cache: Some(config.read_cache),
        flush_on_close: Some(config.flush_on_close),
        cache: Some(cache),
        recover: Some(recovers),
        ..options.clone()
    })
}

/// The names of the requested options that the mount has with another value, or not at all.
pub fn changed(mut requested: Values, in_effect: &Values) -> Vec<String> {
    requested.retain(|name, value| in_effect.get(name) != Some(value));
    requested.into_keys().collect()
}

fn given(options: &Options) -> Values {
    let switch = |is_on: bool| if is_on { ON } else { OFF }.to_owned();
    let number = |number: u64| number.to_string();
    let path = |path: &Path| std::path::absolute(path).unwrap_or_default().display().to_string();
    let cache = CACHE_MODES.iter().find(|(_, mode)| Some(*mode) == options.cache);

    let valued = [
        ("timeout", options.operation_timeout.flatten().map(|timeout| number(timeout.as_secs()))),
        ("masters", options.masters.clone()),
        ("subdir", options.subdir.clone()),
        ("snapshot", options.snapshot.clone()),
        ("config", options.config.as_deref().map(path)),
        ("credential", options.credential.as_deref().map(path)),
        ("metrics", options.metrics.map(|address| format!("{address:?}"))),
        ("write_memory", options.write_memory.map(number)),
        ("read_cache", options.read_cache.map(number)),
        ("cache", cache.map(|(name, _)| (*name).to_owned())),
        ("journal_dir", options.journal_dir.as_deref().map(path)),
        ("cache_dir", options.cache_dir.as_ref().map(|dir| dir.as_deref().map(path).unwrap_or_default())),
        ("cache_size", options.cache_size.map(number)),
        ("flush_on_close", options.flush_on_close.map(switch)),
        ("recover", options.recover.map(switch)),
    ];
    let flags = [
        ("hard", options.operation_timeout == Some(None)),
        ("soft", options.soft),
        ("overlay", options.overlay),
        ("noexpire", options.noexpire),
        ("snapshot_times", options.snapshot_times),
        ("idmap", options.idmap),
        ("sync_dio", options.sync_dio),
    ];

    let mut values = options.contexts.clone();
    for (name, value) in valued {
        values.extend(value.map(|value| (name.to_owned(), value)));
    }
    for (name, is_given) in flags {
        if is_given {
            values.insert(name.to_owned(), switch(true));
        }
    }
    values
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn parsed(list: &str) -> Options {
        let mut options = Options::default();
        options.add(list).expect("good options");
        options.add_source("other:1").expect("a good source");
        options
    }

    #[test]
    fn only_another_value_is_a_change() {
        let hard = ClientConfig { operation_timeout: None, ..ClientConfig::new(["h:1"]) };
        let mount = in_effect(&parsed("overlay,subdir=/a"), &hard, CacheMode::Exact, true);
        let changes = |list: &str| changed(requested(&parsed(list)), &mount).join(" ");

        assert_eq!(changes("ro,noexec"), "");
        assert_eq!(
            changes("hard,recover,overlay,subdir=/a/,cache=exact,write_memory=256MiB,masters=h:1"),
            ""
        );
        assert_eq!(changes("soft,norecover,cache=kernel,idmap"), "cache idmap recover soft");
        assert_eq!(changes("timeout=5,subdir=/b,masters=h:2,context=a"), "context masters subdir timeout");
    }

    #[test]
    fn a_timeout_from_the_settings_makes_a_mount_soft() {
        let soft =
            ClientConfig { operation_timeout: Some(Duration::from_secs(7)), ..ClientConfig::default() };
        let mount = in_effect(&parsed(""), &soft, CacheMode::Exact, false);
        let changes = |list: &str| changed(requested(&parsed(list)), &mount).join(" ");

        assert_eq!(changes("soft,timeout=7s,norecover"), "");
        assert_eq!(changes("hard"), "hard");
        assert_eq!(changes("timeout=8"), "timeout");
    }
}
