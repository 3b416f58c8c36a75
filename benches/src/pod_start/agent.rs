//! The agent under test, with its `k8s` attestor, an entry for each pod, and otherwise its defaults.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::{kubelet::Kubelet, pod};
use crate::TRUST_DOMAIN;
use crate::admin::{entry, join_token_agent_id};
use crate::cluster::Cluster;
use crate::daemon::Daemon;
use crate::fleet::agent_process::agent_config;
use crate::wait::wait_for;

pub(super) struct Agent {
    pub daemon: Daemon,
    pub binary: PathBuf,
    pub socket: PathBuf,
}

impl Agent {
    pub async fn start(cluster: &Cluster, kubelet: &Kubelet, pods: usize) -> Result<Self> {
        let admin = cluster.admin();
        let token = admin.create_join_token(None).await?;
        let id = join_token_agent_id(TRUST_DOMAIN, &token);
        let entries: Vec<_> = (0..pods)
            .map(|index| {
                entry(
                    &pod::spiffe_id(index),
                    &id,
                    &format!("k8s:pod-uid:{}", pod::uid(index)),
                )
            })
            .collect();
        admin.create_entries(&entries).await?;
        let directory = cluster.directory().join("agent");
        let server = &cluster.servers[0].endpoints.api;
        let mut binary = cluster.binary.clone();
        let daemon = if cluster.is_spire() {
            binary.set_file_name("spire-agent");
            let config = spire_config(&directory, server, &token, kubelet);
            Daemon::start(&binary, &["run", "-config"], &directory, &config)?
        } else {
            let pin = admin.status().await?.trust_domain_key_pin;
            let common = agent_config(&directory, std::slice::from_ref(server), &pin);
            let (address, files) = (&kubelet.api.address, kubelet.directory.display());
            let config = format!(
                r#"{common}join_token = "{token}"
[workload.k8s]
kubelet = "{address}"
kubelet_ca = "{files}/ca.crt"
token_path = "{files}/token"
"#
            );
            Daemon::start(&binary, &["agent", "run", "--config"], &directory, &config)?
        };
        let socket = directory.join("public/api.sock");
        let listens = || std::future::ready(socket.exists().then_some(()));
        let listening = wait_for("the agent's socket", Duration::from_secs(60), listens).await;
        listening.with_context(|| daemon.log_tail())?;
        Ok(Self {
            daemon,
            binary,
            socket,
        })
    }
}

fn spire_config(directory: &Path, server: &str, token: &str, kubelet: &Kubelet) -> String {
    let (directory, files) = (directory.display(), kubelet.directory.display());
    let (host, port) = server.rsplit_once(':').unwrap();
    let kubelet_address = kubelet.api.address.to_string();
    let (_, kubelet_port) = kubelet_address.rsplit_once(':').unwrap();
    format!(
        r#"agent {{
  trust_domain = "{TRUST_DOMAIN}"
  server_address = "{host}"
  server_port = {port}
  join_token = "{token}"
  insecure_bootstrap = true
  data_dir = "{directory}/data"
  socket_path = "{directory}/public/api.sock"
  log_level = "ERROR"
}}
plugins {{
  KeyManager "memory" {{ plugin_data {{}} }}
  NodeAttestor "join_token" {{ plugin_data {{}} }}
  WorkloadAttestor "k8s" {{
    plugin_data {{
      node_name = "127.0.0.1"
      kubelet_secure_port = {kubelet_port}
      kubelet_ca_path = "{files}/ca.crt"
      token_path = "{files}/token"
    }}
  }}
}}
"#
    )
}
