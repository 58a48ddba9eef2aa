//! The systemd units of a machine's roles: the drop-ins that adapt them to its directories, and their start.

use super::options::{SETTINGS_DIR, default_data};
use super::role::{Existing, MachineFiles};
use crate::error::{About, CliError};
use crate::{Result, machine};
use dfs_client::v1::Role;
use dfs_transport::tls::authority::SPARE_SEEDS_DIR;
use nix::unistd::geteuid;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::process::Command;

const UNITS_DIR: &str = "/etc/systemd/system";
const DROP_IN: &str = "dfs-cluster.conf";

/// One word in a unit file.
fn word(text: impl AsRef<Path>) -> String {
    let text = text.as_ref().to_string_lossy().replace('%', "%%");
    let is_plain = !text.contains(|character: char| character.is_whitespace() || "\"'\\".contains(character));
    if is_plain {
        return text;
    }
    format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// The mount units that may provide an absolute path, escaped as systemd.unit(5) describes.
fn mount_units(path: &Path) -> Vec<String> {
    let mut name = String::new();
    let mut units = Vec::new();
    for part in path.components().filter(|part| matches!(part, Component::Normal(_))) {
        for &byte in part.as_os_str().as_bytes() {
            if byte.is_ascii_alphanumeric() || b":_".contains(&byte) || (byte == b'.' && !name.is_empty()) {
                name.push(byte.into());
            } else {
                name += &format!("\\x{byte:02x}");
            }
        }
        units.push(format!("{name}.mount"));
        name.push('-');
    }
    units
}

fn strong_dependency(dir: &Path) -> String {
    format!("RequiresMountsFor={}", word(dir))
}

/// Waits for one of several disks. A dead one must not stop the others. `WantsMountsFor=` needs systemd 256.
fn weak_dependency(dir: &Path) -> String {
    let mounts = mount_units(dir).join(" ");
    format!("Wants={mounts}\nAfter={mounts}")
}

/// Makes the chunk daemon's unit wait for a further disk at boot, on a machine with systemd. It no longer
/// requires the `earlier` ones.
pub fn wait_for_disk(dir: &Path, earlier: &[PathBuf]) -> Result {
    let has_units = geteuid().is_root() && Path::new(UNITS_DIR).is_dir();
    let Some(mount) = mount_units(dir).pop() else { return Ok(()) };
    if !has_units {
        return Ok(());
    }

    let drop_ins = Path::new(UNITS_DIR).join("dfs-chunkd.service.d");
    let first = drop_ins.join(DROP_IN);
    if let Ok(text) = fs::read_to_string(&first) {
        let weaken = |text: String, dir: &PathBuf| {
            text.replace(&format!("{}\n", strong_dependency(dir)), &format!("{}\n", weak_dependency(dir)))
        };
        fs::write(&first, earlier.iter().fold(text, weaken)).about(first.display())?;
    }

    let path = drop_ins.join(format!("dfs-disk-{mount}.conf"));
    let text = format!("[Unit]\n{}\n", weak_dependency(dir));
    fs::create_dir_all(&drop_ins).and_then(|()| fs::write(&path, text)).about(path.display())
}

/// The shipped unit's `ExecStart` line, with another settings file.
fn exec_start(role: Role, settings: &Path) -> String {
    let unit = match role {
        Role::Master => include_str!("../../../deploy/dfs-master.service"),
        Role::Chunkd => include_str!("../../../deploy/dfs-chunkd.service"),
        _ => include_str!("../../../deploy/dfs-mount@.service"),
    };
    let line = unit.lines().find(|line| line.starts_with("ExecStart=")).expect("every unit has one");

    let settings = settings.to_string_lossy().replace('$', "$$");
    if role.is_node() {
        line.replace(&format!("{SETTINGS_DIR}/{}.toml", role.name()), &word(settings))
    } else {
        format!("{line} -o {}", word(format!("config={settings}")))
    }
}

impl MachineFiles {
    fn unit(&self) -> String {
        if self.role.is_node() { format!("dfs-{}", self.role.name()) } else { "dfs-mount@mnt-dfs".to_owned() }
    }

    fn has_default_dir(&self) -> bool {
        self.dir == Path::new(SETTINGS_DIR)
    }

    /// What the shipped unit lacks for these directories; empty if nothing.
    fn drop_in(&self) -> String {
        let own_data = self.data.iter().filter(|dir| **dir != default_data(self.role));
        let dependency =
            |dir: &PathBuf| if self.data.len() == 1 { strong_dependency(dir) } else { weak_dependency(dir) };
        let unit: Vec<_> = own_data.map(dependency).collect();

        let mut service = Vec::new();
        if !self.has_default_dir() {
            service.push(format!("ExecStart=\n{}", exec_start(self.role, &self.settings())));
            if self.role == Role::Master {
                service.push(format!("ReadWritePaths={}", word(self.dir.join(SPARE_SEEDS_DIR))));
            }
        }
        if self.data.iter().chain([&self.dir]).any(|dir| dir.starts_with("/home")) {
            service.push("ProtectHome=no".to_owned());
        }

        let section = |(name, lines): (&str, Vec<String>)| {
            if lines.is_empty() { String::new() } else { format!("[{name}]\n{}\n", lines.join("\n")) }
        };
        [("Unit", unit), ("Service", service)].map(section).concat()
    }

    /// Writes the drop-in if the unit will run these settings, or removes that of an earlier installation.
    pub fn write_drop_in(&mut self, starts: bool) -> Result {
        let is_system_wide = self.has_default_dir() && geteuid().is_root() && Path::new(UNITS_DIR).is_dir();
        let uses_unit = starts || is_system_wide;
        if !uses_unit || self.existing == Existing::Settings {
            return Ok(());
        }

        let dir = Path::new(UNITS_DIR).join(format!("{}.service.d", self.unit()));
        let path = dir.join(DROP_IN);
        let text = self.drop_in();
        if text.is_empty() {
            return if path.exists() { fs::remove_file(&path).about(path.display()) } else { Ok(()) };
        }

        fs::create_dir_all(&dir).and_then(|()| fs::write(&path, text)).about(path.display())?;
        self.written.push(path);
        Ok(())
    }
}

/// Checks `--start` before anything is written.
pub(super) fn check_start(all: &[MachineFiles]) -> Result {
    if machine::find_on_path("systemctl").is_none() {
        return Err(CliError::Usage("--start needs systemd: without it, this prints what to run".to_owned()));
    }

    for files in all.iter().filter(|files| !files.has_default_dir()) {
        let usual = Path::new(SETTINGS_DIR).join(files.settings().file_name().unwrap_or_default());
        if usual.exists() {
            return Err(CliError::Usage(format!(
                "--start: the unit {} is for {}",
                files.unit(),
                usual.display()
            )));
        }
    }
    Ok(())
}

/// The shell command that starts all roles.
pub fn start_command(all: &[MachineFiles], starts: bool) -> String {
    if starts || all.iter().all(MachineFiles::has_default_dir) {
        let units: Vec<_> = all.iter().map(MachineFiles::unit).collect();
        return format!("systemctl enable --now {}", units.join(" "));
    }

    let command = |files: &MachineFiles| {
        let settings = format!("'{}'", files.settings().to_string_lossy().replace('\'', "'\\''"));
        if files.role.is_node() {
            format!("{} --config {settings}", files.unit())
        } else {
            format!("dfs-mount -o config={settings} /mnt/dfs")
        }
    };
    all.iter().map(command).collect::<Vec<_>>().join(" & ")
}

/// Enables and starts the units in turn. Enabling also makes systemd read the drop-ins.
pub fn start(all: &[MachineFiles]) -> Result {
    for files in all {
        let unit = files.unit();
        let systemctl = |arguments: &[&str]| {
            machine::output(Command::new("systemctl").args(arguments).arg(&unit)).map_err(|error| {
                CliError::Failed(format!(
                    "all files were written, but {unit} did not start: {error}; correct that, and run: {}",
                    start_command(all, true)
                ))
            })
        };

        if files.existing == Existing::Settings {
            // It may be running with the credential that was replaced.
            systemctl(&["try-restart"])?;
        }
        systemctl(&["enable", "--now"])?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_directory_above_a_path_may_be_its_mount_point() {
        let units = mount_units(Path::new("/.srv/disk-1.a/é"));
        assert_eq!(
            units,
            [r"\x2esrv.mount", r"\x2esrv-disk\x2d1.a.mount", r"\x2esrv-disk\x2d1.a-\xc3\xa9.mount"]
        );
    }

    #[test]
    fn a_path_stays_one_word_without_specifiers() {
        assert_eq!(["/srv/a", "/50%", "/a \"b\"\n"].map(word), ["/srv/a", "/50%%", r#""/a \"b\"\n""#]);
    }
}
