//! Volumes of pods. The test is the kubelet, and the process in a pod.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use axum::{Json, Router, routing::get};
use mintmark_k8s::{KubernetesEndpoint, testing::FakeKubernetesApi};
use mintmark_proto::{
    kubelet::{
        csi::{
            NodeGetInfoRequest, NodePublishVolumeRequest, NodeUnpublishVolumeRequest,
            node_client::NodeClient,
        },
        registration::{InfoRequest, RegistrationStatus, registration_client::RegistrationClient},
    },
    spiffe::workload::{X509svidRequest, spiffe_workload_api_client::SpiffeWorkloadApiClient},
};
use mintmark_runtime::{
    disk::{Disk, DiskLock, StoreBackend},
    tls::web::CertificateChecks,
};
use node_agent::{
    Agent, RunningAgent,
    csi::{CsiOptions, DEFAULT_DRIVER, pod_volume::PodVolume},
    workload::{
        WorkloadAttestors,
        attestor::{AttestError, AttestationSlot, AttestedProcess, WorkloadAttestor},
        unix::UnixOptions,
    },
};
use serde_json::json;
use tonic::{Code, Status, transport::Channel};

use crate::{
    attestation::attestor,
    harness::{Bed, entry, header, ids, next, unix_channel, within},
    health::probe,
};

const OWN_POD: &str = "2c48913c-b29f-11e7-9350-020968147796";
const OTHER_POD: &str = "9bca8d63-12aa-4b10-8e11-000000000001";

/// Finds every process in [`OWN_POD`].
#[derive(Debug)]
struct OwnPodAttestor;

#[async_trait]
impl WorkloadAttestor for OwnPodAttestor {
    fn kind(&self) -> &'static str {
        "k8s"
    }

    async fn attest(
        &self,
        _pid: u32,
        _slot: AttestationSlot,
    ) -> Result<AttestedProcess, AttestError> {
        Ok(AttestedProcess {
            pod: Some(OWN_POD.replace('-', "")),
            ..AttestedProcess::default()
        })
    }
}

struct Kubelet {
    bed: Bed,
    options: CsiOptions,
}

impl Kubelet {
    async fn new() -> Self {
        let mut bed = Bed::new().await;
        bed.world.put_entry(entry("a", "/a"));
        let options = CsiOptions {
            driver: DEFAULT_DRIVER.to_owned(),
            node: "10.0.0.1".to_owned(),
            kubelet_dir: bed.dir.path().join("kubelet"),
        };
        bed.config.csi = Some(options.clone());
        Self { bed, options }
    }

    async fn start_agent(&self) -> RunningAgent {
        let unix = attestor(UnixOptions::default());
        let attestors = WorkloadAttestors::new(vec![Box::new(unix), Box::new(OwnPodAttestor)]);
        let config = self.bed.config.clone();
        let agent = Agent::start_with_attestors(self.bed.host(), config, attestors).await;
        let mut agent = agent.unwrap();
        within(agent.wait_until_ready()).await.unwrap();
        agent
    }

    /// Lists one pod with a volume of this driver, and configures the agent to query that list.
    async fn serve_pod_list(&mut self, driver: &str) -> FakeKubernetesApi {
        let pods = json!({"items": [{"spec": {"volumes": [{"csi": {"driver": driver}}]}}]});
        let routes =
            Router::new().route("/pods", get(move || std::future::ready(Json(pods.clone()))));
        let directory = self.bed.dir.path();
        let api = FakeKubernetesApi::start(
            &self.bed.host(),
            "127.0.0.1:0",
            directory.to_str().unwrap(),
            routes,
        )
        .await;
        api.write("token", "secret");
        self.bed.config.probes_address = Some("127.0.0.1:0".parse().unwrap());
        self.bed.config.workload.k8s = Some(KubernetesEndpoint {
            address: api.address.clone(),
            ca_file: Some(directory.join("ca.crt")),
            checks: CertificateChecks::All,
            token_file: Some(directory.join("token")),
        });
        api
    }

    async fn report_registration(&self, plugin_registered: bool) {
        let status = RegistrationStatus {
            plugin_registered,
            error: String::new(),
        };
        let mut registration = RegistrationClient::new(self.channel());
        within(registration.notify_registration_status(status))
            .await
            .unwrap();
    }

    fn channel(&self) -> Channel {
        unix_channel(self.options.socket_path())
    }

    /// Prepares a pod's volume as the kubelet does before it calls the driver, and returns the
    /// directory.
    fn prepare(&self, pod: &str) -> PathBuf {
        let volume = PodVolume::new(pod, "spiffe-workload-api");
        let folder = volume.parent_folder(&self.options.kubelet_dir);
        std::fs::create_dir_all(&folder).unwrap();
        let known = r#"{"driverName": "csi.spiffe.io", "volumeLifecycleMode": "Ephemeral"}"#;
        std::fs::write(folder.join("vol_data.json"), known).unwrap();
        volume.mount_path(&self.options.kubelet_dir)
    }

