//! Runs go-spiffe, Envoy and nginx on the nodes. They are never restarted, so they must recover without help.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::envoy::{Envoy, mtls_listener};
use chaos_tests::real_processes::wait::wait_until;

use super::site::{HostName, NODES, PROXY_NODES, Site};
use crate::servers::site::{Running, configure_nginx, spawn};

#[derive(Debug, Clone, Copy)]
pub struct Consumer {
    pub name: &'static str,
    /// Each host has its own network namespace, so fixed ports cannot collide.
    port: u16,
    pub nodes: &'static [HostName],
}

pub const GO_SPIFFE: Consumer = Consumer {
    name: "go-spiffe",
    port: 8441,
    nodes: &NODES,
};
const ENVOY: Consumer = Consumer {
    name: "Envoy",
    port: 8442,
    nodes: &PROXY_NODES,
};
const NGINX: Consumer = Consumer {
    name: "nginx",
    port: 8443,
    nodes: &PROXY_NODES,
};
pub const CONSUMERS: [Consumer; 3] = [GO_SPIFFE, ENVOY, NGINX];

impl Consumer {
    pub fn address(self, site: &Site, node: HostName) -> String {
        format!("{}:{}", site.network.address(node), self.port)
    }
}

fn export_directory(site: &Site, node: HostName) -> PathBuf {
    site.path(&format!("tls-{node}"))
}

#[derive(Default)]
pub struct Consumers {
    processes: Vec<Running>,
    envoys: Vec<(Envoy, PathBuf)>,
    exports: BTreeMap<HostName, Running>,
}

impl Consumers {
    /// Starts all consumers. The clients append their results to `handshakes`.
    pub fn start(site: &Site, handshakes: &Path) -> Self {
        let mut consumers = Self::default();
        consumers.restart_exports(site, site.programs.old_release, "old");
        for node in PROXY_NODES {
            consumers.start_envoy(site, node);
            consumers.start_nginx(site, node);
        }
        let mut targets = Vec::new();
        for consumer in CONSUMERS {
            for node in consumer.nodes {
                targets.push(format!(
                    "{},{node},{}",
                    consumer.name,
                    consumer.address(site, node)
                ));
            }
        }
        for node in NODES {
            let mut peer = site.command(node, &site.programs.peer);
            peer.args([
                "traffic",
                node,
                site.workload_id(),
                &GO_SPIFFE.address(site, node),
            ]);
            peer.arg(handshakes).args(&targets);
            consumers
                .processes
                .push(spawn(&mut peer, &log(site, node, "go-spiffe")));
        }
        consumers
    }

    pub fn restart_exports(&mut self, site: &Site, binary: &Path, label: &str) {
        for node in PROXY_NODES {
            self.exports.remove(node);
            let mut export = site.command(node, binary);
            export
                .args(["export", "--dir"])
                .arg(export_directory(site, node));
            export
                .args(["--signal", "HUP", "--pid-file"])
                .arg(nginx_directory(site, node).join("pid"));
            let log = log(site, node, &format!("export-{label}"));
            self.exports.insert(node, spawn(&mut export, &log));
        }
    }

    fn start_envoy(&mut self, site: &Site, node: HostName) {
        let address = format!("{}, port_value: {}", site.network.address(node), ENVOY.port);
        let listener = mtls_listener(&site.trust_domain_id(), site.workload_id())
            .replace("127.0.0.1, port_value: 0", &address);
        let socket = site.cluster.socket(node);
        let envoy = Envoy::start_in(
            &site.network.environment(node),
            socket.to_str().unwrap(),
            &listener,
        );
        self.envoys.push((envoy, log(site, node, "envoy")));
    }

    fn start_nginx(&mut self, site: &Site, node: HostName) {
        let tls = export_directory(site, node);
        wait_until("the files are exported", WAIT_MAX, || {
            let files = ["svid.pem", "svid.key", "bundle.pem"];
            files
                .iter()
                .all(|file| tls.join(file).exists())
                .then_some(())
        });
        let config = configure_nginx(
            &nginx_directory(site, node),
            tls.to_str().unwrap(),
            &NGINX.address(site, node),
        );
        let mut nginx = site.command(node, &site.programs.nginx);
        nginx.args(["-e", "stderr", "-c"]).arg(config);
        self.processes
            .push(spawn(&mut nginx, &log(site, node, "nginx")));
    }
}

impl Drop for Consumers {
    fn drop(&mut self) {
        for (envoy, path) in &self.envoys {
            let _ = std::fs::write(path, envoy.log());
        }
    }
}

fn nginx_directory(site: &Site, node: HostName) -> PathBuf {
    site.path(&format!("log/{node}-nginx"))
}

fn log(site: &Site, node: HostName, program: &str) -> PathBuf {
    site.path(&format!("log/{node}-{program}.log"))
}
