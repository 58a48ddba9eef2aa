//! The controller's calls that change nothing.

use super::parameters::{self, Parameters};
use super::records::{Source, VolumeRecord};
use super::store::{SNAPSHOTS, VOLUMES};
use super::{Controller, snapshots};
use crate::capability::Capability;
use crate::error::{Result, refuse};
use crate::id::Id;
use crate::spec::volume_content_source::{SnapshotSource, Type, VolumeSource};
use crate::spec::{self as csi, controller_service_capability as capability};

/// A token is this and the first id of its page, so it stays valid when entries come and go.
const TOKEN_PREFIX: &str = "from/";
/// It keeps a response below gRPC's 4 MiB.
const PAGE_MAX: usize = 10_000;

pub fn describe(id: &Id, record: VolumeRecord) -> csi::Volume {
    let source = record.source.map(|source| match source {
        Source::Snapshot(id) => Type::Snapshot(SnapshotSource { snapshot_id: id.to_string() }),
        Source::Volume(id) => Type::Volume(VolumeSource { volume_id: id.to_string() }),
    });
    csi::Volume {
        capacity_bytes: record.bytes.cast_signed(),
        volume_id: id.to_string(),
        content_source: source.map(|source| csi::VolumeContentSource { r#type: Some(source) }),
        ..csi::Volume::default()
    }
}

struct Page<E> {
    from: String,
    limit: usize,
    entries: Vec<E>,
    next_token: String,
}

impl<E> Page<E> {
    fn new(token: &str, max_entries: i32) -> Result<Self> {
        let Ok(limit) = usize::try_from(max_entries) else {
            refuse!(InvalidArgument, "max_entries is negative")
        };
        let Some(from) = token.strip_prefix(TOKEN_PREFIX).or(token.is_empty().then_some("")) else {
            refuse!(Aborted, "the starting token is invalid")
        };

        let limit = if limit == 0 { PAGE_MAX } else { limit.min(PAGE_MAX) };
        Ok(Self { from: from.to_owned(), limit, entries: Vec::new(), next_token: String::new() })
    }

    fn wants(&self, id: &Id) -> bool {
        self.next_token.is_empty() && *id.as_str() >= *self.from
    }

    fn push(&mut self, id: &Id, entry: E) {
        if self.entries.len() < self.limit {
            self.entries.push(entry);
        } else {
            self.next_token = format!("{TOKEN_PREFIX}{id}");
        }
    }
}

impl Controller {
    pub async fn controller_get_capabilities(
        &self,
        _: csi::ControllerGetCapabilitiesRequest,
    ) -> Result<csi::ControllerGetCapabilitiesResponse> {
        use capability::rpc::Type;

        let all = [
            Type::CreateDeleteVolume,
            Type::ListVolumes,
            Type::GetCapacity,
            Type::CreateDeleteSnapshot,
            Type::ListSnapshots,
            Type::CloneVolume,
            Type::ExpandVolume,
            Type::SingleNodeMultiWriter,
        ];
        let wrap = |one: Type| csi::ControllerServiceCapability {
            r#type: Some(capability::Type::Rpc(capability::Rpc { r#type: one.into() })),
        };
        Ok(csi::ControllerGetCapabilitiesResponse { capabilities: all.map(wrap).into() })
    }

    pub async fn validate_volume_capabilities(
        &self,
        request: csi::ValidateVolumeCapabilitiesRequest,
    ) -> Result<csi::ValidateVolumeCapabilitiesResponse> {
        let csi::ValidateVolumeCapabilitiesRequest {
            volume_id,
            volume_context,
            volume_capabilities,
            parameters,
            ..
        } = request;
        if volume_capabilities.is_empty() {
            refuse!(InvalidArgument, "the volume capabilities are missing");
        }
        let (_, record) = self.store().await?.existing_volume(&volume_id).await?;

        let differs = !parameters.is_empty() && parameters::own(&parameters) != record.parameters;
        let message = match Capability::check_all(&volume_capabilities) {
            Err(error) => error.to_string(),
            Ok(()) if differs => "the volume has other parameters".to_owned(),
            Ok(()) => String::new(),
        };
        let confirmed = csi::validate_volume_capabilities_response::Confirmed {
            volume_context,
            volume_capabilities,
            parameters,
            ..Default::default()
        };
        Ok(csi::ValidateVolumeCapabilitiesResponse {
            confirmed: message.is_empty().then_some(confirmed),
            message,
        })
    }

    /// At the cluster's replication factor. Volumes reserve no space.
    pub async fn get_capacity(&self, request: csi::GetCapacityRequest) -> Result<csi::GetCapacityResponse> {
        Parameters::parse(&parameters::own(&request.parameters))?;
        let store = self.store().await?;
        let free = store.fs.inode(&store.top).await?.space().await?.free_bytes;
        Ok(csi::GetCapacityResponse {
            available_capacity: free.try_into().unwrap_or(i64::MAX),
            ..Default::default()
        })
    }

    pub async fn list_volumes(&self, request: csi::ListVolumesRequest) -> Result<csi::ListVolumesResponse> {
        let mut page = Page::new(&request.starting_token, request.max_entries)?;
        let store = self.store().await?;
        for id in store.ids(VOLUMES).await? {
            if page.wants(&id)
                && let Some(record) = store.volume(&id).await?
            {
                page.push(
                    &id,
                    csi::list_volumes_response::Entry { volume: Some(describe(&id, record)), status: None },
                );
            }
        }
        Ok(csi::ListVolumesResponse { entries: page.entries, next_token: page.next_token })
    }

    pub async fn list_snapshots(
        &self,
        request: csi::ListSnapshotsRequest,
    ) -> Result<csi::ListSnapshotsResponse> {
        let selects = |filter: &str, id: &Id| filter.is_empty() || filter == id.as_str();
        let mut page = Page::new(&request.starting_token, request.max_entries)?;
        let store = self.store().await?;
        for id in store.ids(SNAPSHOTS).await? {
            if page.wants(&id)
                && selects(&request.snapshot_id, &id)
                && let Some((record, taken, _)) = store.complete_snapshot(&id).await?
                && selects(&request.source_volume_id, &record.volume)
            {
                page.push(
                    &id,
                    csi::list_snapshots_response::Entry {
                        snapshot: Some(snapshots::describe(&id, &record, &taken)),
                    },
                );
            }
        }
        Ok(csi::ListSnapshotsResponse { entries: page.entries, next_token: page.next_token })
    }
}
