//! The key store: the keys that a master process holds in the clear, in memory only.

use super::{EncryptionConfig, Fingerprint, KeyError, WrappingKey};
use crate::state::{Kv, keyring};
use crate::storage::start_error::StartError;
use bytes::Bytes;
use dfs_env::Env;
use dfs_proto::v1::{DataKey, KeyringRow};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use tokio::sync::watch;

/// The keys of one master. The master context owns it.
pub struct KeyStore {
    pub config: EncryptionConfig,
    /// A leaf lock.
    keys: Mutex<Keys>,
    /// Set when the master was elected without the wrapping key. It must then stop, so that another one
    /// leads.
    fatal: watch::Sender<Option<KeyError>>,
}

#[derive(Default)]
struct Keys {
    /// All that were loaded since the start: the operator may replace the file before the data keys are
    /// wrapped again.
    wrapping: BTreeMap<Fingerprint, WrappingKey>,
    data: BTreeMap<u32, Bytes>,
}

fn read_keyring(kv: &dyn Kv) -> Result<Option<KeyringRow>, KeyError> {
    keyring::read(kv).map_err(|error| KeyError(format!("cannot read the keyring: {error}")))
}

impl KeyStore {
    /// Loads the configured wrapping keys. If they may only be late, the error is one that systemd retries.
    pub async fn open(env: &Env, config: EncryptionConfig) -> Result<Self, StartError> {
        let store = Self { config, keys: Mutex::default(), fatal: watch::Sender::new(None) };
        match store.reload(env).await {
            Ok(_) => Ok(store),
            Err(error) if store.config.source.may_be_late(env) => Err(StartError::Failed(error.0)),
            Err(error) => Err(error.into()),
        }
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock()
    }

    /// Loads the wrapping keys again. Returns those that the source has now.
    pub async fn reload(&self, env: &Env) -> Result<Vec<WrappingKey>, KeyError> {
        let loaded = self.config.source.load(env).await?;
        self.keys().wrapping.extend(loaded.iter().map(|key| (key.fingerprint(), key.clone())));
        Ok(loaded)
    }

    /// The key that wraps this keyring.
    pub fn wrapping_key_of(&self, keyring: &KeyringRow) -> Result<WrappingKey, KeyError> {
        let needed = Fingerprint(keyring.wrapping_key);
        let source = &self.config.source;
        self.keys().wrapping.get(&needed).cloned().ok_or_else(|| {
            KeyError(format!(
                "the cluster is encrypted, and its wrapping key {needed} is not in {source}: \
                 add it from another master or from your copy"
            ))
        })
    }

    /// The cluster's wrapping key; None while encryption is off.
    pub fn wrapping_key(&self, kv: &dyn Kv) -> Result<Option<WrappingKey>, KeyError> {
        read_keyring(kv)?.map(|keyring| self.wrapping_key_of(&keyring)).transpose()
    }

    /// Unwraps the data keys of the applied state, if it has any.
    pub fn unlock(&self, kv: &dyn Kv) -> Result<(), KeyError> {
        let Some(keyring) = read_keyring(kv)? else { return Ok(()) };
        let wrapping = self.wrapping_key_of(&keyring)?;
        // A corrupt key fails only the reads that need it.
        let data = keyring.keys.iter().filter_map(|key| Some((key.id, wrapping.unwrap_key(key)?)));
        self.keys().data.extend(data);
        Ok(())
    }

    /// A data key with its secret, and without a salt.
    pub fn data_key(&self, kv: &dyn Kv, id: u32) -> Result<DataKey, KeyError> {
        let cached =
            || self.keys().data.get(&id).map(|secret| DataKey { id, secret: secret.clone(), salt: 0 });
        if let Some(key) = cached() {
            return Ok(key);
        }
        self.unlock(kv)?;
        cached().ok_or_else(|| KeyError(format!("data key {id} is missing from the keyring or corrupt")))
    }

    /// Makes the master stop.
    pub fn fail(&self, error: KeyError) {
        self.fatal.send_replace(Some(error));
    }

    /// Waits until the master must stop, and returns the cause.
    pub async fn failed(&self) -> String {
        let mut fatal = self.fatal.subscribe();
        let error = fatal.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        error.map(|error| error.0).unwrap_or_default()
    }
}
