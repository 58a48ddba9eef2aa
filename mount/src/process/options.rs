//! Mount options: the parser for `-o`, as fstab and mount(8) pass it.

use crate::fuse::CacheMode;
use dfs_env::duration::{self, DurationError, Unit};
use dfs_proto::units::{SizeError, parse_bytes};
use dfs_telemetry::settings::MetricsAddress;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

/// Why a mount option or the SOURCE is refused. Each message is one line.
#[derive(Debug, thiserror::Error)]
pub enum OptionError {
    #[error("unknown option '{0}'")]
    Unknown(String),
    #[error("option '{0}' needs a value ({0}=…)")]
    MissingValue(String),
    #[error("option 'strictatime' is not supported: access times are kept as relatime does")]
    StrictAtime,
    #[error("option 'subdir': '{0}' is not an absolute path")]
    RelativeSubdir(String),
    #[error("option 'journal_dir': '{0}' is not an absolute path")]
    RelativeJournalDir(String),
    #[error("option 'cache': '{0}' is neither 'exact' nor 'kernel'")]
    CacheMode(String),
    #[error("option 'metrics': {0}")]
    Metrics(&'static str),
    #[error("option '{key}': {source}")]
    Size { key: String, source: SizeError },
    #[error("option 'write_memory' must be at least 1MiB")]
    WriteMemoryTooSmall,
    #[error("option '{key}': '{value}' is not a number of seconds, or a duration such as 5m")]
    Timeout { key: String, value: String, source: DurationError },
    #[error("option '{key}': {value:?} is not an SELinux label, or lacks a closing quote")]
    Label { key: String, value: String },
    #[error("'{0}' is not a source like HOST:PORT,HOST:PORT:/SUBDIR")]
    Source(String),
}

/// The parsed mount options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Options {
    pub read_only: bool,
    /// The SOURCE of mount(8), as it was written.
    pub source: Option<String>,
    /// The directory of the cluster that becomes the root of the mount, absolute; `None`: its root.
    pub subdir: Option<String>,
    /// The snapshot of that directory to mount in its place.
    pub snapshot: Option<String>,
    /// `.snapshots` shows snapshots under their times, as Samba needs them.
    pub snapshot_times: bool,
    /// Whether other users than the mounting one may enter; `None`: if root mounts.
    pub allow_other: Option<bool>,
    /// `None`: as in the settings.
    pub noatime: Option<bool>,
    pub nodiratime: bool,
    pub flush_on_close: Option<bool>,
    pub noexec: bool,
    pub nosymfollow: bool,
    /// SELinux labels by the name of their option, such as `context`.
    pub contexts: BTreeMap<String, String>,
    /// `None`: off in a new mount, and unchanged by a remount.
    pub suid: Option<bool>,
    pub dev: Option<bool>,
    pub sync: bool,
    pub dirsync: bool,
    /// Directories of the mount are layers of overlayfs.
    pub overlay: bool,
    /// Invalidate names as on a kernel without `FUSE_EXPIRE_ONLY`.
    pub noexpire: bool,
    /// Idmapped mounts of this mount can be made.
    pub idmap: bool,
    /// The kernel sends direct I/O one request at a time.
    pub sync_dio: bool,
    /// The mount outlasts a crash of its process; `None`: if something restarts that.
    pub recover: Option<bool>,
    /// Addresses, separated by commas.
    pub masters: Option<String>,
    pub config: Option<PathBuf>,
    pub credential: Option<PathBuf>,
    pub metrics: Option<MetricsAddress>,
    /// In bytes.
    pub write_memory: Option<u64>,
    pub read_cache: Option<u64>,
    /// `None`: exact if the kernel can map a direct descriptor shared (Linux 6.6), else kernel.
    pub cache: Option<CacheMode>,
    /// Where the journal is kept, absolute; `None`: in the default directory.
    pub journal_dir: Option<PathBuf>,
    /// `Some(None)`: no disk cache, whatever the settings say.
    pub cache_dir: Option<Option<PathBuf>>,
    pub cache_size: Option<u64>,
    /// `Some(None)`: operations wait for the cluster as long as it takes.
    pub operation_timeout: Option<Option<Duration>>,
    /// Operations time out even if the settings disable the timeout.
    pub soft: bool,
    /// `hard` was given after any `soft`. A later timeout still makes the mount soft.
    pub hard: bool,
    /// Change the existing mount.
    pub remount: bool,
    /// `_netdev` was given, so systemd treats this as a network mount.
    pub netdev: bool,
    /// `-s`: unknown and unsupported options are collected in `unsupported` instead of being errors.
    pub sloppy: bool,
    /// Their names only: a value meant for another file system may be a password.
    pub unsupported: Vec<String>,
}

