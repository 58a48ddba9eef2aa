//! `dfs disk add`: lists a directory in the daemon's settings, and waits until the daemon uses it. If it does not,
//! the settings are restored. `chunkd/src/disks/add.rs` has the other side.

use crate::context::Context;
use crate::error::{About, CliError};
use crate::machine_files::{daemon_user, make_private_dir, quoted, units};
use crate::{Result, json};
use dfs_proto::storage::{NEW_DISK, StorageClass};
use dfs_transport::tls::private_file::PrivateFile;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use toml::de::{DeTable, DeValue};

const DEFAULT_SETTINGS: &str = "/etc/dfs/chunkd.toml";
const DEFAULT_WAIT_S: u64 = 20;
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Args, Debug)]
pub struct Args {
    /// An empty directory on the disk, usually its mount point
    dir: PathBuf,
    /// Its storage class, such as ssd; by default that of the disk that it replaces, or none
    #[arg(long, value_name = "CLASS")]
    class: Option<StorageClass>,
    /// The settings file of the running chunk daemon
    #[arg(long, value_name = "FILE", default_value = DEFAULT_SETTINGS)]
    settings: PathBuf,
}

#[derive(Debug, thiserror::Error)]
enum SettingsError {
    #[error("{}", .0.message())]
    Syntax(#[from] toml::de::Error),
    #[error("it has no `data` with directories: is it the file of a chunk daemon?")]
    NoData,
}

/// The directories in `data`, and the text with one more. Comments and layout stay.
fn extend_data(text: &str, dir: &Path) -> Result<(Vec<PathBuf>, String), SettingsError> {
    let table = DeTable::parse(text)?;
    let data = table.get_ref().get("data").ok_or(SettingsError::NoData)?;
    let (items, open, close) = match data.get_ref() {
        DeValue::Array(items) => (&items[..], "", ""),
        _ => (std::slice::from_ref(data), "[", "]"),
    };

    let dirs: Option<_> = items.iter().map(|item| item.get_ref().as_str().map(PathBuf::from)).collect();
    let (dirs, last) = dirs.zip(items.last()).ok_or(SettingsError::NoData)?;
    let mut extended = text.to_owned();
    extended.insert_str(last.span().end, &format!(", {}{close}", quoted(dir)));
    extended.insert_str(last.span().start, open);
    Ok((dirs, extended))
}

fn is_same_dir(one: &Path, other: &Path) -> bool {
    let id = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
    one == other || id(one).is_some_and(|one| id(other) == Some(one))
}

/// It gets another owner and mode, so it must not have other files.
fn check_unused(dir: &Path) -> Result {
    let entries = fs::read_dir(dir).about(dir.display())?;
    let names: Vec<_> =
        entries.map(|entry| Ok(entry?.file_name())).collect::<io::Result<_>>().about(dir.display())?;

    let was_data_dir = ["LOCK", "chunks"].iter().all(|own| names.iter().any(|name| name == own));
    let is_empty = names.iter().all(|name| name == "lost+found" || name == "LOCK" || name == NEW_DISK);
    if was_data_dir || is_empty {
        return Ok(());
    }
    Err(CliError::failed(dir.display(), "the directory is not empty"))
}

/// The daemon would count that space twice. It also catches a mount point without its disk.
fn check_own_file_system(dir: &Path, listed: &[PathBuf]) -> Result {
    let device = dir.metadata().about(dir.display())?.dev();
    let shares = |other: &&PathBuf| {
        *other != dir && other.join("IDENTITY").metadata().is_ok_and(|file| file.dev() == device)
    };

    let is_data_dir = dir.join("IDENTITY").exists();
    match listed.iter().find(shares) {
        Some(other) if !is_data_dir => Err(CliError::failed(
            dir.display(),
            format!("it is on the same file system as {}: mount its disk first", other.display()),
        )),
        _ => Ok(()),
    }
}

/// False: it was gone.
fn remove_marker(marker: &Path) -> io::Result<bool> {
    match fs::remove_file(marker) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}

fn mark(dir: &Path, text: &str) -> io::Result<()> {
    let user = daemon_user();
    make_private_dir(dir, user.as_ref())?;

    let path = dir.join(NEW_DISK);
    remove_marker(&path)?;
    let mut marker = File::create_new(path)?;
    marker.write_all(text.as_bytes())?;
    user.map_or(Ok(()), |user| fchown(marker, Some(user.uid.as_raw()), Some(user.gid.as_raw())))
}

/// Why the daemon does not use the directory. None: it does.
async fn await_refusal(marker: &Path, request: &str, wait: Duration) -> io::Result<Option<String>> {
    let deadline = Instant::now() + wait;
    let answer = async {
        while Instant::now() < deadline {
            match fs::read_to_string(marker) {
                Ok(text) if text == request => sleep(POLL_INTERVAL).await,
                Ok(text) => return text.strip_prefix(request).unwrap_or(&text).to_owned(),
                Err(error) => return error.to_string(),
            }
        }
        format!(
            "no answer from the chunk daemon within {wait:?}: it must be running with these settings, and be \
             allowed to write there"
        )
    };

    let cause = tokio::select! {
        cause = answer => cause,
        _ = tokio::signal::ctrl_c() => "interrupted".to_owned(),
    };
    Ok(remove_marker(marker)?.then_some(cause))
}

pub async fn run(context: &Context, args: Args) -> Result {
    let given: PathBuf = std::path::absolute(&args.dir).about(args.dir.display())?.components().collect();
    if given.to_str().is_none_or(|text| text.contains(char::is_control)) {
        return Err(CliError::Usage(
            "the name of a data directory must be UTF-8 without control characters".into(),
        ));
    }

    // Two of these commands at once would each write the settings without the other's directory.
    let shown = args.settings.display();
    let settings = args.settings.canonicalize().about(&shown)?;
    let turn = File::open(settings.parent().unwrap_or(&settings)).about(&shown)?;
    turn.lock().about(&shown)?;

    let before = dfs_env::settings::read(&context.env, &settings).about(&shown)?;
    let (listed, extended) =
        extend_data(&before, &given).map_err(|error| CliError::Usage(format!("{shown}: {error}")))?;
    let (dir, after) = match listed.iter().find(|listed| is_same_dir(listed, &given)) {
        Some(listed) => (listed.clone(), &before),
        None => (given, &extended),
    };

    check_unused(&dir)?;
    check_own_file_system(&dir, &listed)?;
    let replacement = PrivateFile::replace(&settings).about(&shown)?;
    let request = args.class.map_or_else(String::new, |class| format!("{class}\n"));
    mark(&dir, &request).about(dir.display())?;
    // The daemon looks for the marker when the file changes, so it is also written if its text stays.
    replacement.commit(after.as_bytes()).about(&shown)?;

    let wait = Duration::from_secs(context.choices.timeout_s.unwrap_or(DEFAULT_WAIT_S));
    if let Some(cause) = await_refusal(&dir.join(NEW_DISK), &request, wait).await.about(dir.display())? {
        PrivateFile::replace(&settings).and_then(|file| file.commit(before.as_bytes())).about(&shown)?;
        return Err(CliError::failed(dir.display(), cause));
    }

    let has_several = after != &before || listed.len() > 1;
    if has_several && args.settings == Path::new(DEFAULT_SETTINGS) {
        units::wait_for_disk(&dir, &listed)?;
    }
    let path = dir.display().to_string();
    let line = format!("disk {path} is in use");
    context.output.summary(&json::DiskAdded { path }, &line)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_added_to_the_settings_as_they_were_typed() {
        for (before, after) in [
            ("data = '/a' # one\r\nrack = 'r'", "data = ['/a', \"/new\"] # one\r\nrack = 'r'"),
            (
                "\u{feff}# data = []\ndata = [\n  '/a', # ]\n]",
                "\u{feff}# data = []\ndata = [\n  '/a', \"/new\", # ]\n]",
            ),
        ] {
            let (listed, extended) = extend_data(before, Path::new("/new")).unwrap();
            assert_eq!((listed, &*extended), (vec![PathBuf::from("/a")], after));
        }
    }

    #[test]
    fn settings_without_directories_are_refused_in_one_line() {
        for text in ["", "data = []", "data = [1]", "data = ["] {
            let error = extend_data(text, Path::new("/new")).unwrap_err().to_string();
            assert!(!error.contains('\n'), "{error}");
        }
    }
}