    async fn publish(&self, request: NodePublishVolumeRequest) -> Result<(), Status> {
        let mut node = NodeClient::new(self.channel());
        within(node.node_publish_volume(request)).await.map(drop)
    }

    async fn unpublish(&self, target: &Path) -> Result<(), Status> {
        let request = NodeUnpublishVolumeRequest {
            volume_id: "csi-1".to_owned(),
            target_path: target.display().to_string(),
        };
        let mut node = NodeClient::new(self.channel());
        within(node.node_unpublish_volume(request)).await.map(drop)
    }

    /// Fetches SVIDs through the named socket in a volume. A pod sees the volume at a short path.
    async fn fetch(&self, volume: &Path, socket: &str) -> Result<Vec<String>, Status> {
        let seen = self.bed.dir.path().join("pod");
        let _ = std::fs::remove_file(&seen);
        std::os::unix::fs::symlink(volume, &seen).unwrap();
        let channel = unix_channel(seen.join(socket));
        let mut client = SpiffeWorkloadApiClient::with_interceptor(channel, header());
        let stream = within(client.fetch_x509svid(X509svidRequest {})).await?;
        let response = next(&mut stream.into_inner()).await?;
        Ok(ids(&response).into_iter().map(str::to_owned).collect())
    }
}

fn request(pod: &str, target: &Path) -> NodePublishVolumeRequest {
    let context = [("ephemeral", "true"), ("pod.uid", pod)];
    let context = context.map(|(key, value)| (format!("csi.storage.k8s.io/{key}"), value.into()));
    NodePublishVolumeRequest {
        volume_id: "csi-1".to_owned(),
        target_path: target.display().to_string(),
        readonly: true,
        volume_context: context.into(),
    }
}