/// The values of the option `cache`.
pub const CACHE_MODES: [(&str, CacheMode); 2] = [("exact", CacheMode::Exact), ("kernel", CacheMode::Kernel)];

/// Options that concern only mount(8) or systemd, or that select the default.
const IGNORED: &[&str] = &[
    "defaults",
    "auto",
    "noauto",
    "nofail",
    "user",
    "nouser",
    "users",
    "owner",
    "group",
    "rw",
    "async",
    "exec",
    "atime",
    "relatime",
    "lazytime",
    "nolazytime",
    "silent",
    "loud",
    "iversion",
    "noiversion",
    "nomand",
    "seclabel",
    "idmapped",
    "default_permissions",
];

/// Splits off the first option of a list. As in mount(8), a value in double quotes may contain commas.
fn split_first(list: &str) -> (&str, &str) {
    let name_end = list.find([',', '=']).unwrap_or(list.len());
    let closing_quote = list[name_end..].strip_prefix("=\"").and_then(|value| value.find('"'));
    let start = closing_quote.map_or(name_end, |offset| name_end + 2 + offset);
    match list[start..].find(',') {
        Some(offset) => (&list[..start + offset], &list[start + offset + 1..]),
        None => (list, ""),
    }
}

fn unquote(value: &str) -> &str {
    value.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(value)
}

impl Options {
    /// Adds a comma-separated list; later options win.
    ///
    /// # Errors
    /// One line about the first option that is unknown or invalid.
    pub fn add(&mut self, mut list: &str) -> Result<(), OptionError> {
        while !list.is_empty() {
            let (option, rest) = split_first(list);
            if !option.is_empty() {
                self.set(option)?;
            }
            list = rest;
        }

        // Whatever the order: mount(8) passes `rw` by default.
        self.read_only |= self.snapshot.is_some();
        Ok(())
    }

    /// Whether the mount is soft although `hard` was asked for. In NFS, such a mount stays hard.
    pub const fn timeout_overrides_hard(&self) -> bool {
        self.hard && matches!(self.operation_timeout, Some(Some(_)))
    }

    /// The options that choose the files, and who may use them. A new process cannot change them.
    pub fn view(&self) -> String {
        let options = [
            Some(if self.read_only { "ro" } else { "rw" }.to_owned()),
            self.subdir.as_ref().map(|path| format!("subdir={path}")),
            self.snapshot.as_ref().map(|name| format!("snapshot={name}")),
            (self.allow_other == Some(false)).then(|| "noallow_other".to_owned()),
        ];
        options.into_iter().flatten().collect::<Vec<_>>().join(",")
    }

    /// # Errors
    /// The existing mount has another [`Options::view`].
    pub fn check_view(&self, existing: &str) -> std::io::Result<()> {
        if self.view() == existing {
            return Ok(());
        }
        Err(std::io::Error::other(format!(
            "it was mounted with {existing:?}, and {:?} needs a new mount",
            self.view()
        )))
    }

    /// The SELinux options as mount(2) takes them.
    pub fn context_options(&self) -> Vec<String> {
        self.contexts.iter().map(|(name, label)| format!("{name}=\"{label}\"")).collect()
    }

    fn reject_unless_sloppy(&mut self, name: &str, error: OptionError) -> Result<(), OptionError> {
        if !self.sloppy {
            return Err(error);
        }
        self.unsupported.push(name.to_owned());
        Ok(())
    }

    fn set(&mut self, option: &str) -> Result<(), OptionError> {
        if option.starts_with("x-") || option.starts_with("X-") {
            return Ok(());
        }
        match option.split_once('=') {
            Some((key, value)) => self.set_value(key, unquote(value)),
            None => self.set_flag(option),
        }
    }

