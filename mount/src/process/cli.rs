//! Command-line parsing, including the forms in which mount(8) and umount(8) call their helpers.

use super::failure::Failure;
use super::mountpoint::UnmountMode;
use super::options::Options;
use super::recovery::systemd;
use super::syscall_helper::HelperTask;
use super::watchdog;
use clap::Parser;
use clap::error::ErrorKind;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

const USAGE: &str = "\
dfs-mount [OPTIONS] [SOURCE] <MOUNTPOINT>
       dfs-mount --unmount [--lazy] [--force] <MOUNTPOINT>
       dfs-mount --takeover <MOUNTPOINT>
       dfs-mount --hold <MOUNTPOINT>";

/// Precedes the original arguments in the new process of a takeover.
pub const SUCCESSOR_FLAG: &str = "--successor";
/// Precedes them when the watchdog starts the mount again.
pub const CRASHED_FLAG: &str = "--crashed";

const AFTER_HELP: &str = "\
Options of -o (separated by commas):
  ro, rw                 Mount read-only, or read-write (default)
  subdir=/PATH           Mount this directory of the cluster instead of its root
  snapshot=NAME          Mount this snapshot of the directory: read-only, with the live inode numbers
  masters=H:P+H:P        The masters' addresses
  config=FILE            The settings file (default: /etc/dfs/client.toml)
  credential=FILE        The credential, as --credential
  allow_other            Let other users access the mount (default if root mounts;
                         noallow_other turns it off)
  relatime, noatime      Update access times as relatime does (default), or never (implied by ro)
  nodiratime             Do not update the access times of directories
  flush_on_close         Every close waits until the file's data is durable. With noflush_on_close
                         (default), closing a small file does not wait if the cluster is healthy
  journal_dir=DIR        Where the journal keeps closed files and names until the cluster has them
  cache=exact            read and write bypass the kernel's pages for files that can change (default
                         from Linux 6.6)
  cache=kernel           Use the kernel's pages: faster for data sets that do not change (default
                         before Linux 6.6)
  write_memory=SIZE      Memory for written data that is not committed yet (default: 256MiB;
                         less below 2GiB of memory, more above 32GiB)
  read_cache=SIZE        A fixed size for the read cache (default: it follows the free memory)
  cache_dir=DIR          Keep data that is read on a local disk; nocache_dir: do not
  cache_size=SIZE        The most space that it takes there (default: 10GiB)
  hard                   Wait for the cluster indefinitely (default); a waiting program can be killed
  soft, timeout=SECONDS  Fail with EIO or ETIMEDOUT if the cluster does not respond for this long
                         (soft alone: 60; timeout=0 is hard)
  recover, norecover     Continue after a crash of dfs-mount, without a remount (default, except with
                         a bare --foreground: calls would wait until the command is run again)
  suid, dev              Honour set-user-id bits, or device files (default: nosuid, nodev). mount(8)
                         drops these two: there and in fstab, write allow_suid and allow_dev
  dirsync                Make changes of names and attributes durable before they return, not only
                         on fsync
  overlay                Recommended if overlayfs uses directories of the mount as layers. A rename
                         that races with one on another mount is then not retried
  noexpire               Invalidate names as on a kernel without FUSE_EXPIRE_ONLY (before 6.5). The
                         kernel then caches names for at most a second
  snapshot_times         Show snapshots under their times in .snapshots, for Samba
  metrics=[IP:]PORT      Serve Prometheus metrics there; without IP, on 127.0.0.1
  idmap                  Allow idmapped mounts (Linux 6.12). Only the kernel checks their permissions
  sync_dio               Serve direct I/O one request at a time, whatever the queue depth
  nosymfollow            Do not follow symbolic links when resolving paths (symfollow turns it off)
  context=LABEL          The SELinux label of all files; also fscontext, defcontext and rootcontext.
                         Put a value that contains commas in double quotes
  remount                Change ro, exec, symfollow and sync (for writes, not names) of an existing
                         mount. Any of these that is not given returns to its default; mount(8)
                         passes them all. suid, dev and the atime options change if they are given.
                         It fails if another option would change
Also accepted: exec, sync and their opposites, and fstab's _netdev, nofail and x-….

SOURCE may name the masters and a directory: HOST:PORT,HOST:PORT:/PATH. Any other name is a label.
In fstab:  dfs  /mnt/dfs  fuse.dfs  _netdev,noatime  0 0

