//! A master's certificate authorities, and the certificate that it issues to itself.
//!
//! The Raft state decides which authorities exist. But a master needs them before it can reach the others, so
//! it keeps a copy in a file. The higher version wins, which also keeps a restored backup from bringing a
//! retired authority back.

use crate::config::Config;
use dfs_env::Env;
use dfs_env::tls::authority::{Authorities, SEEDS_FILE, decode_seeds, encode_seeds};
use dfs_env::tls::private_file::PrivateFile;
use dfs_env::tls::{Credential, MutualTls};
use dfs_proto::token::ClusterKey;
use dfs_proto::v1::{self, Role};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::{Mutex, watch};

/// The authorities that a master trusts and signs with.
pub struct MasterAuthority {
    key: ClusterKey,
    tls: MutualTls,
    current: watch::Sender<Arc<Authorities>>,
    /// Locked while it is replaced.
    file: Mutex<PathBuf>,
}

/// It needs no expiry: its key exists only in this process.
fn own_credential(env: &Env, authorities: &Authorities) -> io::Result<Credential> {
    authorities.issue_offline("master", Role::Master, env.clock.system_ms(), u64::MAX, Vec::new())
}

impl MasterAuthority {
    /// Reads the file, if there is one. Also returns the environment with mutual TLS.
    pub fn open(env: Env, config: &Config) -> io::Result<(Self, Env)> {
        let file = config.data.join(SEEDS_FILE);
        let failed = |cause: &dyn std::fmt::Display| io::Error::other(format!("{}: {cause}", file.display()));
        let row = match env.disk.read(&file) {
            Ok(text) => decode_seeds(&text)
                .ok_or_else(|| failed(&"the file is damaged: copy it from another master"))?,
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                v1::Authorities::default()
            }
            Err(error) => return Err(failed(&error)),
        };

        let authorities = Authorities::new(&config.key, row)?;
        let tls = MutualTls::new(&env, own_credential(&env, &authorities)?, None)?
            .with_settings(config.authentication, config.tls);
        let key = config.key.clone();
        let current = watch::Sender::new(Arc::new(authorities));
        Ok((Self { key, tls: tls.clone(), current, file: Mutex::new(file) }, tls.into_env(env)))
    }

    pub fn current(&self) -> Arc<Authorities> {
        Arc::clone(&self.current.borrow())
    }

    /// Writes the file again if it has been removed, damaged or replaced with an older one.
    pub async fn repair_file(&self, env: &Env) -> io::Result<()> {
        let file = self.file.lock().await;
        let path = file.clone();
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
        let file = self.file.lock().await;
        if row.version <= self.current().row.version {
            return Ok(());
        }
        let authorities = Authorities::new(&self.key, row)?;
        let path = file.clone();
        let text = encode_seeds(&authorities.row);
        env.blocking(move || PrivateFile::replace(&path)?.commit(text.as_bytes())).await?;
        self.tls.replace(own_credential(env, &authorities)?)?;
        tracing::info!(count = authorities.row.seeds.len(), "the certificate authorities changed");
        self.current.send_replace(Arc::new(authorities));
        Ok(())
    }
}