    fn set_flag(&mut self, option: &str) -> Result<(), OptionError> {
        match option {
            "ro" => self.read_only = true,
            "rw" => self.read_only = false,
            "allow_other" => self.allow_other = Some(true),
            "noallow_other" => self.allow_other = Some(false),
            "noatime" => self.noatime = Some(true),
            "relatime" | "atime" => self.noatime = Some(false),
            "nodiratime" => self.nodiratime = true,
            "diratime" => self.nodiratime = false,
            "flush_on_close" => self.flush_on_close = Some(true),
            "noflush_on_close" => self.flush_on_close = Some(false),
            "noexec" => self.noexec = true,
            "exec" => self.noexec = false,
            "nosymfollow" => self.nosymfollow = true,
            "symfollow" => self.nosymfollow = false,
            "_netdev" => self.netdev = true,
            "suid" => self.suid = Some(true),
            "nosuid" => self.suid = Some(false),
            "dev" => self.dev = Some(true),
            "nodev" => self.dev = Some(false),
            // mount(8) drops `suid` and `dev`, which it takes for the default. It also puts `nosuid` and
            // `nodev` first, so these win in any order.
            "allow_suid" => self.suid = self.suid.or(Some(true)),
            "allow_dev" => self.dev = self.dev.or(Some(true)),
            "sync" => self.sync = true,
            "async" => self.sync = false,
            "dirsync" => self.dirsync = true,
            "overlay" => self.overlay = true,
            "noexpire" => self.noexpire = true,
            "snapshot_times" => self.snapshot_times = true,
            "idmap" => self.idmap = true,
            "sync_dio" => self.sync_dio = true,
            "recover" => self.recover = Some(true),
            "norecover" => self.recover = Some(false),
            "nocache_dir" => self.cache_dir = Some(None),
            "hard" => {
                self.operation_timeout = Some(None);
                self.soft = false;
                self.hard = true;
            }
            "soft" => {
                // Use the timeout of the settings unless an option gave one.
                self.operation_timeout = self.operation_timeout.filter(Option::is_some);
                self.soft = true;
                self.hard = false;
            }
            "strictatime" => {
                self.reject_unless_sloppy(option, OptionError::StrictAtime)?;
            }
            "remount" => self.remount = true,
            "subdir" | "snapshot" | "masters" | "config" | "credential" | "write_memory" | "read_cache"
            | "timeout" | "metrics" | "operation_timeout" | "context" | "fscontext" | "defcontext"
            | "rootcontext" | "cache_dir" | "cache_size" | "cache" | "journal_dir" => {
                return Err(OptionError::MissingValue(option.to_owned()));
            }
            ignored if IGNORED.contains(&ignored) => {}
            unknown => self.reject_unless_sloppy(unknown, OptionError::Unknown(unknown.to_owned()))?,
        }

        Ok(())
    }

    fn set_value(&mut self, key: &str, value: &str) -> Result<(), OptionError> {
        let bytes =
            || parse_bytes(value).map_err(|error| OptionError::Size { key: key.to_owned(), source: error });
        match key {
            "subdir" => {
                if !value.starts_with('/') {
                    return Err(OptionError::RelativeSubdir(value.to_owned()));
                }
                let path = value.trim_end_matches('/');
                self.subdir = (!path.is_empty()).then(|| path.to_owned());
            }
            "snapshot" | "cache_dir" | "journal_dir" if value.is_empty() => {
                return Err(OptionError::MissingValue(key.to_owned()));
            }
            "snapshot" => self.snapshot = Some(value.to_owned()),
            // fstab separates options by commas, so addresses are separated by '+' here.
            "masters" => self.masters = Some(value.replace('+', ",")),
            "config" => self.config = Some(PathBuf::from(value)),
            "credential" => self.credential = Some(PathBuf::from(value)),
            "metrics" => {
                self.metrics = Some(value.to_owned().try_into().map_err(OptionError::Metrics)?);
            }
            "write_memory" => {
                let bytes = bytes()?;
                if bytes < 1 << 20 {
                    return Err(OptionError::WriteMemoryTooSmall);
                }
                self.write_memory = Some(bytes);
            }
            "read_cache" => self.read_cache = Some(bytes()?),
            "cache" => {
                let named = CACHE_MODES.iter().find(|(name, _)| *name == value);
                let (_, mode) = named.ok_or_else(|| OptionError::CacheMode(value.to_owned()))?;
                self.cache = Some(*mode);
            }
            "journal_dir" => {
                // A takeover and a recovery repeat the command line in another working directory.
                if !value.starts_with('/') {
                    return Err(OptionError::RelativeJournalDir(value.to_owned()));
                }
                self.journal_dir = Some(PathBuf::from(value));
            }
            "cache_dir" => self.cache_dir = Some(Some(PathBuf::from(value))),
            "cache_size" => self.cache_size = Some(bytes()?),
            "timeout" | "operation_timeout" => {
                let seconds = duration::parse_whole(value, Unit::Seconds).map_err(|source| {
                    OptionError::Timeout { key: key.to_owned(), value: value.to_owned(), source }
                })?;
                self.operation_timeout = Some((seconds != 0).then(|| Duration::from_secs(seconds)));
                self.soft &= seconds != 0;
            }
            "context" | "fscontext" | "defcontext" | "rootcontext" => {
                // A quote would end the label early, and the kernel would parse the rest as further options.
                if value.is_empty() || value.contains(|c: char| c == '"' || c.is_control()) {
                    return Err(OptionError::Label { key: key.to_owned(), value: value.to_owned() });
                }
                self.contexts.insert(key.to_owned(), value.to_owned());
            }
            // All but the first appear in the mount table, so mount(8) repeats them on a remount.
            "comment" | "user_id" | "group_id" | "max_read" | "blksize" => {}
            _ => self.reject_unless_sloppy(key, OptionError::Unknown(key.to_owned()))?,
        }

        Ok(())
    }