#[tokio::test]
async fn a_pod_gets_its_identity_by_each_usual_name_of_its_socket_also_after_a_restart() {
    let kubelet = Kubelet::new().await;
    let agent = kubelet.start_agent().await;
    let mut registration = RegistrationClient::new(kubelet.channel());
    let info = within(registration.get_info(InfoRequest {})).await;
    let info = info.unwrap().into_inner();
    assert_eq!((&*info.r#type, &*info.name), ("CSIPlugin", DEFAULT_DRIVER));
    assert_eq!(Path::new(&info.endpoint), kubelet.options.socket_path());
    kubelet.report_registration(true).await;
    let mut node = NodeClient::new(kubelet.channel());
    let info = within(node.node_get_info(NodeGetInfoRequest {})).await;
    assert_eq!(info.unwrap().into_inner().node_id, "10.0.0.1");

    let volume = kubelet.prepare(OWN_POD);
    // A restarted kubelet repeats the request.
    for _ in 0..2 {
        let asked = request(OWN_POD, &volume);
        kubelet.publish(asked).await.unwrap();
    }
    for name in ["api.sock", "spire-agent.sock", "agent.sock", "socket"] {
        assert_eq!(kubelet.fetch(&volume, name).await.unwrap(), ["/a"]);
    }
    agent.stop().await;
    assert!(!volume.join("api.sock").exists());

    let _agent = kubelet.start_agent().await;
    let there = async {
        while !volume.join("api.sock").exists() {
            tokio::task::yield_now().await;
        }
    };
    within(there).await;
    let fetched = kubelet.fetch(&volume, "spire-agent.sock").await;
    assert_eq!(fetched.unwrap(), ["/a"]);

    kubelet.unpublish(&volume).await.unwrap();
    assert!(!volume.exists(), "the kubelet expects nothing to be left");
    kubelet.unpublish(&volume).await.unwrap();
}

#[tokio::test]
async fn the_socket_of_a_pod_serves_no_other() {
    let kubelet = Kubelet::new().await;
    let _agent = kubelet.start_agent().await;
    let volume = kubelet.prepare(OTHER_POD);
    let asked = request(OTHER_POD, &volume);
    kubelet.publish(asked).await.unwrap();
    let refused = kubelet.fetch(&volume, "api.sock").await.unwrap_err();
    assert_eq!(refused.code(), Code::Unavailable);
    assert!(refused.message().contains("another pod"), "{refused}");
    // The shared socket still serves all pods that mount its directory.
    assert_eq!(ids(&kubelet.bed.first_x509().await.unwrap()), ["/a"]);
}

#[tokio::test]
async fn a_volume_that_a_pod_could_change_or_that_is_not_its_own_is_refused() {
    let kubelet = Kubelet::new().await;
    let _agent = kubelet.start_agent().await;
    let volume = kubelet.prepare(OWN_POD);
    let good = request(OWN_POD, &volume);
    let writable = NodePublishVolumeRequest {
        readonly: false,
        ..good.clone()
    };
    let persistent = NodePublishVolumeRequest {
        volume_context: [].into(),
        ..good.clone()
    };
    let elsewhere = NodePublishVolumeRequest {
        target_path: "/etc".to_owned(),
        ..good
    };
    for (wrong, words) in [
        (writable, "readOnly: true"),
        (persistent, "under `csi`"),
        (elsewhere, "csi.kubelet_dir"),
        (request(OTHER_POD, &volume), "podInfoOnMount"),
    ] {
        let refused = kubelet.publish(wrong).await.unwrap_err();
        assert_eq!(refused.code(), Code::InvalidArgument);
        assert!(refused.message().contains(words), "{refused}");
    }
    assert!(!volume.exists());
    let refused = kubelet.unpublish(Path::new("/etc")).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument);
}

async fn assert_unready(agent: &RunningAgent, cause: &str) {
    tokio::time::sleep(Duration::from_secs(10)).await;
    let response = probe(agent, "/ready").await;
    assert!(
        response.starts_with("HTTP/1.1 503") && response.contains(cause),
        "{response}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_replacement_agent_is_ready_once_it_could_serve_a_new_pod_and_stays_ready() {
    let mut kubelet = Kubelet::new().await;
    kubelet.start_agent().await.stop().await;
    let api = kubelet.serve_pod_list(DEFAULT_DRIVER).await;
    let ca_file = kubelet.bed.dir.path().join("ca.crt");
    let ca = std::fs::read_to_string(&ca_file).unwrap();
    std::fs::remove_file(ca_file).unwrap();
    kubelet.bed.stop_server().await;

    let mut agent = kubelet.bed.launch().await;
    assert_unready(&agent, "first connection").await;
    kubelet.bed.restart_server().await;
    assert_unready(&agent, "first pod list").await;
    api.write("ca.crt", &ca);
    kubelet.report_registration(false).await;
    assert_unready(&agent, "csi registration").await;
    kubelet.report_registration(true).await;
    within(agent.wait_until_ready()).await.unwrap();

    drop(api);
    kubelet.bed.stop_server().await;
    tokio::time::sleep(Duration::from_secs(40)).await;
    assert!(probe(&agent, "/ready").await.starts_with("HTTP/1.1 200"));
}

#[tokio::test(start_paused = true)]
async fn a_driver_that_no_pod_uses_does_not_delay_readiness() {
    let mut kubelet = Kubelet::new().await;
    let _api = kubelet.serve_pod_list("disks.example.org").await;
    let agent = kubelet.bed.start().await;
    assert!(probe(&agent, "/ready").await.starts_with("HTTP/1.1 200"));
}

/// A disk whose SELinux policy refuses labels with this error.
#[derive(Debug)]
struct NoRelabelling(Arc<dyn Disk>, io::ErrorKind);

macro_rules! delegate {
    ($($name:ident($($argument:ident: $type:ty),*) -> $output:ty;)*) => {$(
        fn $name(&self, path: &Path, $($argument: $type),*) -> io::Result<$output> {
            self.0.$name(path, $($argument),*)
        }
    )*};
}

#[async_trait]
impl Disk for NoRelabelling {
    fn label_for_containers(&self, _folder: &Path) -> io::Result<()> {
        Err(self.1.into())
    }

    async fn run_blocking(&self, work: Box<dyn FnOnce() + Send>) {
        self.0.run_blocking(work).await;
    }

    delegate! {
        append(content: &[u8]) -> ();
        create_dir_all(mode: u32) -> ();
        exists() -> bool;
        list() -> Vec<String>;
        lock_exclusive() -> Box<dyn DiskLock>;
        open_read() -> Box<dyn io::Read + Send>;
        open_store() -> Box<dyn StoreBackend>;
        permission_bits() -> u32;
        read() -> Vec<u8>;
        remove_file() -> ();
        replace_with_link(target: &Path) -> ();
        write_atomic(content: &[u8], mode: u32) -> ();
    }
}

#[tokio::test]
async fn a_volume_gets_its_socket_even_if_its_selinux_label_is_forbidden_or_unknown() {
    for refusal in [io::ErrorKind::PermissionDenied, io::ErrorKind::InvalidInput] {
        let kubelet = Kubelet::new().await;
        let mut host = kubelet.bed.host();
        host.disk = Arc::new(NoRelabelling(host.disk, refusal));
        let _agent = Agent::start(host, kubelet.bed.config.clone())
            .await
            .unwrap();
        let volume = kubelet.prepare(OWN_POD);
        kubelet.publish(request(OWN_POD, &volume)).await.unwrap();
        assert!(volume.join("api.sock").exists());
    }
}
