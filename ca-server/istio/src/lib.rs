//! Implements the logic of Istio's CA API, which mesh proxies use to request SVIDs for pods. The API is served by
//! `ca-server`.
//!
//! - The caller, its node and the pods on that node are looked up in the Kubernetes API. A request can only select one
//!   of the identities that registration entries assign to those pods.
//! - A node proxy (ztunnel) can request the identities of the pods on its node. Any other caller can request only its
//!   own identity.
//! - Each response includes all roots, because proxies have no other way to discover a new root.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod error;
mod pods;
mod request;
pub mod settings;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mintmark_attestation::k8s_psat::review_slots::ReviewSlots;
use mintmark_consensus::Consensus;
use mintmark_identity::clock::Clock;
use mintmark_identity::pem;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_kubernetes::clusters::Clusters;
use mintmark_kubernetes::to_scheduled_pod;
use mintmark_proto::istio::auth::IstioCertificateResponse;
use mintmark_runtime::rate::{Rate, RateLimiter};
use mintmark_signer::issuance::IssueError;
use mintmark_signer::issuance::release::SignedX509;
use mintmark_signer::issuance::subject::ProxiedPod;
use mintmark_state::{ScheduledPod, State};

pub use self::error::ProxyError;
use self::pods::ClusterApi;
pub use self::request::ProxyRequest;
use self::settings::{IstioSettings, ServiceAccount};

/// Timeout for all Kubernetes API calls of one request, including queueing.
const API_TIMEOUT: Duration = Duration::from_secs(10);
/// At startup, a node proxy requests an SVID for each service account on its node.
const NODE_PROXY_RATE: Rate = Rate {
    burst: 500,
    per_second: 10,
};
/// Keeps a single pod from filling the audit log.
const SIDECAR_RATE: Rate = Rate {
    burst: 10,
    per_second: 1,
};

/// Decides which SVID a proxy may have.
#[derive(Debug)]
pub struct ProxyAuthorizer {
    clock: Arc<dyn Clock>,
    consensus: Consensus,
    clusters: Clusters,
    meshes: BTreeMap<String, Mesh>,
    node_proxy_requests: RateLimiter,
    sidecar_requests: RateLimiter,
}

/// A cluster whose proxies are served.
#[derive(Debug)]
struct Mesh {
    node_accounts: Vec<ServiceAccount>,
    /// Each cluster has its own slots, so that a slow API server delays only that cluster's proxies.
    slots: ReviewSlots,
}

impl ProxyAuthorizer {
    #[must_use]
    pub fn new(
        settings: &IstioSettings,
        clock: Arc<dyn Clock>,
        consensus: Consensus,
        clusters: Clusters,
    ) -> Self {
        let mesh = |(name, accounts): (&String, &Vec<ServiceAccount>)| {
            let mesh = Mesh {
                node_accounts: accounts.clone(),
                slots: ReviewSlots::default(),
            };
            (name.clone(), mesh)
        };
        Self {
            clock,
            consensus,
            clusters,
            meshes: settings.node_accounts.iter().map(mesh).collect(),
            node_proxy_requests: RateLimiter::new(NODE_PROXY_RATE),
            sidecar_requests: RateLimiter::new(SIDECAR_RATE),
        }
    }

    /// Authenticates the caller at `source_address`, and finds a pod that has the requested identity. `apply()`
    /// checks the entry and the node again.
    ///
    /// # Errors
    /// See [`ProxyError`].
    pub async fn authorize(
        &self,
        request: &ProxyRequest<'_>,
        source_address: &str,
    ) -> Result<ProxiedPod, ProxyError> {
        let name = request.cluster;
        let mesh = self.meshes.get(name);
        let (mesh, cluster) = mesh
            .and_then(|mesh| Some((mesh, self.clusters.get(name)?)))
            .ok_or_else(|| ProxyError::UnknownCluster(name.to_owned()))?;
        let api = ClusterApi(cluster);
        let lookup = async {
            let _slot = mesh.slots.acquire(source_address).await;
            self.find_pods(request, mesh, &api).await
        };
        let found = tokio::time::timeout(API_TIMEOUT, lookup).await;
        let (spiffe_id, pods) = found.map_err(|_| api.unavailable("did not respond in time"))??;
        let now = self.clock.now();
        let mut pods = pods.into_iter().map(|pod| ProxiedPod {
            pod,
            spiffe_id: spiffe_id.clone(),
            ttl_max: request.ttl_max,
        });
        let consensus = &self.consensus;
        let pod = consensus.read(|state| pods.find(|pod| pod.entry(state, now).is_some()));
        pod.ok_or(ProxyError::NoEntry(spiffe_id))
    }

    /// Returns the requested ID, and the pods that run under its service account and that the caller may act for.
    async fn find_pods(
        &self,
        request: &ProxyRequest<'_>,
        mesh: &Mesh,
        api: &ClusterApi,
    ) -> Result<(SpiffeId, Vec<ScheduledPod>), ProxyError> {
        let domain = self.consensus.read(|state| state.trust_domain().cloned());
        let domain = domain.ok_or(IssueError::NotReady)?;
        let caller = api.review_token(request.token).await?;
        let is_node_proxy = mesh.node_accounts.contains(&caller.account);
        let limiter = match is_node_proxy {
            true => &self.node_proxy_requests,
            false => &self.sidecar_requests,
        };
        let key = format!("{} {}", request.cluster, caller.pod_uid);
        let taken = limiter.try_acquire(&key, 1);
        taken.map_err(ProxyError::RateLimited)?;
        let own_pod = api.pod_of(&caller).await?;
        let account = match request.identity {
            Some(id) => ServiceAccount::from_spiffe_id(id, &domain)?,
            None => caller.account.clone(),
        };
        let spiffe_id = account.spiffe_id(&domain)?;
        let node = own_pod.spec.node_name.clone();
        let pods = if account == caller.account {
            vec![own_pod]
        } else if is_node_proxy {
            api.pods_on_node(&node, &account).await?
        } else {
            return Err(ProxyError::NotNodeProxy(caller.account));
        };
        if pods.is_empty() {
            return Err(ProxyError::NotOnNode { account, node });
        }
        let node_uid = api.node_uid(&node).await?;
        let pods = pods.iter();
        let pods = pods.filter_map(|pod| to_scheduled_pod(pod, &node_uid, &api.0.name, &domain));
        Ok((spiffe_id, pods.collect()))
    }

    /// Builds the response. The roots are read after the SVID is committed, so they include every authority published
    /// before the SVID. The rotation delay relies on this.
    ///
    /// # Errors
    /// Fails if the cluster has no trust bundle.
    pub fn response(&self, svid: &SignedX509) -> Result<IstioCertificateResponse, ProxyError> {
        let bundle = self.consensus.read(State::trust_bundle);
        let bundle = bundle.ok_or(IssueError::NotReady)?;
        // Omit federated roots, because proxies would trust each of them for every trust domain.
        let roots = pem::encode_certificates(bundle.x509.iter().map(|root| &root.certificate));
        let chain = svid.chain.iter().map(|der| pem::encode_certificates([der]));
        Ok(IstioCertificateResponse {
            cert_chain: chain.chain([roots]).collect(),
        })
    }
}
