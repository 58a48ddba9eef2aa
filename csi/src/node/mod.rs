//! The node service. Staging mounts a volume once, and publishing binds that mount into a pod.

mod group;
pub mod mounter;
mod mounts;
mod persistent_volume;
mod publishing;
mod staged;
mod staging;

use crate::busy::Busy;
use crate::error::Result;
use crate::spec::{self as csi, node_service_capability as capability};
use dfs_client::ClientConfig;
use std::path::PathBuf;

pub struct Settings {
    pub id: String,
    pub cluster: ClientConfig,
    /// Where this node's identity sees the volumes' credentials.
    pub credentials: String,
    pub state: PathBuf,
    /// False: it starts each mount itself, in the background.
    pub has_mounter: bool,
}

pub struct Node {
    settings: Settings,
    paths: Busy,
    /// For calls into a mount. Locked after `paths`.
    calls: Busy,
}

impl Node {
    pub fn new(settings: Settings) -> Result<Self> {
        staged::make_private_dir(&settings.state)?;
        Ok(Self { settings, paths: Busy::default(), calls: Busy::default() })
    }

    pub async fn node_get_info(&self, _: csi::NodeGetInfoRequest) -> Result<csi::NodeGetInfoResponse> {
        Ok(csi::NodeGetInfoResponse { node_id: self.settings.id.clone(), ..Default::default() })
    }

    pub async fn node_get_capabilities(
        &self,
        _: csi::NodeGetCapabilitiesRequest,
    ) -> Result<csi::NodeGetCapabilitiesResponse> {
        use capability::rpc::Type;

        let all = [
            Type::StageUnstageVolume,
            Type::GetVolumeStats,
            Type::VolumeCondition,
            Type::SingleNodeMultiWriter,
            Type::VolumeMountGroup,
        ];
        let wrap = |one: Type| csi::NodeServiceCapability {
            r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: one.into() })),
        };
        Ok(csi::NodeGetCapabilitiesResponse { capabilities: all.map(wrap).into() })
    }
}
