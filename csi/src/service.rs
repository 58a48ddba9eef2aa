//! The gRPC services of the specification.

use crate::controller::Controller;
use crate::error::{Result, refuse};
use crate::node::Node;
use crate::spec::{self as csi, controller_server, identity_server, node_server, plugin_capability};
use std::io;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

type Reply<T> = std::result::Result<Response<T>, Status>;

struct Service<S>(Arc<S>);

/// As a task, a call goes on when its caller times out. The repeated call then finds its result.
async fn complete<T: Send + 'static>(
    call: &'static str,
    work: impl Future<Output = Result<T>> + Send + 'static,
) -> Reply<T> {
    let task = tokio::spawn(async move {
        work.await.inspect_err(|error| tracing::warn!(call, error = ?error.to_string(), "a call failed"))
    });
    Ok(Response::new(task.await.map_err(|error| Status::internal(error.to_string()))??))
}

/// Implements a service's trait by the methods of the same names.
macro_rules! service {
    ($module:ident::$trait:ident for $type:ty { $($call:ident($request:ident) -> $response:ident;)* }) => {
        #[tonic::async_trait]
        impl $module::$trait for Service<$type> {
            $(async fn $call(&self, request: Request<csi::$request>) -> Reply<csi::$response> {
                let service = Arc::clone(&self.0);
                complete(stringify!($call), async move { service.$call(request.into_inner()).await }).await
            })*
        }
    };
}

service! {
    identity_server::Identity for Identity {
        get_plugin_info(GetPluginInfoRequest) -> GetPluginInfoResponse;
        get_plugin_capabilities(GetPluginCapabilitiesRequest) -> GetPluginCapabilitiesResponse;
        probe(ProbeRequest) -> ProbeResponse;
    }
}

service! {
    controller_server::Controller for Controller {
        create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
        delete_volume(DeleteVolumeRequest) -> DeleteVolumeResponse;
        validate_volume_capabilities(ValidateVolumeCapabilitiesRequest) -> ValidateVolumeCapabilitiesResponse;
        list_volumes(ListVolumesRequest) -> ListVolumesResponse;
        get_capacity(GetCapacityRequest) -> GetCapacityResponse;
        controller_get_capabilities(ControllerGetCapabilitiesRequest) -> ControllerGetCapabilitiesResponse;
        create_snapshot(CreateSnapshotRequest) -> CreateSnapshotResponse;
        delete_snapshot(DeleteSnapshotRequest) -> DeleteSnapshotResponse;
        list_snapshots(ListSnapshotsRequest) -> ListSnapshotsResponse;
        controller_expand_volume(ControllerExpandVolumeRequest) -> ControllerExpandVolumeResponse;
    }
}

service! {
    node_server::Node for Node {
        node_stage_volume(NodeStageVolumeRequest) -> NodeStageVolumeResponse;
        node_unstage_volume(NodeUnstageVolumeRequest) -> NodeUnstageVolumeResponse;
        node_publish_volume(NodePublishVolumeRequest) -> NodePublishVolumeResponse;
        node_unpublish_volume(NodeUnpublishVolumeRequest) -> NodeUnpublishVolumeResponse;
        node_get_volume_stats(NodeGetVolumeStatsRequest) -> NodeGetVolumeStatsResponse;
        node_get_capabilities(NodeGetCapabilitiesRequest) -> NodeGetCapabilitiesResponse;
        node_get_info(NodeGetInfoRequest) -> NodeGetInfoResponse;
    }
}

struct Identity {
    name: String,
}

impl Identity {
    async fn get_plugin_info(&self, _: csi::GetPluginInfoRequest) -> Result<csi::GetPluginInfoResponse> {
        let vendor_version = env!("CARGO_PKG_VERSION").to_owned();
        Ok(csi::GetPluginInfoResponse { name: self.name.clone(), vendor_version, ..Default::default() })
    }

    async fn get_plugin_capabilities(
        &self,
        _: csi::GetPluginCapabilitiesRequest,
    ) -> Result<csi::GetPluginCapabilitiesResponse> {
        use plugin_capability::{Service, Type, VolumeExpansion, service, volume_expansion};

        let all = [
            Type::Service(Service { r#type: service::Type::ControllerService.into() }),
            Type::VolumeExpansion(VolumeExpansion { r#type: volume_expansion::Type::Online.into() }),
        ];
        Ok(csi::GetPluginCapabilitiesResponse {
            capabilities: all.map(|one| csi::PluginCapability { r#type: Some(one) }).into(),
        })
    }

    /// It does not ask the cluster, because a restart of the driver would not end an outage.
    async fn probe(&self, _: csi::ProbeRequest) -> Result<csi::ProbeResponse> {
        Ok(csi::ProbeResponse { ready: Some(true) })
    }
}

/// It replaces the socket of a driver that was killed.
pub fn listen(path: &Path) -> Result<UnixListener> {
    if std::os::unix::net::UnixStream::connect(path).is_ok() {
        refuse!(AlreadyExists, "another process listens on {}", path.display());
    }

    let bind = || {
        if path.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
            std::fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        std::fs::set_permissions(path, PermissionsExt::from_mode(0o600)).map(|()| listener)
    };
    Ok(bind().map_err(|error| io::Error::other(format!("cannot listen on {}: {error}", path.display())))?)
}

pub async fn serve(
    listener: UnixListener,
    name: String,
    controller: Option<Arc<Controller>>,
    node: Option<Arc<Node>>,
) -> Result<()> {
    let router = tonic::transport::Server::builder()
        .add_service(identity_server::IdentityServer::new(Service(Arc::new(Identity { name }))))
        .add_optional_service(controller.map(Service).map(controller_server::ControllerServer::new))
        .add_optional_service(node.map(Service).map(node_server::NodeServer::new));
    Ok(router.serve_with_incoming(UnixListenerStream::new(listener)).await.map_err(io::Error::other)?)
}