Exit status: 0 the mount is usable; 1 failure; 2 invalid arguments or settings.
A failure prints one line with the cause.";

/// Mounts a dfs cluster. Returns when the mount is usable.
#[derive(Parser, Debug)]
#[command(name = "dfs-mount", version, override_usage = USAGE, after_help = AFTER_HELP, max_term_width = 110)]
struct Cli {
    /// Mount options, separated by commas (see below)
    #[arg(short = 'o', value_name = "OPTIONS", allow_hyphen_values = true)]
    options: Vec<String>,
    /// The masters' addresses; overrides DFS_MASTERS and the settings file
    #[arg(long, value_name = "H:P,…")]
    masters: Option<String>,
    /// The credential; overrides DFS_CREDENTIAL and the settings file
    #[arg(long, value_name = "FILE")]
    credential: Option<PathBuf>,
    /// Stay in the foreground, log to standard error, and notify systemd when the mount is usable
    #[arg(long)]
    foreground: bool,
    /// Where to log [default: standard error with --foreground, else syslog]
    #[arg(long, value_name = "FILE")]
    log_file: Option<PathBuf>,
    /// Where to write the process id
    #[arg(long, value_name = "FILE")]
    pid_file: Option<PathBuf>,
    /// The log level (error, warn, info, debug, trace) or a filter in RUST_LOG syntax [default: info]
    #[arg(long, value_name = "LEVEL")]
    log: Option<String>,
    /// Flush all data, unmount, and wait for the mount's process to exit
    #[arg(long)]
    unmount: bool,
    /// With --unmount: detach the mount even if files are open
    #[arg(long, short = 'l')]
    lazy: bool,
    /// With --unmount: unmount at once; calls in progress fail, and unflushed data is lost
    #[arg(long)]
    force: bool,
    /// Replace the mount's process with this program, keeping its options, open files and locks
    #[arg(long, conflicts_with_all = [
        "options", "masters", "foreground", "log_file", "pid_file", "log", "unmount", "lazy", "force", "fake",
    ])]
    takeover: bool,
    /// If dfs is mounted there already, take that mount over from its process
    #[arg(long, conflicts_with_all = ["takeover", "unmount"])]
    adopt: bool,
    /// Keep a mount with `-o recover` alive even if its whole container is killed; returns when the mount ends
    #[arg(long, conflicts_with_all = ["options", "takeover", "unmount", "adopt", "namespace"])]
    hold: bool,
    /// Only recovers a crashed mount.
    #[arg(long, hide = true)]
    crashed: bool,
    /// Runs as the new process of a takeover.
    #[arg(long, hide = true)]
    successor: bool,
    /// Ignore unknown and unsupported mount options instead of failing
    #[arg(short = 's')]
    sloppy: bool,
    /// Mount, remount, take over or unmount in this mount namespace: a process id or a namespace file
    #[arg(short = 'N', value_name = "NAMESPACE")]
    namespace: Option<PathBuf>,
    /// Runs as the helper process of a mount.
    #[arg(long, hide = true, value_enum)]
    assist: Option<HelperTask>,
    /// The mount point, optionally preceded by a SOURCE (see below)
    #[arg(value_name = "MOUNTPOINT", required = true, num_args = 1..=2)]
    places: Vec<OsString>,

    // Further flags that mount(8) and umount(8) pass to their helpers. Only -f has an effect.
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    #[arg(short = 'v', hide = true)]
    _verbose: bool,
    #[arg(short = 'r', hide = true)]
    _read_only_if_busy: bool,
    #[arg(short = 'i', hide = true)]
    _no_helpers: bool,
    /// mount(8): everything but the mount itself. umount(8): even if it hangs.
    #[arg(short = 'f', hide = true)]
    fake: bool,
    #[arg(short = 't', hide = true)]
    _fs_type: Option<String>,
}

/// The action that the command line requests.
#[derive(Debug, PartialEq, Eq)]
pub enum Action {
    Mount(Box<MountRequest>),
    Unmount {
        place: PathBuf,
        how: UnmountMode,
        namespace: Option<PathBuf>,
    },
    Takeover {
        place: PathBuf,
        namespace: Option<PathBuf>,
    },
    Hold(PathBuf),
    /// Continue a mount that was made with this request.
    Succeed(Box<MountRequest>),
    /// A call that dfs-mount cannot make itself.
    Assist {
        task: HelperTask,
        place: PathBuf,
        namespace: Option<PathBuf>,
    },
    /// Run as the watchdog of the parent process.
    Watchdog,
    /// A text for standard output: help or version.
    Show(String),
}

