//! The requests of SPIRE's agent: every five seconds it synchronises its entries and fetches the bundle.
//!
//! It requests SVIDs only for its node's own entries and never renews them, so it costs the server less than the real one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mintmark_identity::bundle::BundleSet;
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{SyncAuthorizedEntriesRequest, SyncAuthorizedEntriesResponse};
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_proto::spire::svid::{BatchNewX509svidRequest, NewX509svidParams};
use mintmark_proto::spire::types::Entry;
use mintmark_runtime::network::Network;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::agent_view::AgentView;
use super::latencies::SharedLatencies;
use crate::agent_session::{Evidence, attest, csr};
use crate::node_network::NodeNetwork;

pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Entries that the agent requests in full at a time.
const PAGE: usize = 500;

pub struct PollingAgent {
    pub id: String,
    pub network: NodeNetwork,
    pub api: String,
    pub bundles: Arc<BundleSet>,
    pub evidence: Evidence,
    /// Receives the duration of each poll, and failed attestations.
    pub polls: SharedLatencies,
}

impl PollingAgent {
    pub async fn run(self, view: &watch::Sender<AgentView>) -> Result<()> {
        let network: Arc<dyn Network> = Arc::new(self.network);
        let channel = loop {
            let attesting = attest(
                Arc::clone(&network),
                &self.api,
                &self.bundles,
                &self.evidence,
            );
            match Box::pin(attesting).await {
                Ok(channel) => break channel,
                Err(error) => self.polls.record(Err(error)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut cache = Cache {
            agent_id: self.id,
            channel,
            csr: csr(&rcgen::KeyPair::generate()?)?,
            known: HashSet::new(),
            own: HashMap::new(),
        };
        loop {
            let started = Instant::now();
            let polled = Box::pin(cache.poll()).await;
            self.polls.record(polled.map(|()| started.elapsed()));
            view.send_modify(|view| {
                let issued = cache.own.values().filter(|own| own.has_svid);
                view.identities = issued.map(|own| own.spiffe_id.clone()).collect();
                view.svids = view.identities.len();
                view.entries = cache.known.len();
            });
            // Like SPIRE's agent, it starts to wait when a poll is complete.
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

struct OwnEntry {
    spiffe_id: String,
    has_svid: bool,
}

struct Cache {
    agent_id: String,
    channel: Channel,
    csr: Vec<u8>,
    /// Entry IDs. Revisions are not kept, because no scenario updates an entry.
    known: HashSet<String>,
    own: HashMap<String, OwnEntry>,
}

impl Cache {
    async fn poll(&mut self) -> Result<()> {
        self.sync_entries().await?;
        let mut bundles = BundleClient::new(self.channel.clone());
        bundles.get_bundle(GetBundleRequest::default()).await?;
        self.request_svids().await
    }

    async fn sync_entries(&mut self) -> Result<()> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        requests.send(SyncAuthorizedEntriesRequest::default())?;
        let mut client = EntryClient::new(self.channel.clone());
        let responses = client.sync_authorized_entries(UnboundedReceiverStream::new(outgoing));
        let mut responses = responses.await?.into_inner();
        let listed = self.read_pages(&mut responses).await?;
        let missing = listed.iter().filter(|id| !self.known.contains(*id));
        let missing: Vec<String> = missing.cloned().collect();
        for ids in missing.chunks(PAGE) {
            requests.send(SyncAuthorizedEntriesRequest {
                ids: ids.to_vec(),
                output_mask: None,
            })?;
            self.read_pages(&mut responses).await?;
        }
        drop(requests);
        responses.message().await?;
        if listed.len() != self.known.len() {
            let listed: HashSet<String> = listed.into_iter().collect();
            self.known.retain(|id| listed.contains(id));
            self.own.retain(|id, _| listed.contains(id));
        }
        Ok(())
    }

    /// Stores the full entries of one response, and returns the IDs of all that it names.
    async fn read_pages(
        &mut self,
        responses: &mut Streaming<SyncAuthorizedEntriesResponse>,
    ) -> Result<Vec<String>> {
        let mut ids = Vec::new();
        loop {
            let page = responses.message().await?.context("the stream ended")?;
            ids.extend(page.entry_revisions.into_iter().map(|one| one.id));
            for entry in page.entries {
                self.store(&entry);
                ids.push(entry.id);
            }
            if !page.more {
                return Ok(ids);
            }
        }
    }

    fn store(&mut self, entry: &Entry) {
        if self.known.insert(entry.id.clone())
            && let (Some(parent), Some(id)) = (&entry.parent_id, &entry.spiffe_id)
            && self.agent_id.ends_with(&parent.path)
        {
            let own = OwnEntry {
                spiffe_id: format!("spiffe://{}{}", id.trust_domain, id.path),
                has_svid: false,
            };
            self.own.insert(entry.id.clone(), own);
        }
    }

    async fn request_svids(&mut self) -> Result<()> {
        let wanted = self.own.iter_mut().filter(|(_, own)| !own.has_svid);
        let wanted: Vec<_> = wanted.take(PAGE).collect();
        if wanted.is_empty() {
            return Ok(());
        }
        let mut params = Vec::new();
        for (id, _) in &wanted {
            params.push(NewX509svidParams {
                entry_id: (*id).clone(),
                csr: self.csr.clone(),
            });
        }
        let mut client = SvidClient::new(self.channel.clone());
        let response = client.batch_new_x509svid(BatchNewX509svidRequest { params });
        let results = response.await?.into_inner().results;
        for ((_, own), result) in wanted.into_iter().zip(results) {
            ensure!(result.svid.is_some(), "refused: {:?}", result.status);
            own.has_svid = true;
        }
        Ok(())
    }
}
