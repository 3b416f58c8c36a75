//! A fake kubelet, which serves a prepared pod list over TLS.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::{Router, routing::get};
use bytes::Bytes;
use mintmark_k8s::testing::FakeKubernetesApi;
use mintmark_runtime::host::Host;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::pod::{self, Pod};

const IMAGE: &str = "example.org/web:1";
/// Environment variables that pad each pod to about 5 kB.
const VARIABLES: usize = 70;

pub(super) struct Kubelet {
    pub api: FakeKubernetesApi,
    /// Contains `ca.crt` and `token`.
    pub directory: PathBuf,
    list: watch::Sender<Bytes>,
    requests: Arc<AtomicUsize>,
}

impl Kubelet {
    pub async fn start(directory: &Path) -> Self {
        let (list, published) = watch::channel(pod_list(&[], true));
        let requests = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&requests);
        let respond = move || {
            counter.fetch_add(1, Ordering::Relaxed);
            std::future::ready(published.borrow().clone())
        };
        let router = Router::new().route("/pods", get(respond));
        let path = directory.display().to_string();
        let api = FakeKubernetesApi::start(&Host::os(), "127.0.0.1:0", &path, router).await;
        api.write("token", "token");
        Self {
            api,
            directory: directory.to_owned(),
            list,
            requests,
        }
    }

    pub fn publish(&self, list: Bytes) {
        self.list.send_replace(list);
    }

    pub fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

pub(super) fn pod_list(pods: &[Pod], has_status: bool) -> Bytes {
    let items: Vec<Value> = pods.iter().map(|pod| describe(pod, has_status)).collect();
    json!({"kind": "PodList", "items": items})
        .to_string()
        .into()
}

fn describe(pod: &Pod, has_status: bool) -> Value {
    let name = format!("web-{}", pod.index);
    let env: Vec<Value> = (0..VARIABLES)
        .map(|number| json!({"name": format!("SERVICE_{number}"), "value": "backend.shop.svc.cluster.local"}))
        .collect();
    let mut container = json!({"name": "web", "image": IMAGE});
    if has_status {
        container["containerID"] = format!("containerd://{}", pod.container_id).into();
        container["imageID"] = format!("example.org/web@sha256:{:064}", 0).into();
    }
    let phase = if has_status { "Running" } else { "Pending" };
    json!({
        "metadata": {"name": name, "namespace": "shop", "uid": pod::uid(pod.index), "labels": {"app": name}},
        "spec": {
            "nodeName": "node", "serviceAccountName": name,
            "containers": [{"name": "web", "image": IMAGE, "env": env}],
        },
        "status": {"phase": phase, "containerStatuses": [container]},
    })
}
