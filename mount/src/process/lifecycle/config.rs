//! What the mount options and the settings mean for the client, for telemetry and for the kernel.

use crate::fuse::takeover::reader_gate::READERS;
use crate::process::failure::Failure;
use crate::process::memory;
use crate::process::options::Options;
use dfs_client::{ClientConfig, DiskCacheConfig};
use dfs_env::Env;
use dfs_proto::limits;
use dfs_telemetry::Settings as Telemetry;
use fuser::{Config, MountOption, SessionACL};
use std::path::Path;
use std::time::Duration;

/// The client's settings: the file's and the environment's, then what the options say.
///
/// # Errors
/// They are invalid.
pub fn settings(env: &Env, options: &Options, place: &Path) -> Result<ClientConfig, Failure> {
    use dfs_client::settings::{MASTERS_VARIABLE, load_given_keys, load_with_credential, parse_masters};

    if let Some(masters) = &options.masters {
        parse_masters(masters, "masters").map_err(Failure::usage)?;
    }

    let masters = options.masters.clone().or_else(|| std::env::var(MASTERS_VARIABLE).ok());
    let loaded = load_with_credential(
        env,
        options.config.as_deref(),
        masters.as_deref(),
        options.credential.as_deref(),
    );

    let mut config = loaded.map_err(Failure::usage)?;
    if config.name.is_empty() {
        config.name = format!("dfs-mount {}", place.display());
    }

    let given = load_given_keys(env, options.config.as_deref()).map_err(Failure::usage)?;
    if !given.operation_timeout {
        config.operation_timeout = None;
    }
    if !given.read_cache {
        config.read_cache = memory::UNLIMITED;
    }
    if !given.write_memory {
        config.write_memory = memory::write_memory();
    }

    config.write_memory = options.write_memory.unwrap_or(config.write_memory);
    config.read_cache = options.read_cache.unwrap_or(config.read_cache);
    config.operation_timeout = options.operation_timeout.unwrap_or(config.operation_timeout);

    if options.soft {
        let default = Duration::from_millis(limits::OPERATION_MS);
        config.operation_timeout = config.operation_timeout.or(Some(default));
    }

    // The mount flags can change, so `fuse/atime.rs` applies them to each read, and records listings itself.
    config.noatime &= options.noatime.is_none();
    config.nodiratime = true;
    config.flush_on_close = options.flush_on_close.unwrap_or(config.flush_on_close);
    config.sync_names |= options.sync || options.dirsync;
    Ok(config)
}

/// The disk cache's settings, from the same sources as [`settings`].
///
/// # Errors
/// They are invalid. The state of the disk is never an error.
pub fn disk_cache(env: &Env, options: &Options, place: &Path) -> Result<Option<DiskCacheConfig>, Failure> {
    let file =
        dfs_client::settings::load_disk_cache(env, options.config.as_deref()).map_err(Failure::usage)?;
    if options.cache_size.is_some() && options.cache_dir.is_none() && file.dir.is_none() {
        return Err(Failure::usage("option 'cache_size' needs cache_dir=DIR"));
    }

    let dir = options.cache_dir.clone().unwrap_or(file.dir);
    let config = dir.map(|dir| DiskCacheConfig::new(dir, options.cache_size.or(file.size))?.outside(place));
    config.transpose().map_err(Failure::usage)
}

/// The telemetry settings, from the same sources as [`settings`].
///
/// # Errors
/// They are invalid.
pub fn telemetry(env: &Env, options: &Options) -> Result<Telemetry, Failure> {
    let file =
        dfs_client::settings::load_telemetry(env, options.config.as_deref()).map_err(Failure::usage)?;
    let mut telemetry = file.with_environment().map_err(Failure::usage)?;
    telemetry.metrics = options.metrics.or(telemetry.metrics);
    Ok(telemetry)
}

/// What the mount table shows as the source: by the name that was asked for, `mount -a` knows what is mounted
/// already, and umount(8) what is meant.
pub(super) fn source(options: &Options, cluster: &str, root: bool) -> String {
    match &options.source {
        // Root mounts without help; for others fusermount3 does it, to which a comma ends the name.
        Some(named) if root => named.clone(),
        Some(named) => named.replace(',', "_"),
        None => format!("dfs#{}", cluster.replace(',', "_")),
    }
}

