//! Maintains `DIR/bundle.pem`, the trust bundle for scripts, while the cluster runs.
//!
//! Readers always see a complete bundle, and the file never reverts to an older version. It is updated as soon as the
//! agent receives a new bundle, or within about a second if the agent no longer receives updates (because it was banned
//! or its user's entry was deleted). These guarantees hold even when servers are killed.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::time::Duration;

use mintmark_cli_common::bundle;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::bundle::Bundle;
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::host::Host;
use mintmark_workload_api::endpoint::Endpoint;
use mintmark_workload_api::source::Settings;
use mintmark_workload_api::source::x509::X509Source;

use crate::dev_cluster::layout::{DevClusterSpec, DevDirectory, unusable};

/// How often to poll the servers in the absence of updates.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct BundleFile {
    host: Host,
    path: PathBuf,
    servers: Vec<PathBuf>,
    sequence: Option<u64>,
}

impl BundleFile {
    pub fn new(layout: &DevDirectory, plan: &DevClusterSpec, host: &Host) -> Self {
        let servers = plan.servers.iter();
        Self {
            host: host.clone(),
            path: layout.bundle_path(),
            servers: servers.map(|s| layout.admin_socket(&s.name)).collect(),
            sequence: None,
        }
    }

    /// Keeps the file up to date forever. Each distinct write error is printed once.
    pub async fn keep_updated(mut self, workload_socket: PathBuf) -> Infallible {
        let source = X509Source::spawn(Settings {
            clock: self.host.clock.clone(),
            entropy: self.host.entropy.clone(),
            ..Settings::new(Endpoint::Unix(workload_socket))
        });
        let mut news = source.watch();
        let mut told = BTreeSet::new();
        loop {
            // An update from the agent only triggers a refresh from the servers.
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                Some(_) = news.next() => {}
            }
            if let Err(failure) = self.refresh().await {
                let text = failure.to_string();
                if !told.contains(&text) {
                    print_note(&text);
                    told.insert(text);
                }
            }
        }
    }

    /// Writes the newest bundle available from any server to the file, if it has changed. Returns false if no server
    /// returned a bundle.
    pub async fn refresh(&mut self) -> Result<bool, Failure> {
        let Some(newest) = self.newest().await else {
            return Ok(false);
        };
        if newest.sequence < self.sequence {
            return Ok(true);
        }
        let text = bundle::to_pem(&newest);
        let disk = &*self.host.disk;
        let there = disk.read(&self.path);
        if there.map_or(true, |there| there != text.as_bytes()) {
            disk.write_atomic(&self.path, text.as_bytes(), 0o644)
                .map_err(|e| unusable(&self.path, &e))?;
        }
        self.sequence = newest.sequence;
        Ok(true)
    }

    /// Queries every server, since some may be lagging or unreachable.
    async fn newest(&self) -> Option<Bundle> {
        let mut newest: Option<Bundle> = None;
        for socket in &self.servers {
            let target = DialTarget::Unix(socket.clone());
            let channel =
                create_channel(self.host.network.clone(), target, ChannelOptions::default());
            let mut client = BundleClient::new(channel);
            let asked = client.get_bundle(GetBundleRequest::default());
            let Ok(Ok(answer)) = tokio::time::timeout(RESPONSE_TIMEOUT, asked).await else {
                continue;
            };
            let Ok(bundle) = bundle::from_wire(answer.get_ref()) else {
                continue;
            };
            let sequence = newest.as_ref().map(|newest| newest.sequence);
            if sequence.is_none_or(|sequence| sequence < bundle.sequence) {
                newest = Some(bundle);
            }
        }
        newest
    }
}
