//! Each volume's identity, which is confined to it. Nodes read its credential from the cluster.

use super::store::{CREDENTIALS, Store};
use crate::error::{Result, found};
use crate::id::Id;
use dfs_client::v1::{IdentityRow, Role};
use dfs_env::Env;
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
        Ok(self.write(&file, &self.admin.create_identity(rule, 0).await?).await?)
    }

    pub async fn revoke_identity(&self, volume: &Id) -> Result<()> {
        found(self.admin.revoke_identity(&self.identity_name(volume)).await)?;
        found(self.fs.remove(self.path(CREDENTIALS, volume)).await)?;
        Ok(())
    }

    /// Mounts renew only their own copies. `own`: the controller's credential, which knows the authorities.
    pub async fn renew_credential(&self, volume: &Id, own: &Credential, masters: &[String]) -> Result<()> {
        let file = self.path(CREDENTIALS, volume);
        let Some(text) = found(self.fs.read(&file).await)? else { return Ok(()) };
        let stored = Credential::parse(&text)?;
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
        Ok(self.write(&file, &tls.credential().to_text()).await?)
    }
}
