//! Publishes the trust bundle and the federated bundles as ClusterTrustBundles, which pods can mount as files. See
//! `publication` for the ConfigMap.
//!
//! Each trust domain has its own signer name, because Kubernetes merges all bundles with the same signer into one file.
//! An empty bundle is never written. A bundle is deleted when its federation is removed. Objects that belong to other
//! owners are never modified.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::pem;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_k8s::{KubernetesClient, KubernetesError};
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_state::State;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use super::settings::SignerName;
use crate::publication::PublicationMetrics;

/// API path of the ClusterTrustBundles.
const PATH: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
/// How often the bundles are checked for changes.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often the objects are rewritten, in case they were modified or deleted.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum backoff after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The publisher's label in metrics.
const PUBLISHER: &str = "cluster_trust_bundles";
/// The label on objects that Mintmark manages.
const LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "mintmark");

/// Publishes the ClusterTrustBundles of one signer.
#[derive(Debug)]
pub struct TrustBundlePublisher {
    pub host: Host,
    pub consensus: Consensus,
    pub metrics: PublicationMetrics,
    pub api: KubernetesClient,
    pub signer: SignerName,
}

/// Bundles, keyed by the signer name of their trust domain.
type WantedBundles = BTreeMap<SignerName, Arc<Bundle>>;

