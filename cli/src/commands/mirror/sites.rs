//! The sessions of a mirror with its two clusters, and its directories in them.

use crate::context::Context;
use crate::error::{About, CliError};
use crate::file_access::{Last, Place, Remote};
use crate::{Result, format};
use dfs_client::v1::{Attr, Create, Kind};
use dfs_client::{ClientConfig, Cred, FsResult, InodeNo};
use dfs_mirror::{Link, Site, source_config, target_config};
use dfs_proto::units::parse_bytes;
use dfs_transport::tls::Credential;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

const RATE_MIN: u64 = 64 << 10;

#[derive(clap::Args, Debug)]
pub struct Pair {
    /// The directory in the other cluster, from the root that its credential sees
    #[arg(value_name = "SOURCE_DIR")]
    pub source: OsString,
    /// The directory in this cluster
    #[arg(value_name = "TARGET_DIR")]
    pub target: OsString,
    /// A credential of the other cluster, which names its masters; it may be read-only
    #[arg(long, value_name = "CREDENTIAL")]
    from: PathBuf,
    /// The most bytes a second from the source, as in 10MiB
    #[arg(long, value_name = "RATE", value_parser = rate)]
    pub bwlimit: Option<u64>,
}

fn rate(text: &str) -> Result<u64, &'static str> {
    let bytes = parse_bytes(text.trim().trim_end_matches("/s")).ok();
    bytes.filter(|bytes| *bytes >= RATE_MIN).ok_or("expected bytes a second, from 64KiB, as in 10MiB")
}

/// Connects to the command's own cluster as root, who alone can give files their owners.
pub async fn connect_target(context: &Context) -> Result<Remote> {
    let remote = Remote::connect(context.env.clone(), target_config(context.admin_config()?)).await?;
    let operator = remote.client.getattr(InodeNo::ROOT).await.about("/")?.uid;
    if !remote.cred.is_root() && remote.cred.uid != operator {
        remote.client.leave_patiently().await;
        return Err(CliError::Usage(
            "only root, or the owner of the cluster's /, may use mirrors".to_owned(),
        ));
    }
    Ok(Remote { cred: Cred::default(), ..remote })
}

/// The mirror's library makes its work durable itself, so the session just ends.
pub async fn with_target(context: &Context, work: impl AsyncFnOnce(&Remote) -> Result) -> Result {
    let remote = connect_target(context).await?;
    let result = work(&remote).await;
    remote.client.leave_patiently().await;
    result
}

/// Creates a target in a session of its own, because that of a mirror changes only what it has claimed.
pub async fn create_target(context: &Context, place: &Place) -> Result<FsResult<Attr>> {
    let remote = Remote::connect(context.env.clone(), context.admin_config()?).await?;
    let name = place.name.clone().into();
    let dir =
        Create { parent: place.parent.get(), name, kind: Kind::Dir.into(), mode: 0o700, ..Create::default() };
    let created = remote.client.create(&Cred::default(), dir).await;
    remote.close().await.map(|()| created.map(|entry| entry.attr))
}

pub async fn existing_target(remote: &Remote, path: &[u8]) -> Result<Site> {
    let (place, attr) = remote.existing(path, Last::Follow).await?;
    if !place.is_dir() {
        return Err(CliError::failed(place.shown(), "Not a directory"));
    }
    Ok(Site::new(remote.client.clone(), InodeNo(attr.ino)))
}

impl Pair {
    pub fn failure(&self, cause: impl std::fmt::Display) -> CliError {
        let [source, target] = [&self.source, &self.target].map(|path| format::name(path.as_bytes()));
        CliError::failed(format!("mirror of {source} to {target}"), cause)
    }

    pub async fn connect_source(&self, context: &Context, target: &Remote, link: &Link) -> Result<Remote> {
        let credential =
            Credential::load(&context.env, &self.from).map_err(|error| CliError::Usage(error.to_string()))?;
        if credential.issued.cluster_id == target.client.cluster_id() {
            return Err(CliError::Usage(format!(
                "{} is a credential of this cluster: are source and target swapped? Run the mirror in the \
                 target's cluster, with --from a credential of the source's",
                self.from.display()
            )));
        }

        let ClientConfig { operation_timeout, connect_timeout, .. } = context.config()?;
        let config = ClientConfig::new(&credential.issued.masters).with_credential(&self.from);
        let config = ClientConfig { operation_timeout, connect_timeout, ..config };
        let remote = Remote::connect(link.meter(context.env.clone()), source_config(config)).await?;
        Ok(Remote { cred: Cred::default(), ..remote })
    }

    /// None: the source has no such directory. This machine's mounts and `dfs cd` do not apply there.
    pub async fn find_source(&self, source: &Remote) -> Result<Option<Site>> {
        let path = self.source.as_bytes();
        let place = source.resolve(path, path, Last::Follow).await?.filter(Place::is_dir);
        Ok(place.and_then(|place| place.attr).map(|attr| Site::new(source.client.clone(), InodeNo(attr.ino))))
    }

    pub fn no_source(&self) -> CliError {
        self.failure(
            "the source has no such directory: are the arguments swapped, or does its credential see the \
             directory as /?",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_in_bytes_and_leaves_room_for_a_request() {
        assert_eq!(["10MiB", " 10MiB/s "].map(rate), [Ok(10 << 20); 2]);
        assert!(["0", "1000", "100Mbit", ""].iter().all(|text| rate(text).is_err()));
    }
}