pub(super) fn kernel_config(options: &Options, cluster: &str, root: bool) -> Config {
    let mut config = Config::default();
    config.mount_options = vec![
        MountOption::FSName(source(options, cluster, root)),
        // Not Subtype: as root the FUSE library keeps that for itself, and the type would be plain "fuse".
        MountOption::CUSTOM("subtype=dfs".to_owned()),
        MountOption::DefaultPermissions,
    ];

    let chosen = [
        (options.read_only, MountOption::RO),
        (options.noexec, MountOption::NoExec),
        (options.noatime == Some(true), MountOption::NoAtime),
        (options.sync, MountOption::Sync),
        (options.dirsync, MountOption::DirSync),
        (options.suid == Some(true), MountOption::Suid),
        (options.dev == Some(true), MountOption::Dev),
    ];
    config.mount_options.extend(chosen.into_iter().filter_map(|(wanted, option)| wanted.then_some(option)));
    config.acl = if options.allow_other.unwrap_or(root) { SessionACL::All } else { SessionACL::Owner };

    // No `clone_fd`: a request must be answered on the descriptor that read it, and a takeover passes on only
    // one.
    config.n_threads = Some(*READERS);
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_defaults_to_allow_other_nosuid_and_nodev() {
        let config = kernel_config(&Options::default(), "a,b", true);
        assert_eq!(config.acl, SessionACL::All);
        assert!(!config.mount_options.contains(&MountOption::Suid));
        assert!(!config.mount_options.contains(&MountOption::Dev));
        assert!(config.mount_options.contains(&MountOption::FSName("dfs#a_b".to_owned())));

        let config = kernel_config(&Options::default(), "a", false);
        assert_eq!(config.acl, SessionACL::Owner);
        assert!(!config.mount_options.contains(&MountOption::Dev));

        let mut options = Options::default();
        options.add("ro,noallow_other,suid").expect("good options");
        let config = kernel_config(&options, "a", true);
        assert_eq!(config.acl, SessionACL::Owner);
        assert!(
            config.mount_options.contains(&MountOption::RO)
                && config.mount_options.contains(&MountOption::Suid)
        );
    }

    #[test]
    fn the_mount_table_shows_the_requested_source() {
        let mut options = Options::default();
        assert_eq!(source(&options, "a,b", true), "dfs#a_b");
        options.add_source("h:1,i:2:/a").expect("a good source");
        assert_eq!(source(&options, "a", true), "h:1,i:2:/a");
        assert_eq!(source(&options, "a", false), "h:1_i:2:/a");
        let config = kernel_config(&options, "a", true);
        assert!(config.mount_options.contains(&MountOption::FSName("h:1,i:2:/a".to_owned())));
    }

    #[test]
    fn a_mount_is_hard_unless_an_option_or_a_setting_makes_it_soft() {
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        let timeout = |text: &str, list: &str| {
            std::fs::write(&file, text).expect("written");
            let mut options = Options::default();
            options
                .add(&format!("masters=h:1,config={},{list}", file.path().display()))
                .expect("good options");
            let config = settings(&Env::real(), &options, Path::new("/mnt")).expect("good settings");
            config.operation_timeout.map(|timeout| timeout.as_secs())
        };

        assert_eq!(timeout("", ""), None);
        assert_eq!(timeout("", "soft"), Some(60));
        assert_eq!(timeout("operation_timeout_s = 7", ""), Some(7));
        assert_eq!(timeout("operation_timeout_s = 7", "soft"), Some(7));
        assert_eq!(timeout("operation_timeout_s = 7", "hard"), None);
    }

    #[test]
    fn only_the_settings_file_turns_access_times_off_permanently() {
        let settings = |list: &str| {
            let mut options = Options::default();
            options.add(&format!("masters=h:1,{list}")).expect("good options");
            settings(&Env::real(), &options, Path::new("/mnt")).expect("good settings")
        };
        assert!(!settings("ro").noatime && !settings("noatime").noatime);
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        std::fs::write(&file, "noatime = true").expect("written");
        let with_file = |list: &str| settings(&format!("config={}{list}", file.path().display())).noatime;
        assert!(with_file("") && with_file(",ro") && !with_file(",relatime"));
    }
}
