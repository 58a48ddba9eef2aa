//! The gateway's calls for an identity's own links and keys. `proto/proto/sharing.proto` describes them.

use super::Admin;
use dfs_proto::FsResult;
use dfs_proto::v1::{self, AccessKey, LinkId, ShareLinkRow};
use dfs_transport::tls::Credential;
use dfs_transport::tls::credential::PrivateKey;

/// These need no admin role for the caller's own links and keys. `proved` is the key with which the
/// gateway's caller has signed in.
#[doc(hidden)]
impl Admin {
    /// Stores a share link.
    pub async fn create_link(&self, request: v1::CreateLinkRequest) -> FsResult<ShareLinkRow> {
        self.call(request).await
    }

    /// A link of any identity. `ErrorNotFound`: it has ended.
    pub async fn link(&self, id: LinkId) -> FsResult<ShareLinkRow> {
        self.call(v1::GetLinkRequest { id: Some(id) }).await
    }

    /// A page of the caller's links, or of those of all identities.
    pub async fn links(&self, of_all: bool, after: Option<LinkId>) -> FsResult<v1::LinkPage> {
        self.call(v1::ListLinksRequest { of_all, after }).await
    }

    /// Ends a link. Withdrawing it again succeeds.
    pub async fn withdraw_link(&self, id: LinkId) -> FsResult<()> {
        self.call(v1::WithdrawLinkRequest { id: Some(id) }).await.map(drop)
    }

    /// The state of the caller's keys.
    pub async fn own_keys(&self) -> FsResult<v1::OwnKeys> {
        self.call(v1::OwnKeysRequest {}).await
    }

    /// Replaces the secret key of an identity, or with an empty name that of the caller.
    pub async fn replace_secret(&self, name: &str, proved: &AccessKey) -> FsResult<AccessKey> {
        let request = v1::ReplaceSecretRequest {
            name: name.to_owned(),
            salt: rand::random::<u64>().max(1),
            proved_secret: proved.secret_key.clone(),
        };
        self.call(request).await
    }

    /// Creates a mount credential. The result has the only copy of its private key.
    pub async fn create_mount_credential(&self, label: &str, proved: &AccessKey) -> FsResult<Credential> {
        let key = PrivateKey::generate()?;
        let request = v1::CreateMountCredentialRequest {
            label: label.to_owned(),
            public_key: key.public().to_vec().into(),
            proved_secret: proved.secret_key.clone(),
        };
        Ok(Credential::new(self.call(request).await?, key)?)
    }

    /// Revokes one of the caller's mount credentials.
    pub async fn revoke_mount_credential(&self, name: &str) -> FsResult<()> {
        self.call(v1::RevokeMountCredentialRequest { name: name.to_owned() }).await.map(drop)
    }

    /// Which identities are mount credentials, and which are those of gateways.
    pub async fn identity_keys(&self) -> FsResult<Vec<v1::IdentityKeysRow>> {
        Ok(self.call(v1::ListIdentityKeysRequest {}).await?.rows)
    }
}
