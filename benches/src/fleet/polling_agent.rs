//! The requests of SPIRE 1.15's agent. About every five seconds, it synchronises its entries, fetches the bundle, and renews
//! the X.509-SVIDs that are due in one batch. It renews its own SVID by attesting again on a new connection.
//!
//! It costs the server less than the real agent: it prefetches no SVIDs for shared entries, reports no status, and sends no
//! HTTP/2 pings to estimate the bandwidth.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mintmark_identity::bundle::BundleSet;
use mintmark_proto::spire::bundle::GetBundleRequest;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{SyncAuthorizedEntriesRequest, SyncAuthorizedEntriesResponse};
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_proto::spire::svid::{BatchNewX509svidRequest, NewJwtsvidRequest, NewX509svidParams};
use mintmark_proto::spire::types::{Entry, EntryMask};
use mintmark_runtime::network::Network;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::agent_view::AgentView;
use super::latencies::SharedLatencies;
use super::spire_schedule::{JWT, X509};
use crate::agent_session::{Evidence, attest, csr};
use crate::node_network::NodeNetwork;

pub const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Entries that the agent requests in full at a time.
const PAGE: usize = 500;
/// Workloads whose SPIFFE ID ends with this use JWT-SVIDs continuously.
pub const JWT_SUFFIX: &str = "/jwt";
pub const JWT_AUDIENCE: &str = "bench";

/// Successful operations of all agents that share these counters.
#[derive(Debug, Default)]
pub struct PollingCounts {
    pub polls: AtomicUsize,
    pub x509_svids: AtomicUsize,
    pub jwt_svids: AtomicUsize,
    pub agent_renewals: AtomicUsize,
    /// Agents whose last poll succeeded.
    pub connected: AtomicUsize,
}

pub struct PollingAgent {
    pub network: NodeNetwork,
    pub api: String,
    pub bundles: Arc<BundleSet>,
    pub evidence: Evidence,
    /// Receives the duration of each poll, and failed attestations.
    pub polls: SharedLatencies,
    pub counts: Arc<PollingCounts>,
    /// Whether the first SVIDs count as having random ages, as on a node that has run for a long time.
    pub starts_aged: bool,
}

