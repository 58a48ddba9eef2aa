//! A master's certificate authorities, and the certificate that it issues to itself.
//!
//! The Raft state decides which authorities exist. But a master needs them before it can reach the others, so
//! it keeps a copy in a file. The higher version wins, which also keeps a restored backup from bringing a
//! retired authority back.
//!
//! A spare copy beside the cluster key outlives the loss of the data directory.

use crate::config::Config;
use dfs_env::Env;
use dfs_proto::access::digest;
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{self, Role};
use dfs_transport::tls::authority::{Authorities, SEEDS_FILE, SPARE_SEEDS_DIR, decode_seeds, encode_seeds};
use dfs_transport::tls::private_file::PrivateFile;
use dfs_transport::tls::{Credential, MutualTls};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// The authorities that a master trusts and signs with.
pub struct MasterAuthority {
    /// The setting `renew_expired`.
    pub renews_expired: bool,
    key: ClusterKey,
    tls: MutualTls,
    current: watch::Sender<Arc<Authorities>>,
    file: PathBuf,
    spare: Option<PathBuf>,
    /// The version that this process has stored. Locked while the files are replaced.
    stored: Mutex<u64>,
}

/// The first authority if there is no file.
fn read(env: &Env, file: &Path) -> io::Result<v1::Authorities> {
    let failed = |cause: &dyn std::fmt::Display| io::Error::other(format!("{}: {cause}", file.display()));
    match env.disk.read(file) {
        Ok(text) => {
            decode_seeds(&text).ok_or_else(|| failed(&"the file is damaged: copy it from another master"))
        }
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(v1::Authorities::default())
        }
        Err(error) => Err(failed(&error)),
    }
}

async fn store(env: &Env, file: &Path, row: &v1::Authorities) -> io::Result<()> {
    let disk = Arc::clone(&env.disk);
    let file = file.to_owned();
    let text = encode_seeds(row).into_bytes();
    env.blocking(move || match disk.read(&file) {
        Ok(found) if found == text => Ok(()),
        _ => PrivateFile::replace(&file)?.commit(&text),
    })
    .await
}

/// Where the spare copy is, if its directory exists.
fn spare_file(config: &Config) -> Option<PathBuf> {
    let dir = config.key_file.as_ref()?.with_file_name(SPARE_SEEDS_DIR);
    // A drill on this machine has the same key, and must not pass its authorities to this master.
    let data: PathBuf = config.data.components().collect();
    let hash = digest(data.as_os_str().as_encoded_bytes());
    let name = format!("{}-{:016x}", config.key.cluster_id(), u64::from_be_bytes(*hash.first_chunk()?));
    dir.is_dir().then(|| dir.join(name))
}

/// It needs no expiry: its key exists only in this process.
fn own_credential(env: &Env, authorities: &Authorities) -> io::Result<Credential> {
    authorities.issue_offline("master", Role::Master, env.clock.system_ms(), u64::MAX, Vec::new())
}

impl MasterAuthority {
    /// Reads the files that exist. Also returns the environment with mutual TLS.
    pub fn open(env: Env, config: &Config) -> io::Result<(Self, Env)> {
        let file = config.data.join(SEEDS_FILE);
        let spare = spare_file(config);
        let own = read(&env, &file)?;
        // A damaged spare copy is written again.
        let spare_row = spare.as_ref().and_then(|spare| read(&env, spare).ok());
        let row = spare_row.filter(|spare| spare.version > own.version).unwrap_or(own);

        let authorities = Authorities::new(&config.key, row)?;
        let tls = MutualTls::new(&env, own_credential(&env, &authorities)?, None)?
            .with_settings(config.authentication, config.tls);
        let key = config.key.clone();
        let current = watch::Sender::new(Arc::new(authorities));
        Ok((
            Self {
                renews_expired: config.renew_expired,
                key,
                tls: tls.clone(),
                current,
                file,
                spare,
                stored: Mutex::new(0),
            },
            tls.into_env(env),
        ))
    }

    pub fn current(&self) -> Arc<Authorities> {
        Arc::clone(&self.current.borrow())
    }

    /// Writes the file again if it has been removed, damaged or replaced with an older one.
    pub async fn repair_file(&self, env: &Env) -> io::Result<()> {
        let _stored = self.stored.lock().await;
        let path = self.file.clone();
        let current = self.current();
        let disk = env.disk.clone();

        let repair = move || {
            let stored = match disk.read(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Some(v1::Authorities::default()),
                text => decode_seeds(&text?),
            };
            if stored.is_none_or(|stored| stored.version < current.row.version) {
                PrivateFile::replace(&path)?.commit(encode_seeds(&current.row).as_bytes())?;
                tracing::warn!(file = %path.display(), "rewrote the file of the certificate authorities");
            }
            Ok(())
        };
        env.blocking(repair).await
    }

    /// Stores and uses these authorities if they are newer.
    pub async fn adopt(&self, env: &Env, row: v1::Authorities) -> io::Result<()> {
        let mut stored = self.stored.lock().await;
        let current = self.current();
        let is_newer = row.version > current.row.version;
        let newest = if is_newer { &row } else { &current.row };

        if newest.version > *stored {
            store(env, &self.file, newest).await?;
            if let Some(spare) = &self.spare
                && let Err(error) = store(env, spare, newest).await
            {
                tracing::warn!(file = %spare.display(), %error, "cannot store the spare copy of AUTHORITIES");
            }
            *stored = newest.version;
        }
        if !is_newer {
            return Ok(());
        }

        let authorities = Authorities::new(&self.key, row)?;
        self.tls.replace(own_credential(env, &authorities)?)?;
        tracing::info!(count = authorities.row.seeds.len(), "the certificate authorities changed");
        self.current.send_replace(Arc::new(authorities));
        Ok(())
    }
}
