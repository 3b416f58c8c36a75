//! The CSI driver, which gives each pod that mounts one of its volumes its own Workload API socket.
//!
//! The driver mounts nothing, and changes nothing outside its own volumes. Only the kubelet determines which pod a
//! volume belongs to. `pod_sockets` manages the sockets, and `workload` checks that a caller belongs to the pod whose
//! socket it uses.

use std::{
    io,
    path::{Path, PathBuf},
};

use mintmark_proto::kubelet::{
    csi::{
        GetPluginCapabilitiesRequest, GetPluginCapabilitiesResponse, GetPluginInfoRequest,
        GetPluginInfoResponse, NodeGetCapabilitiesRequest, NodeGetCapabilitiesResponse,
        NodeGetInfoRequest, NodeGetInfoResponse, NodePublishVolumeRequest,
        NodePublishVolumeResponse, NodeUnpublishVolumeRequest, NodeUnpublishVolumeResponse,
        ProbeRequest, ProbeResponse,
        identity_server::{Identity, IdentityServer},
        node_server::{Node, NodeServer},
    },
    registration::{
        InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse,
        registration_server::{Registration, RegistrationServer},
    },
};
use mintmark_runtime::error_text::describe_with_causes;
use tokio::sync::watch;
use tonic::{Code, Request, Response, Status, service::Routes};

use self::{pod_sockets::PodSockets, pod_volume::PodVolume};
use crate::{code, grpc_status};

pub mod pod_sockets;
pub mod pod_volume;

/// The driver name that manifests conventionally use for the Workload API.
pub const DEFAULT_DRIVER: &str = "csi.spiffe.io";
/// The kubelet's default root directory.
pub const DEFAULT_KUBELET_DIR: &str = "/var/lib/kubelet";

/// The kubelet's plugin type for CSI drivers.
const PLUGIN_TYPE: &str = "CSIPlugin";
/// The supported version of the Container Storage Interface.
const CSI_VERSION: &str = "1.0.0";
/// Keys in the volume context that the kubelet sends.
const POD_UID: &str = "csi.storage.k8s.io/pod.uid";
const IS_EPHEMERAL: &str = "csi.storage.k8s.io/ephemeral";

/// The driver's name and the kubelet that it serves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CsiOptions {
    pub driver: String,
    /// The kubelet's address, which is reported as the node ID.
    pub node: String,
    /// The kubelet's root directory, which must be visible to the agent at the same path.
    pub kubelet_dir: PathBuf,
}

impl CsiOptions {
    /// Returns the path of the driver's registration socket.
    #[must_use]
    pub fn socket_path(&self) -> PathBuf {
        let name = format!("{}-reg.sock", self.driver);
        self.kubelet_dir.join("plugins_registry").join(name)
    }
}

/// Implements the CSI and plugin registration services.
#[derive(Clone, Debug)]
pub struct CsiDriver {
    pub options: CsiOptions,
    pub sockets: PodSockets,
    pub registered: watch::Sender<bool>,
}

impl CsiDriver {
    /// Returns all services on a single socket, since the kubelet also uses the registration socket for CSI calls.
    #[must_use]
    pub fn routes(self) -> Routes {
        Routes::new(RegistrationServer::new(self.clone()))
            .add_service(IdentityServer::new(self.clone()))
            .add_service(NodeServer::new(self))
    }

    fn volume(&self, target: &str) -> Result<PodVolume, Status> {
        let volume = PodVolume::parse(&self.options.kubelet_dir, Path::new(target));
        volume.ok_or_else(|| {
            let folder = self.options.kubelet_dir.display();
            grpc_status::malformed(&format!(
                "{target} is not a pod volume under {folder}: set csi.kubelet_dir to the kubelet's --root-dir"
            ))
        })
    }
}

/// Builds an error that the kubelet reports as an event on the pod.
fn failed(doing: &str, error: &io::Error) -> Status {
    let text = format!("cannot {doing}: {}", describe_with_causes(error));
    tracing::warn!(code = %code::AGENT_CANNOT_LISTEN, "{text}");
    grpc_status::status_with_code(Code::Internal, code::AGENT_CANNOT_LISTEN, &text)
}