/// The parameters of a requested mount.
#[derive(Debug, PartialEq, Eq)]
pub struct MountRequest {
    pub place: PathBuf,
    /// The argument of `-N`.
    pub namespace: Option<PathBuf>,
    /// The program was called by the name that mount(8) uses.
    pub is_mount_helper: bool,
    pub options: Options,
    pub foreground: bool,
    pub adopts: bool,
    /// Nothing is mounted unless a crashed mount is there.
    pub only_recovers: bool,
    /// Where the command was run.
    pub directory: PathBuf,
    /// Check everything, mount nothing.
    pub fake: bool,
    pub log_file: Option<PathBuf>,
    pub pid_file: Option<PathBuf>,
    pub log: Option<String>,
}

impl MountRequest {
    /// Whether the mount is to outlast a crash. By default it does if something restarts the process: the
    /// watchdog of a mount in the background, or systemd. Otherwise its programs would wait for ever.
    pub fn recovers(&self) -> bool {
        self.options.recover.unwrap_or_else(|| !self.foreground || systemd::offers_store(self.foreground))
    }
}

/// Parses the command line.
///
/// # Errors
/// One line if it is invalid.
pub fn parse(arguments: impl IntoIterator<Item = OsString>) -> Result<Action, Failure> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    // mount(8) and umount(8) call their helpers by these names.
    let program = arguments.first().and_then(|name| Path::new(name).file_name()).unwrap_or_default();
    let is_mount_helper = program == "mount.fuse.dfs";
    let umount = program == "umount.fuse.dfs";
    if program.as_encoded_bytes() == watchdog::NAME.to_bytes() {
        return Ok(Action::Watchdog);
    }

    let cli = match Cli::try_parse_from(arguments) {
        Ok(cli) => cli,
        Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
            return Ok(Action::Show(error.to_string()));
        }
        Err(error) => return Err(Failure::usage(first_line(&error))),
    };

    let mut places = cli.places;
    let place = PathBuf::from(places.pop().expect("clap wants at least one"));
    let source = places.pop();

    // setns(2) resets the working directory.
    if cli.namespace.is_some() && place.is_relative() {
        return Err(Failure::usage("with -N, the mount point must be an absolute path"));
    }
    if let Some(task) = cli.assist {
        return Ok(Action::Assist { task, place, namespace: cli.namespace });
    }

    if cli.hold {
        return Ok(Action::Hold(place));
    }
    if cli.takeover {
        if source.is_some() {
            return Err(Failure::usage("--takeover takes one mount point"));
        }
        return Ok(Action::Takeover { place, namespace: cli.namespace });
    }

    if umount || cli.unmount {
        if source.is_some() {
            return Err(Failure::usage("--unmount takes one mount point"));
        }
        // umount(8) calls it -f.
        let how = match (cli.force || (umount && cli.fake), cli.lazy) {
            (true, _) => UnmountMode::Abort,
            (false, true) => UnmountMode::Lazy,
            (false, false) => UnmountMode::Now,
        };
        return Ok(Action::Unmount { place, how, namespace: cli.namespace });
    }

    if cli.lazy || cli.force {
        return Err(Failure::usage("--lazy and --force go with --unmount"));
    }

    let mut options = Options { sloppy: cli.sloppy, ..Options::default() };
    cli.options.iter().try_for_each(|list| options.add(list)).map_err(Failure::usage)?;
    if cli.masters.is_some() {
        options.masters = cli.masters;
    }
    if let Some(source) = source {
        options.add_source(&source.to_string_lossy()).map_err(Failure::usage)?;
    }

    // The process leaves its directory: paths must not depend on it.
    let absolute = |path: PathBuf| {
        std::path::absolute(&path).map_err(|error| Failure::usage(format!("{}: {error}", path.display())))
    };
    options.credential = cli.credential.or(options.credential);
    options.config = options.config.map(absolute).transpose()?;

    let action = if cli.successor { Action::Succeed } else { Action::Mount };
    Ok(action(Box::new(MountRequest {
        place,
        namespace: cli.namespace,
        is_mount_helper,
        options,
        foreground: cli.foreground,
        adopts: cli.adopt && !cli.crashed,
        only_recovers: cli.crashed,
        directory: std::env::current_dir().unwrap_or_default(),
        fake: cli.fake,
        log_file: cli.log_file.map(absolute).transpose()?,
        pid_file: cli.pid_file.map(absolute).transpose()?,
        log: cli.log,
    })))
}