#[derive(Deserialize)]
struct ClusterTrustBundles {
    items: Option<Vec<ClusterTrustBundle>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClusterTrustBundle {
    metadata: ObjectMetadata,
}

impl TrustBundlePublisher {
    /// Runs the publisher. Never returns.
    pub async fn run(&self) {
        let mut published: Option<(WantedBundles, Instant)> = None;
        let mut backoff = Backoff::new(CHECK_INTERVAL, PAUSE_MAX);
        let mut told = String::new();
        loop {
            let wanted = self.consensus.read(|state| self.wanted(state));
            let is_done = |(last, at): &(WantedBundles, Instant)| {
                *last == wanted && at.elapsed() < REPUBLISH_INTERVAL
            };
            // Catch up before writing: a new leader may briefly have stale bundles.
            let is_idle = wanted.is_empty() || published.as_ref().is_some_and(is_done);
            if is_idle || self.consensus.read_index().await.is_err() {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            let wanted = self.consensus.read(|state| self.wanted(state));
            let metrics = &self.metrics;
            match self.publish(&wanted).await {
                Ok(()) => {
                    metrics.record_success(PUBLISHER, self.host.clock.now());
                    published = Some((wanted, Instant::now()));
                    backoff.reset();
                    told.clear();
                }
                Err(error) => {
                    metrics.record_failure(PUBLISHER);
                    let problem = describe_with_causes(&error);
                    if problem != told {
                        tracing::warn!(
                            problem,
                            "failed to publish the trust bundle as a ClusterTrustBundle; retrying"
                        );
                        told = problem;
                    }
                    let draw = draw_u64(&*self.host.entropy);
                    tokio::time::sleep(backoff.next_delay(draw)).await;
                }
            }
        }
    }

    fn wanted(&self, state: &State) -> WantedBundles {
        let own = state.trust_bundle().map(|own| (self.signer.clone(), own));
        let others = state.federated_domains().filter_map(|domain| {
            let signer = self.signer.for_federated_domain(domain.trust_domain())?;
            Some((signer, Arc::clone(domain.bundle()?)))
        });
        let all = own.into_iter().chain(others);
        all.filter(|(_, bundle)| !bundle.x509.is_empty()).collect()
    }

    /// Writes every bundle and deletes obsolete bundles. Returns the first error. Partners control the content of their
    /// bundles, so one rejected object must not block the others.
    async fn publish(&self, wanted: &WantedBundles) -> Result<(), KubernetesError> {
        let (mut names, mut outcome) = (BTreeSet::new(), Ok(()));
        for (signer, bundle) in wanted {
            let name = format!("{}bundle", signer.trust_bundle_name_prefix());
            // Kubernetes rejects duplicate certificates.
            let certificates: BTreeSet<_> =
                bundle.x509.iter().map(|one| &one.certificate).collect();
            let object = json!({
                "apiVersion": "certificates.k8s.io/v1",
                "kind": "ClusterTrustBundle",
                "metadata": {"name": name, "labels": {LABEL.0: LABEL.1}},
                "spec": {
                    "signerName": signer.to_string(),
                    "trustBundle": pem::encode_certificates(certificates),
                },
            });
            let path = format!("{PATH}/{name}");
            match self.api.apply::<IgnoredAny>(&path, &object).await {
                Ok(_) => {}
                Err(error @ KubernetesError::Status { .. }) => outcome = outcome.and(Err(error)),
                // Stop early, because the API server is unreachable and every further request would also time out.
                Err(error) => return Err(error),
            }
            names.insert(name);
        }
        outcome.and(self.delete_others(&names).await)
    }

    /// Deletes the objects that this cluster wrote and no longer needs.
    async fn delete_others(&self, wanted: &BTreeSet<String>) -> Result<(), KubernetesError> {
        let path = format!(
            "{PATH}?labelSelector={}%3D{}",
            LABEL.0.replace('/', "%2F"),
            LABEL.1
        );
        let present: ClusterTrustBundles = self.api.get(&path).await?;
        // Other Mintmark clusters in the same Kubernetes cluster use a different prefix.
        let own = self.signer.trust_bundle_name_prefix();
        let own = own.trim_end_matches(':');
        let mut outcome = Ok(());
        for ClusterTrustBundle { metadata } in present.items.into_iter().flatten() {
            let name = metadata.name;
            let rest = name.strip_prefix(own);
            let is_own = rest.is_some_and(|rest| rest.starts_with([':', '.']));
            if is_own && !wanted.contains(&name) {
                outcome = outcome.and(self.api.delete(&format!("{PATH}/{name}")).await);
            }
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_identity::bundle::BundleCertificate;
    use mintmark_identity::trust_domain::TrustDomain;
    use mintmark_proto::mintmark::raft::v1::{PutFederation, RemoveFederation, command};
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};

    use super::*;
    use crate::testing::TestCluster;

    fn publisher(cluster: &TestCluster, signer: SignerName) -> TrustBundlePublisher {
        TrustBundlePublisher {
            host: cluster.server.host.clone(),
            consensus: cluster.server.consensus.clone(),
            metrics: PublicationMetrics::default(),
            api: cluster.api.clone(),
            signer,
        }
    }

    fn partner() -> Bundle {
        let mut authority = CertificateParams::default();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let authority = authority.self_signed(&KeyPair::generate().unwrap());
        let mut bundle = Bundle::empty(TrustDomain::parse("partner.test").unwrap());
        let certificate = BundleCertificate::parse(authority.unwrap().der());
        bundle.x509.push(certificate.unwrap());
        bundle
    }

    #[tokio::test(start_paused = true)]
    async fn pods_can_mount_the_bundle_of_a_partner_until_the_federation_ends() {
        let cluster = TestCluster::new().await;
        let partner = partner();
        let put = PutFederation {
            trust_domain: partner.trust_domain.to_string(),
            bundle: partner.to_document(),
            ..PutFederation::default()
        };
        let put = command::Body::PutFederation(put);
        cluster.server.apply(put).await;
        let signer = "example.org/spiffe".parse().unwrap();
        let publisher = publisher(&cluster, signer);
        cluster
            .server
            .tasks
            .spawn("trust bundles", async move { publisher.run().await });

        let written = cluster.objects.wait_for(PATH, |object| {
            let spec = object.get("spec")?;
            let is_partners = spec.get("signerName")? == "example.org/spiffe.partner.test";
            is_partners.then(|| spec.get("trustBundle").cloned())?
        });
        let certificates = partner.x509.iter().map(|one| &one.certificate);
        assert_eq!(written.await, pem::encode_certificates(certificates));

        let remove = RemoveFederation {
            trust_domain: partner.trust_domain.to_string(),
            ..RemoveFederation::default()
        };
        let remove = command::Body::RemoveFederation(remove);
        cluster.server.apply(remove).await;
        let path = format!("{PATH}/example.org:spiffe.partner.test:bundle");
        let deleted = async {
            while cluster.objects.get(&path).is_some() {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        };
        tokio::time::timeout(REPUBLISH_INTERVAL, deleted)
            .await
            .unwrap();
        let own = format!("{PATH}/example.org:spiffe:bundle");
        assert!(cluster.objects.get(&own).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_revoked_authority_leaves_the_published_bundle() {
        let cluster = TestCluster::new().await;
        let publisher = publisher(&cluster, "example.org/spiffe".parse().unwrap());
        let tasks = &cluster.server.tasks;
        tasks.spawn("trust bundles", async move { publisher.run().await });
        let published = async || {
            tokio::time::sleep(2 * CHECK_INTERVAL).await;
            let object = cluster
                .objects
                .get(&format!("{PATH}/example.org:spiffe:bundle"))
                .unwrap();
            let roots = object.pointer("/spec/trustBundle").unwrap();
            roots.as_str().unwrap().to_owned()
        };
        let revoked = published().await;
        cluster.revoke_active_authority().await;
        assert!(!published().await.contains(&revoked));
    }

    #[tokio::test(start_paused = true)]
    async fn a_rejected_bundle_does_not_stop_other_writes_and_deletions() {
        let cluster = TestCluster::new().await;
        let signer: SignerName = "example.org/spiffe".parse().unwrap();
        let wanted = |domains: &[&str]| -> WantedBundles {
            let domains = domains.iter().map(|name| TrustDomain::parse(name).unwrap());
            let signers = domains.map(|domain| signer.for_federated_domain(&domain).unwrap());
            signers.map(|one| (one, Arc::new(partner()))).collect()
        };
        let path = |domain: &str| format!("{PATH}/example.org:spiffe.{domain}:bundle");
        let publisher = publisher(&cluster, signer.clone());
        publisher.publish(&wanted(&["ended.test"])).await.unwrap();
        assert!(cluster.objects.get(&path("ended.test")).is_some());

        cluster.objects.reject_writes(&path("a.test"));
        let published = publisher.publish(&wanted(&["a.test", "b.test"])).await;
        assert!(published.unwrap_err().to_string().contains("a.test"));
        assert!(cluster.objects.get(&path("b.test")).is_some());
        assert!(cluster.objects.get(&path("ended.test")).is_none());
    }
}
