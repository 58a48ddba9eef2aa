//! Each volume's identity, which is confined to it. Nodes read its credential from the cluster.

use super::store::{CREDENTIALS, Store};
use crate::credential_file::{self, Key};
use crate::error::{Result, found};
use crate::id::Id;
use dfs_client::v1::{IdentityRow, Role};
use dfs_env::Env;
use dfs_proto::FeatureLevel;
use dfs_transport::tls::renewal::Renewer;
use dfs_transport::tls::{Credential, MutualTls};

impl Store {
    /// Drivers with other directories can have the same volume ids.
    fn identity_name(&self, volume: &Id) -> String {
        format!("csi-{}", crate::id::hash(self.data_path(volume).as_bytes()))
    }

    pub async fn ensure_identity(&self, volume: &Id) -> Result<()> {
        let file = self.path(CREDENTIALS, volume);
        if self.exists(&file).await? {
            return Ok(());
        }

        // An interrupted attempt has lost the key.
        self.revoke_identity(volume).await?;
        let path = self.data_path(volume);
        let rule = IdentityRow {
            name: self.identity_name(volume),
            role: Role::Machine.into(),
            root: self.fs.stat(&path).await?.ino,
            path: path.into(),
            ..IdentityRow::default()
        };
        self.write_credential(volume, &self.admin.create_identity(rule, 0).await?).await
    }

    /// Below level 8, a node may run a release that reads only plain files.
    pub fn encrypts_credentials(&self) -> bool {
        self.fs.feature_level() >= FeatureLevel::V8
    }

    async fn credentials_key(&self) -> Result<Key> {
        Key::fetch(&self.fs, &self.admin, &format!("{}/{CREDENTIALS}", self.top)).await
    }

    async fn write_credential(&self, volume: &Id, credential: &str) -> Result<()> {
        let text = if self.encrypts_credentials() {
            self.credentials_key().await?.encrypt(volume, credential)
        } else {
            credential.to_owned()
        };
        Ok(self.write(&self.path(CREDENTIALS, volume), &text).await?)
    }

    pub async fn revoke_identity(&self, volume: &Id) -> Result<()> {
        found(self.admin.revoke_identity(&self.identity_name(volume)).await)?;
        found(self.fs.remove(self.path(CREDENTIALS, volume)).await)?;
        Ok(())
    }

    /// Mounts renew only their own copies. It also encrypts a file from before level 8.
    /// `own`: the controller's credential, which knows the authorities.
    pub async fn renew_credential(&self, volume: &Id, own: &Credential, masters: &[String]) -> Result<()> {
        let file = self.path(CREDENTIALS, volume);
        let Some(text) = found(self.fs.read(&file).await)? else { return Ok(()) };
        let stored = if credential_file::is_encrypted(&text) {
            self.credentials_key().await?.decrypt(volume, &text)?
        } else {
            let plain = Credential::parse(&text)?;
            if self.encrypts_credentials() {
                self.write_credential(volume, &plain.to_text()).await?;
            }
            plain
        };

        if stored.subject.authorities >= own.subject.authorities
            && !stored.subject.is_due(self.fs.now().millis())
        {
            return Ok(());
        }

        let tls = MutualTls::new(&Env::real(), stored, None)?;
        let masters = [&own.issued.masters, masters].concat();
        if let Some(mut renewer) = Renewer::new(&tls.clone().into_env(Env::real()), &masters) {
            renewer.renew().await?;
        }
        self.write_credential(volume, &tls.credential().to_text()).await
    }
}