/// The arguments with which the mount was made.
pub fn original_arguments() -> impl Iterator<Item = OsString> {
    std::env::args_os().skip(1).skip_while(|argument| argument == SUCCESSOR_FLAG || argument == CRASHED_FLAG)
}

/// The first line of clap's error, which names the cause.
fn first_line(error: &clap::Error) -> String {
    let text = error.to_string();
    // "the following required arguments were not provided:" goes on in the next line.
    let mut lines = text.lines().map(str::trim);
    let mut line = lines.next().unwrap_or_default().trim_start_matches("error: ").to_owned();
    if line.ends_with(':') {
        line = format!("{line} {}", lines.next().unwrap_or_default());
    }
    format!("{line} (see --help)")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Action, Failure> {
        parse(line.split_whitespace().map(OsString::from))
    }

    fn mount(line: &str) -> MountRequest {
        match parsed(line) {
            Ok(Action::Mount(action)) => *action,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn parses_all_forms_of_a_mount() {
        let plain = mount("dfs-mount /mnt/dfs");
        assert_eq!((plain.place.as_path(), plain.foreground), (Path::new("/mnt/dfs"), false));
        let helper =
            mount("/sbin/mount.fuse.dfs h:1:/sub /mnt/dfs -n -s -v -t fuse.dfs -o rw,_netdev,noatime");
        assert_eq!(helper.options.masters.as_deref(), Some("h:1"));
        assert_eq!(helper.options.subdir.as_deref(), Some("/sub"));
        assert_eq!(helper.options.noatime, Some(true));
        let all = mount(
            "dfs-mount -o ro -o subdir=/a --masters h:1,i:2 --foreground --log debug --pid-file p dfs m",
        );
        assert!(all.options.read_only && all.foreground);
        assert_eq!(all.options.masters.as_deref(), Some("h:1,i:2"));
        assert!(all.pid_file.is_some_and(|path| path.is_absolute()));
    }

    #[test]
    fn only_a_mount_that_something_restarts_recovers_by_default() {
        assert!(mount("dfs-mount m").recovers());
        assert!(mount("mount.fuse.dfs dfs m -o rw").recovers());
        assert!(!mount("dfs-mount -o norecover m").recovers());
        assert!(!mount("dfs-mount --foreground m").recovers());
        assert!(mount("dfs-mount --foreground -o recover m").recovers());
    }

    #[test]
    fn parses_both_forms_of_an_unmount() {
        let wanted = |how| Ok(Action::Unmount { place: "/mnt/dfs".into(), how, namespace: None });
        assert_eq!(parsed("dfs-mount --unmount /mnt/dfs"), wanted(UnmountMode::Now));
        assert_eq!(parsed("/sbin/umount.fuse.dfs /mnt/dfs -l"), wanted(UnmountMode::Lazy));
        assert_eq!(parsed("/sbin/umount.fuse.dfs /mnt/dfs -l -f"), wanted(UnmountMode::Abort));
        assert_eq!(parsed("dfs-mount --unmount --force /mnt/dfs"), wanted(UnmountMode::Abort));
    }

    #[test]
    fn invalid_arguments_get_one_line_and_status_2() {
        for (line, words) in [
            ("dfs-mount", "required"),
            ("dfs-mount a b c", "unexpected"),
            ("dfs-mount --colour m", "--colour"),
            ("dfs-mount -o colour m", "unknown option 'colour'"),
            ("dfs-mount :/a m", "':/a' is not a source"),
            ("dfs-mount --unmount a b", "one mount point"),
            ("dfs-mount --takeover a b", "one mount point"),
            ("dfs-mount --takeover -o ro m", "cannot be used with"),
            ("dfs-mount --takeover --unmount m", "cannot be used with"),
            ("dfs-mount --lazy m", "--unmount"),
            ("dfs-mount --force m", "--unmount"),
        ] {
            let failure = parsed(line).expect_err(line);
            assert_eq!(failure.status, 2);
            assert!(failure.line.contains(words) && !failure.line.contains('\n'), "{line}: {failure}");
        }

        assert!(
            matches!(parsed("dfs-mount --help"), Ok(Action::Show(text)) if text.contains("subdir=/PATH"))
        );
    }
}