impl Node for CsiDriver {
    async fn node_publish_volume(
        &self,
        request: Request<NodePublishVolumeRequest>,
    ) -> Result<Response<NodePublishVolumeResponse>, Status> {
        let request = request.into_inner();
        let volume = self.volume(&request.target_path)?;
        let told = |key: &str| request.volume_context.get(key).map(String::as_str);
        if told(IS_EPHEMERAL) != Some("true") {
            let text = "persistent volumes are not supported: declare the volume inline in the pod, under `csi`";
            return Err(grpc_status::malformed(text));
        }
        // With a writable volume, the pod could replace its socket, or replace the directory with a symbolic link.
        if !request.readonly {
            let text = "set `readOnly: true` under `csi` in the pod's volume";
            return Err(grpc_status::malformed(text));
        }
        if told(POD_UID) != Some(volume.pod_uid()) {
            let text = "the volume is not in its pod's directory: set podInfoOnMount in the CSIDriver object";
            return Err(grpc_status::malformed(text));
        }
        let opened = self.sockets.publish(&volume).await;
        opened.map_err(|error| failed("create a socket for the pod", &error))?;
        tracing::debug!(pod = volume.pod_uid(), "created a socket for the pod");
        Ok(Response::new(NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<NodeUnpublishVolumeRequest>,
    ) -> Result<Response<NodeUnpublishVolumeResponse>, Status> {
        let volume = self.volume(&request.into_inner().target_path)?;
        let removed = self.sockets.unpublish(&volume).await;
        removed.map_err(|error| failed("remove the pod's socket", &error))?;
        Ok(Response::new(NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_capabilities(
        &self,
        _request: Request<NodeGetCapabilitiesRequest>,
    ) -> Result<Response<NodeGetCapabilitiesResponse>, Status> {
        Ok(Response::new(NodeGetCapabilitiesResponse {}))
    }

    async fn node_get_info(
        &self,
        _request: Request<NodeGetInfoRequest>,
    ) -> Result<Response<NodeGetInfoResponse>, Status> {
        let node_id = self.options.node.clone();
        Ok(Response::new(NodeGetInfoResponse { node_id }))
    }
}

impl Identity for CsiDriver {
    async fn get_plugin_info(
        &self,
        _request: Request<GetPluginInfoRequest>,
    ) -> Result<Response<GetPluginInfoResponse>, Status> {
        Ok(Response::new(GetPluginInfoResponse {
            name: self.options.driver.clone(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn get_plugin_capabilities(
        &self,
        _request: Request<GetPluginCapabilitiesRequest>,
    ) -> Result<Response<GetPluginCapabilitiesResponse>, Status> {
        Ok(Response::new(GetPluginCapabilitiesResponse {}))
    }

    async fn probe(
        &self,
        _request: Request<ProbeRequest>,
    ) -> Result<Response<ProbeResponse>, Status> {
        Ok(Response::new(ProbeResponse {}))
    }
}

impl Registration for CsiDriver {
    async fn get_info(
        &self,
        _request: Request<InfoRequest>,
    ) -> Result<Response<PluginInfo>, Status> {
        Ok(Response::new(PluginInfo {
            r#type: PLUGIN_TYPE.to_owned(),
            name: self.options.driver.clone(),
            endpoint: self.options.socket_path().display().to_string(),
            supported_versions: vec![CSI_VERSION.to_owned()],
        }))
    }

    async fn notify_registration_status(
        &self,
        request: Request<RegistrationStatus>,
    ) -> Result<Response<RegistrationStatusResponse>, Status> {
        let RegistrationStatus {
            plugin_registered,
            error,
        } = request.into_inner();
        let driver = &self.options.driver;
        self.registered.send_replace(plugin_registered);
        if plugin_registered {
            tracing::info!(driver, "registered the CSI driver with the kubelet");
        } else {
            tracing::error!(driver, error, "the kubelet rejected the CSI driver");
        }
        Ok(Response::new(RegistrationStatusResponse {}))
    }
}
