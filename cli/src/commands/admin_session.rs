//! A session as the cluster's root, for the commands that manage users and identities.

use crate::Result;
use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::Remote;
use dfs_client::{Admin, Cred, FileSystem, InodeNo};
use dfs_transport::tls::MutualTls;

pub const NO_CREDENTIAL: &str = "the credential is missing: give --credential FILE";

/// Runs `work` as the cluster's root, and with the admin credential if there is a credential.
pub async fn as_admin<T>(
    context: &Context,
    work: impl AsyncFnOnce(FileSystem, Option<Admin>) -> Result<T>,
) -> Result<T> {
    let config = context.admin_config()?;
    let admin = match MutualTls::of(&context.network()?) {
        Some(_) => Some(Admin::new(config.clone()).about("the credential")?),
        None => None,
    };

    let remote = Remote::connect(context.env.clone(), config).await?;
    let checked = async {
        let operator = remote.client.getattr(InodeNo::ROOT).await.about("/")?.uid;
        if admin.is_none() && ![0, operator].contains(&remote.cred.uid) {
            let line = "this needs an admin credential, or root or the owner of the cluster's /";
            return Err(CliError::Failed(line.to_owned()));
        }
        work(remote.fs().as_user(Cred::default()), admin).await
    };

    let result = checked.await;
    let closed = remote.close().await;
    let value = result?;
    closed?;
    Ok(value)
}

/// The same for work that needs the credential.
pub async fn with_admin<T>(
    context: &Context,
    work: impl AsyncFnOnce(FileSystem, Admin) -> Result<T>,
) -> Result<T> {
    as_admin(context, async |fs, admin| {
        work(fs, admin.ok_or_else(|| CliError::Usage(NO_CREDENTIAL.to_owned()))?).await
    })
    .await
}