    /// Parses the SOURCE of mount(8): `[dfs#]HOST:PORT[,HOST:PORT…][:/SUBDIR]`; any other name is only a
    /// label.
    ///
    /// # Errors
    /// One line about an invalid source or directory.
    pub fn add_source(&mut self, source: &str) -> Result<(), OptionError> {
        self.source = Some(source.to_owned());
        let place = source.strip_prefix("dfs#").unwrap_or(source);
        if !place.contains(':') {
            return Ok(());
        }

        let (masters, subdir) = match place.find(":/") {
            Some(at) => (&place[..at], Some(&place[at + 1..])),
            None => (place, None),
        };
        if masters.is_empty() {
            return Err(OptionError::Source(source.to_owned()));
        }

        if self.masters.is_none() {
            self.masters = Some(masters.replace('+', ","));
        }
        match subdir {
            Some(subdir) if self.subdir.is_none() => self.set_value("subdir", subdir),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(list: &str) -> Result<Options, String> {
        let mut options = Options::default();
        options.add(list).map(|()| options).map_err(|error| error.to_string())
    }

    #[test]
    fn every_option_is_read() {
        let options = parsed(
            "ro,subdir=/a/b/,allow_other,noatime,nodiratime,flush_on_close,noexec,nosuid,nodev,sync,dirsync,masters=h:1+[::1]:2,config=/c,credential=/k,\
             overlay,noexpire,snapshot_times,idmap,sync_dio,write_memory=64MiB,read_cache=1GiB,timeout=5s,cache=kernel,journal_dir=/j",
        )
        .expect("good options");

        let wanted = Options {
            read_only: true,
            source: None,
            subdir: Some("/a/b".to_owned()),
            allow_other: Some(true),
            noatime: Some(true),
            nodiratime: true,
            flush_on_close: Some(true),
            noexec: true,
            suid: Some(false),
            dev: Some(false),
            sync: true,
            dirsync: true,
            overlay: true,
            noexpire: true,
            snapshot_times: true,
            idmap: true,
            sync_dio: true,
            masters: Some("h:1,[::1]:2".to_owned()),
            config: Some(PathBuf::from("/c")),
            credential: Some(PathBuf::from("/k")),
            write_memory: Some(64 << 20),
            read_cache: Some(1 << 30),
            cache: Some(CacheMode::Kernel),
            journal_dir: Some(PathBuf::from("/j")),
            operation_timeout: Some(Some(Duration::from_secs(5))),
            soft: false,
            ..Options::default()
        };
        assert_eq!(options, wanted);
    }

    #[test]
    fn fstab_options_are_accepted_and_later_options_win() {
        let noise = "defaults,nofail,noauto,x-systemd.automount,X-mount.mkdir,comment=x,,user";
        assert_eq!(parsed(noise), Ok(Options::default()));
        assert_eq!(parsed("ro,rw,noexec,exec,nodiratime,diratime,sync,async"), Ok(Options::default()));
        assert_eq!(parsed("noatime,relatime").map(|options| options.noatime), Ok(Some(false)));
        assert_eq!(parsed("subdir=/").map(|options| options.subdir), Ok(None));

        let timeout_of = |list: &str| {
            let options = parsed(list).expect(list);
            (options.operation_timeout, options.soft)
        };
        let seconds = |seconds| Some(Some(Duration::from_secs(seconds)));
        assert_eq!(timeout_of("hard"), (Some(None), false));
        assert_eq!(timeout_of("soft"), (None, true));
        assert_eq!(timeout_of("hard,operation_timeout=0"), (Some(None), false));
        assert_eq!(timeout_of("timeout=5,hard"), (Some(None), false));
        assert_eq!(timeout_of("soft,timeout=0"), (Some(None), false));
        assert_eq!(timeout_of("hard,soft"), (None, true));
        assert_eq!(timeout_of("hard,timeout=7"), (seconds(7), false));
        assert_eq!(timeout_of("timeout=7,soft"), (seconds(7), true));
    }

    #[test]
    fn nosuid_and_nodev_win_over_the_spellings_for_fstab() {
        let allowed = |list: &str| parsed(list).map(|options| (options.suid, options.dev));
        assert_eq!(allowed("allow_suid,allow_dev"), Ok((Some(true), Some(true))));
        assert_eq!(allowed("nosuid,allow_suid,allow_dev,nodev"), Ok((Some(false), Some(false))));
    }

    #[test]
    fn unknown_or_invalid_options_get_one_line() {
        for (list, line) in [
            ("ro,colour", "unknown option 'colour'"),
            ("colour=red", "unknown option 'colour'"),
            ("strictatime", "access times are kept as relatime does"),
            ("subdir=a", "'a' is not an absolute path"),
            ("subdir", "option 'subdir' needs a value"),
            ("snapshot=", "option 'snapshot' needs a value"),
            ("write_memory=1KiB", "at least 1MiB"),
            ("read_cache=apples", "option 'read_cache'"),
            ("cache=loose", "'loose' is neither 'exact' nor 'kernel'"),
            ("cache", "option 'cache' needs a value"),
            ("journal_dir=", "option 'journal_dir' needs a value"),
            ("journal_dir=j", "'j' is not an absolute path"),
            ("timeout=soon", "option 'timeout': 'soon' is not a number of seconds"),
            ("context", "option 'context' needs a value"),
            ("context=", "not an SELinux label"),
            ("context=\"a,ro", "lacks a closing quote"),
            ("context=\"a\"b,ro", "not an SELinux label"),
            ("timeout", "option 'timeout' needs a value"),
        ] {
            let error = parsed(list).expect_err(list);
            assert!(error.contains(line) && !error.contains('\n'), "{list}: {error}");
        }
    }

    #[test]
    fn quoted_values_may_contain_commas() {
        let options =
            parsed(r#"context="u:r:t:s0:c1,c2",x-a="b,noexec",ro,rootcontext=u:r:t"#).expect("valid");
        assert_eq!(options.context_options(), [r#"context="u:r:t:s0:c1,c2""#, r#"rootcontext="u:r:t""#]);
        assert!(options.read_only && !options.noexec);
    }

    #[test]
    fn sloppy_ignores_unsupported_options_but_not_invalid_values() {
        let mut options = Options { sloppy: true, ..Options::default() };
        options.add("colour,ro,password=secret,strictatime").expect("sloppy");
        assert!(options.read_only);
        assert_eq!(options.unsupported, ["colour", "password", "strictatime"]);
        assert!(options.add("timeout=soon").is_err());
    }

    #[test]
    fn a_source_names_masters_and_a_directory_and_options_win_over_it() {
        let read = |source: &str, options: &str| {
            let mut read = parsed(options).expect("good options");
            read.add_source(source).map_err(|error| error.to_string()).map(|()| (read.masters, read.subdir))
        };
        let text = |text: &str| Some(text.to_owned());
        assert_eq!(read("dfs", ""), Ok((None, None)));
        assert_eq!(read("none", ""), Ok((None, None)));
        assert_eq!(read("h:1", ""), Ok((text("h:1"), None)));
        assert_eq!(read("dfs#h:1,i:2:/a", ""), Ok((text("h:1,i:2"), text("/a"))));
        assert_eq!(read("h:1:/a", "masters=j:3,subdir=/b"), Ok((text("j:3"), text("/b"))));
        assert_eq!(read("storage", ""), Ok((None, None)));
        assert!(read(":/a", "").is_err());
    }
}
