//! `csi.readOnly` of a PersistentVolume. Kubernetes passes it only to drivers that attach their volumes, so
//! the plugin reads it from the API.
//!
//! The pod's service account must be allowed to `get` PersistentVolumes. Outside a pod, the plugin does not
//! see `csi.readOnly`.

use crate::chart::api::{Api, HOST_VARIABLE};
use crate::error::{Result, refuse};
use std::path::Path;

/// Whether the PersistentVolume that kubelet publishes at `target` is read-only. False outside Kubernetes.
pub async fn is_read_only(target: &Path) -> Result<bool> {
    let Some(name) = name_in(target) else { return Ok(false) };
    if std::env::var_os(HOST_VARIABLE).is_none() {
        return Ok(false);
    }

    let read = async { Api::of_this_pod()?.persistent_volume(name).await };
    match read.await {
        Ok(volume) => Ok(volume["spec"]["csi"]["readOnly"] == true),
        Err(error) => {
            refuse!(Unavailable, "cannot tell whether PersistentVolume {name} is read-only: {error}")
        }
    }
}

/// kubelet's target is `…/pods/UID/volumes/kubernetes.io~csi/NAME/mount`. No field of the call has the name.
fn name_in(target: &Path) -> Option<&str> {
    let volume_dir = target.parent()?;
    if !volume_dir.parent()?.ends_with("volumes/kubernetes.io~csi") {
        return None;
    }
    volume_dir.file_name()?.to_str()
}
