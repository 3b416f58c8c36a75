//! The trust bundle, and those of federated trust domains, as ClusterTrustBundles: pods can mount them as files.
//!
//! Always: each trust domain has a signer name of its own, because Kubernetes makes one file of all bundles of a signer. A
//! bundle without authorities is never written. The bundle of a trust domain that the cluster no longer federates with is
//! deleted; objects of others stay as they are.
//!
//! Not here: the trust bundle in a ConfigMap (`publication`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::bundle::Bundle;
use mintmark_identity::entropy::draw_u64;
use mintmark_identity::pem;
use mintmark_runtime::backoff::Backoff;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::kubernetes::{KubernetesClient, KubernetesError};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use tokio::time::Instant;

use super::objects::ObjectMetadata;
use super::settings::SignerName;
use crate::server_context::ServerContext;
use crate::state::State;

/// Where all of them are.
const PATH: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
/// How often it is looked whether a bundle has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bundles are written again after this time: somebody may have changed or deleted them.
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(60);
/// Longest pause after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Name in the metrics.
const PUBLISHER: &str = "cluster_trust_bundles";
/// Marks objects that are ours.
const LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "mintmark");

/// Writes the bundles for one signer.
#[derive(Debug)]
pub struct TrustBundlePublisher {
    context: ServerContext,
    api: KubernetesClient,
    signer: SignerName,
}

/// Bundles by the signers that stand for their trust domains.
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
    #[must_use]
    pub fn new(context: ServerContext, api: KubernetesClient, signer: SignerName) -> Self {
        Self {
            context,
            api,
            signer,
        }
    }

    /// Writes bundles for ever.
    pub async fn run(&self) {
        let mut published: Option<(WantedBundles, Instant)> = None;
        let mut backoff = Backoff::new(CHECK_INTERVAL, PAUSE_MAX);
        let mut told = String::new();
        loop {
            let wanted = self.context.consensus.read(|state| self.wanted(state));
            let is_done = |(last, at): &(WantedBundles, Instant)| {
                *last == wanted && at.elapsed() < REPUBLISH_INTERVAL
            };
            // After an election this server may know old ones for a moment.
            let is_idle = wanted.is_empty() || published.as_ref().is_some_and(is_done);
            if is_idle || self.context.consensus.read_index().await.is_err() {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }
            let wanted = self.context.consensus.read(|state| self.wanted(state));
            let metrics = &self.context.metrics.publication;
            match self.publish(&wanted).await {
                Ok(()) => {
                    metrics.record_success(PUBLISHER, self.context.host.clock.now());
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
                            "the trust bundle could not be written as ClusterTrustBundle; this server keeps trying"
                        );
                        told = problem;
                    }
                    let draw = draw_u64(&*self.context.host.entropy);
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

    async fn publish(&self, wanted: &WantedBundles) -> Result<(), KubernetesError> {
        let mut names = BTreeSet::new();
        for (signer, bundle) in wanted {
            let name = format!("{}bundle", signer.trust_bundle_name_prefix());
            // Kubernetes takes no certificate twice.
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
            self.api.apply::<IgnoredAny>(&path, &object).await?;
            names.insert(name);
        }
        self.delete_others(&names).await
    }

    /// Deletes bundles that this cluster wrote, and that it no longer has.
    async fn delete_others(&self, wanted: &BTreeSet<String>) -> Result<(), KubernetesError> {
        let path = format!(
            "{PATH}?labelSelector={}%3D{}",
            LABEL.0.replace('/', "%2F"),
            LABEL.1
        );
        let present: ClusterTrustBundles = self.api.get(&path).await?;
        // Those of other clusters that run here have another prefix.
        let own = self.signer.trust_bundle_name_prefix();
        let own = own.trim_end_matches(':');
        for ClusterTrustBundle { metadata } in present.items.into_iter().flatten() {
            let name = metadata.name;
            let rest = name.strip_prefix(own);
            let is_own = rest.is_some_and(|rest| rest.starts_with([':', '.']));
            if is_own && !wanted.contains(&name) {
                self.api.delete(&format!("{PATH}/{name}")).await?;
            }
        }
        Ok(())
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
    use crate::kubernetes::fixture::TestCluster;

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
        let context = cluster.server.context.clone();
        let partner = partner();
        let put = PutFederation {
            trust_domain: partner.trust_domain.to_string(),
            bundle: partner.to_document(),
            ..PutFederation::default()
        };
        let put = command::Body::PutFederation(put);
        cluster.server.apply(put).await;
        let signer = "example.org/spiffe".parse().unwrap();
        let publisher = TrustBundlePublisher::new(context.clone(), cluster.api.clone(), signer);
        context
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
}