impl PollingAgent {
    pub async fn run(self, view: &watch::Sender<AgentView>) -> Result<()> {
        let network: Arc<dyn Network> = Arc::new(self.network);
        let attest_node = || {
            Box::pin(attest(
                Arc::clone(&network),
                &self.api,
                &self.bundles,
                &self.evidence,
            ))
        };
        let channel = loop {
            match attest_node().await {
                Ok(channel) => break channel,
                Err(error) => self.polls.record(Err(error)),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        let mut cache = Cache {
            counts: Arc::clone(&self.counts),
            ages_next_batch: self.starts_aged,
            channel,
            csr: csr(&rcgen::KeyPair::generate()?)?,
            known: HashSet::new(),
            own: BTreeMap::new(),
        };
        let mut expiry = x509_expiry(self.starts_aged);
        let can_reattest = matches!(self.evidence, Evidence::Certificate(_));
        let mut is_connected = false;
        loop {
            if can_reattest && X509.is_due(expiry) {
                match attest_node().await {
                    Ok(channel) => {
                        (cache.channel, expiry) = (channel, X509.new_expiry());
                        self.counts.agent_renewals.fetch_add(1, Relaxed);
                    }
                    Err(error) => self.polls.record(Err(error)),
                }
            }
            let started = Instant::now();
            let polled = Box::pin(cache.poll()).await;
            if polled.is_ok() && !is_connected {
                self.counts.connected.fetch_add(1, Relaxed);
            } else if polled.is_err() && is_connected {
                self.counts.connected.fetch_sub(1, Relaxed);
            }
            is_connected = polled.is_ok();
            self.polls.record(polled.map(|()| started.elapsed()));
            view.send_modify(|view| {
                let issued = cache.own.values().filter(|own| own.x509_expiry.is_some());
                view.identities = issued.map(|own| own.spiffe_id.clone()).collect();
                view.svids = view.identities.len();
                view.entries = cache.known.len();
            });
            // Like SPIRE's agent, it starts to wait when a poll is complete.
            let jitter = 0.9 + 0.2 * rand::random::<f64>();
            tokio::time::sleep(POLL_INTERVAL.mul_f64(jitter)).await;
        }
    }
}

fn x509_expiry(is_aged: bool) -> Instant {
    if is_aged {
        X509.aged_expiry()
    } else {
        X509.new_expiry()
    }
}

/// The fields that SPIRE's agent requests.
fn entry_mask() -> EntryMask {
    EntryMask {
        spiffe_id: true,
        selectors: true,
        federates_with: true,
        admin: true,
        downstream: true,
        revision_number: true,
        store_svid: true,
        hint: true,
        additional_attributes: true,
        created_at: true,
        ..EntryMask::default()
    }
}

struct OwnEntry {
    spiffe_id: String,
    /// `None` until the first SVID is issued.
    x509_expiry: Option<Instant>,
    /// `None` if the workload uses no JWT-SVIDs.
    jwt_expiry: Option<Instant>,
}

struct Cache {
    counts: Arc<PollingCounts>,
    ages_next_batch: bool,
    channel: Channel,
    csr: Vec<u8>,
    /// Entry IDs. Revisions are not kept, because no scenario updates an entry.
    known: HashSet<String>,
    own: BTreeMap<String, OwnEntry>,
}

impl Cache {
    async fn poll(&mut self) -> Result<()> {
        self.sync_entries().await?;
        let mut bundles = BundleClient::new(self.channel.clone());
        bundles.get_bundle(GetBundleRequest::default()).await?;
        self.counts.polls.fetch_add(1, Relaxed);
        self.request_svids().await?;
        self.refresh_jwt_svids().await
    }

    async fn sync_entries(&mut self) -> Result<()> {
        let (requests, outgoing) = mpsc::unbounded_channel();
        requests.send(SyncAuthorizedEntriesRequest {
            ids: Vec::new(),
            output_mask: Some(entry_mask()),
        })?;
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
        // The mask omits the parent. Only the entries of a single node have `unix` selectors.
        if self.known.insert(entry.id.clone())
            && let Some(id) = &entry.spiffe_id
            && entry.selectors.iter().any(|one| one.r#type == "unix")
        {
            let own = OwnEntry {
                spiffe_id: format!("spiffe://{}{}", id.trust_domain, id.path),
                x509_expiry: None,
                jwt_expiry: id.path.ends_with(JWT_SUFFIX).then(|| JWT.aged_expiry()),
            };
            self.own.insert(entry.id.clone(), own);
        }
    }

    async fn request_svids(&mut self) -> Result<()> {
        let wanted = self
            .own
            .iter_mut()
            .filter(|(_, own)| own.x509_expiry.is_none_or(|expiry| X509.is_due(expiry)));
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
            own.x509_expiry = Some(x509_expiry(self.ages_next_batch));
            self.counts.x509_svids.fetch_add(1, Relaxed);
        }
        self.ages_next_batch = false;
        Ok(())
    }

    /// Acts as if each workload that uses JWT-SVIDs had just called the agent.
    async fn refresh_jwt_svids(&mut self) -> Result<()> {
        for (id, own) in &mut self.own {
            if own.jwt_expiry.is_some_and(|expiry| JWT.is_due(expiry)) {
                let request = NewJwtsvidRequest {
                    entry_id: id.clone(),
                    audience: vec![JWT_AUDIENCE.to_owned()],
                };
                let mut client = SvidClient::new(self.channel.clone());
                client.new_jwtsvid(request).await?;
                own.jwt_expiry = Some(JWT.new_expiry());
                self.counts.jwt_svids.fetch_add(1, Relaxed);
            }
        }
        Ok(())
    }
}
