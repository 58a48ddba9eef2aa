//! Binds a staged volume into a pod, and reports its use.

use super::staged::{Staged, if_exists};
use super::{Node, mounts, persistent_volume};
use crate::capability::Capability;
use crate::error::{Result, refuse, required};
use crate::spec as csi;
use crate::spec::volume_capability::access_mode::Mode;
use crate::spec::volume_usage::Unit;
use nix::sys::statvfs::{Statvfs, statvfs};
use std::path::Path;
use std::time::Duration;

const STATS_TIMEOUT: Duration = Duration::from_secs(10);

fn usage(space: &Statvfs) -> Vec<csi::VolumeUsage> {
    let of = |unit: Unit, size: u64, counts: [u64; 3]| {
        let [total, free, available] =
            counts.map(|count| count.saturating_mul(size).try_into().unwrap_or(i64::MAX));
        csi::VolumeUsage { available, total, used: total - free, unit: unit.into() }
    };
    vec![
        of(
            Unit::Bytes,
            space.fragment_size(),
            [space.blocks(), space.blocks_free(), space.blocks_available()],
        ),
        of(Unit::Inodes, 1, [space.files(), space.files_free(), space.files_available()]),
    ]
}

impl Node {
    pub async fn node_publish_volume(
        &self,
        request: csi::NodePublishVolumeRequest,
    ) -> Result<csi::NodePublishVolumeResponse> {
        let volume = required("the volume id", &request.volume_id)?;
        let target = mounts::resolve("the target path", &request.target_path)?;
        let capability = Capability::parse(request.volume_capability.as_ref())?;
        if request.staging_target_path.is_empty() {
            refuse!(FailedPrecondition, "the staging path is missing");
        }

        let place = mounts::resolve("the staging path", &request.staging_target_path)?;
        let _staging_turn = self.paths.wait(&place.to_string_lossy()).await?;
        let _target_turn = self.paths.wait(&target.to_string_lossy()).await?;
        let staged = Staged::at(&self.settings.state, &place);
        let Some((order, source)) =
            staged.order()?.filter(|order| order.volume == volume).zip(mounts::find(&place)?)
        else {
            refuse!(FailedPrecondition, "volume {volume:?} is not staged at {}", place.display())
        };

        // kubelet would not publish it again once it has a new mount.
        if self.is_dead(&place).await? {
            refuse!(Unavailable, "the mount of volume {volume:?} has ended, and is not back yet");
        }

        let is_read_only = request.readonly
            || capability.is_read_only()
            || source.is_read_only
            || persistent_volume::is_read_only(&target).await?;
        match mounts::find(&target)? {
            Some(bound) if (bound.device, bound.is_read_only) == (source.device, is_read_only) => {
                return Ok(csi::NodePublishVolumeResponse {});
            }
            Some(_) if self.is_dead(&target).await? => mounts::detach(&target)?,
            Some(_) => {
                refuse!(AlreadyExists, "another volume or access mode is published at {}", target.display())
            }
            None => {}
        }

        // The same mount shows under several paths if a directory above it is bound elsewhere.
        let is_target = |mount: &mounts::Mount| {
            mount.device == source.device && mount.place.file_name() != place.file_name()
        };
        if capability.mode == Mode::SingleNodeSingleWriter && mounts::all()?.iter().any(is_target) {
            refuse!(FailedPrecondition, "volume {volume:?} allows one pod, and has one");
        }
        if let Some(group) = capability.group.filter(|_| !is_read_only && !order.is_static) {
            super::group::apply(&staged, &order, group, capability.mode).await?;
        }

        std::fs::create_dir_all(&target)?;
        mounts::bind(&place, &target, is_read_only)?;
        // If the mount has ended meanwhile, the pod would write to the node's disk.
        if mounts::find(&target)?.is_none() {
            nix::mount::umount(&target).map_err(std::io::Error::from)?;
            refuse!(Unavailable, "the mount of volume {volume:?} has just ended");
        }
        Ok(csi::NodePublishVolumeResponse {})
    }

    pub async fn node_unpublish_volume(
        &self,
        request: csi::NodeUnpublishVolumeRequest,
    ) -> Result<csi::NodeUnpublishVolumeResponse> {
        required("the volume id", &request.volume_id)?;
        let target = mounts::resolve("the target path", &request.target_path)?;
        let _turn = self.paths.wait(&target.to_string_lossy()).await?;

        mounts::detach(&target)?;
        if_exists(std::fs::remove_dir(&target))?;
        Ok(csi::NodeUnpublishVolumeResponse {})
    }

    pub async fn node_get_volume_stats(
        &self,
        request: csi::NodeGetVolumeStatsRequest,
    ) -> Result<csi::NodeGetVolumeStatsResponse> {
        let volume = required("the volume id", &request.volume_id)?;
        let path = mounts::resolve("the volume path", required("the volume path", &request.volume_path)?)
            .unwrap_or_default();
        let is_staged = |staged: &Staged| matches!(staged.order(), Ok(Some(order)) if order.volume == volume);
        if mounts::find(&path)?.is_none() || !Staged::all(&self.settings.state)?.iter().any(is_staged) {
            refuse!(NotFound, "volume {volume:?} is not mounted at {:?}", request.volume_path);
        }

        let (usage, message) = match self.space(&path).await {
            Ok(Ok(space)) => (usage(&space), "the volume is mounted".to_owned()),
            Ok(Err(errno)) => (Vec::new(), errno.desc().to_owned()),
            Err(_) => (Vec::new(), "the mount does not respond".to_owned()),
        };
        let volume_condition = Some(csi::VolumeCondition { abnormal: usage.is_empty(), message });
        Ok(csi::NodeGetVolumeStatsResponse { usage, volume_condition })
    }

    async fn space(&self, path: &Path) -> Result<nix::Result<Statvfs>> {
        let turn = self.calls.wait(&path.to_string_lossy()).await?;
        let path = path.to_owned();
        mounts::call(turn, STATS_TIMEOUT, move || statvfs(&path)).await
    }

    pub(super) async fn is_dead(&self, path: &Path) -> Result<bool> {
        Ok(self.space(path).await? == Err(nix::errno::Errno::ENOTCONN))
    }
}
