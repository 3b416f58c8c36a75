//! Reconciles federation relationships with `ClusterFederatedTrustDomain` resources.
//!
//! A relationship that an operator has created, changed or removed is left alone, and an event on the resource reports
//! the conflict. `federation` fetches the bundles.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::raft::v1::{
    Actor, PutFederation, Refusal, RemoveFederation, command,
};
use mintmark_runtime::kubernetes::{KubernetesClient, ObjectChange};
use serde::Deserialize;

use super::entries::settings::EntrySettings;
use super::events::{EventSubject, record_warning};
use super::object_stream::stream_objects;
use super::objects::ObjectMetadata;
use super::settings::ClusterName;
use crate::federation::configured::parse_bundle;
use crate::server_context::ServerContext;
use crate::state::{FederatedTrustDomain, State};

const PATH: &str = "/apis/spire.spiffe.io/v1alpha1/clusterfederatedtrustdomains";
/// Interval between full resyncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// The federation controller of one Kubernetes cluster.
#[derive(Debug)]
pub struct FederationReconciler {
    context: ServerContext,
    api: KubernetesClient,
    /// The `managed_by` value of the relationships that this controller owns.
    manager: String,
    settings: EntrySettings,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct FederatedDomainResource {
    metadata: ObjectMetadata,
    spec: FederatedDomainSpec,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct FederatedDomainSpec {
    trust_domain: String,
    #[serde(rename = "bundleEndpointURL")]
    bundle_endpoint_url: String,
    bundle_endpoint_profile: ProfileSpec,
    trust_domain_bundle: String,
    class_name: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
struct ProfileSpec {
    #[serde(rename = "type")]
    kind: String,
    #[serde(rename = "endpointSPIFFEID")]
    endpoint_spiffe_id: String,
}

/// The relationship that a resource describes.
struct WantedFederation {
    trust_domain: TrustDomain,
    endpoint: BundleEndpoint,
    /// A SPIFFE bundle document; may be empty.
    bundle: Vec<u8>,
}

impl FederatedDomainSpec {
    fn read(&self) -> Result<WantedFederation, String> {
        let trust_domain = TrustDomain::from_id_or_name(&self.trust_domain);
        let trust_domain = trust_domain.map_err(|error| format!("trustDomain: {error}"))?;
        let url = EndpointUrl::parse(&self.bundle_endpoint_url);
        let url = url.map_err(|error| format!("bundleEndpointURL {error}"))?;
        let profile = match self.bundle_endpoint_profile.kind.as_str() {
            "https_web" => EndpointProfile::HttpsWeb,
            "https_spiffe" => {
                let id = SpiffeId::parse(&self.bundle_endpoint_profile.endpoint_spiffe_id);
                EndpointProfile::HttpsSpiffe(
                    id.map_err(|error| format!("endpointSPIFFEID: {error}"))?,
                )
            }
            other => {
                return Err(format!(
                    "bundleEndpointProfile.type is {other:?}, but https_web or https_spiffe is needed"
                ));
            }
        };
        let bundle = match self.trust_domain_bundle.as_str() {
            "" => Vec::new(),
            text => parse_bundle(&trust_domain, text)
                .map_err(|problem| format!("trustDomainBundle: {problem}"))?
                .to_document(),
        };
        Ok(WantedFederation {
            trust_domain,
            endpoint: BundleEndpoint { url, profile },
            bundle,
        })
    }
}

impl FederationReconciler {
    #[must_use]
    pub fn new(
        context: ServerContext,
        api: KubernetesClient,
        cluster: &ClusterName,
        settings: EntrySettings,
    ) -> Self {
        Self {
            context,
            api,
            manager: format!("k8s/{}", cluster.as_str()),
            settings,
        }
    }

    /// Runs the controller. Never returns.
    pub async fn run(&self) {
        let host = &self.context.host;
        let what = "ClusterFederatedTrustDomains";
        let mut changes =
            stream_objects::<FederatedDomainResource>(host, &self.api, PATH, "", what);
        let mut known: Option<BTreeMap<String, FederatedDomainResource>> = None;
        let mut told = BTreeMap::new();
        let mut look = tokio::time::interval(RESYNC_INTERVAL);
        loop {
            tokio::select! {
                Some(change) = changes.next() => update(&mut known, change),
                _ = look.tick() => {}
            }
            // Before the initial list, every relationship would appear to have been deleted.
            if let Some(known) = &known
                && self.context.consensus.read_index().await.is_ok()
            {
                self.bring_in_line(known, &mut told).await;
            }
        }
    }

    async fn bring_in_line(
        &self,
        resources: &BTreeMap<String, FederatedDomainResource>,
        told: &mut BTreeMap<String, String>,
    ) {
        let mut named = BTreeSet::new();
        let ours = resources.values();
        let ours = ours.filter(|one| self.settings.is_our_class(&one.spec.class_name));
        for resource in ours {
            let outcome = match resource.spec.read() {
                Ok(wanted) => {
                    named.insert(wanted.trust_domain.clone());
                    self.put(wanted).await
                }
                Err(problem) => Err(problem),
            };
            let problem = outcome.err().unwrap_or_default();
            let last = told.insert(resource.metadata.uid.clone(), problem.clone());
            if !problem.is_empty() && last.as_ref() != Some(&problem) {
                let subject = EventSubject {
                    api_version: "spire.spiffe.io/v1alpha1",
                    kind: "ClusterFederatedTrustDomain",
                    metadata: &resource.metadata,
                };
                record_warning(
                    &self.api,
                    &subject,
                    "NotFederated",
                    &problem,
                    &self.context.host,
                )
                .await;
            }
        }
        let is_gone = |domain: &&FederatedTrustDomain| {
            domain.record().managed_by == self.manager && !named.contains(domain.trust_domain())
        };
        let gone = self.context.consensus.read(|state| {
            let gone = state.federated_domains().filter(is_gone);
            gone.map(|domain| domain.trust_domain().to_string())
                .collect::<Vec<_>>()
        });
        for trust_domain in gone {
            let remove = RemoveFederation {
                trust_domain,
                managed_by: self.manager.clone(),
                ..RemoveFederation::default()
            };
            let _tried_again = self.propose(command::Body::RemoveFederation(remove)).await;
        }
    }

    async fn put(&self, wanted: WantedFederation) -> Result<(), String> {
        let is_there = |state: &State| {
            let known = state.federated_domain(&wanted.trust_domain);
            // Bundles are not compared: the resource only provides the initial one.
            known.is_some_and(|known| {
                known.record().managed_by == self.manager
                    && known.endpoint() == Some(&wanted.endpoint)
            })
        };
        if self.context.consensus.read(is_there) {
            return Ok(());
        }
        let put = PutFederation {
            trust_domain: wanted.trust_domain.to_string(),
            endpoint: Some((&wanted.endpoint).into()),
            bundle: wanted.bundle,
            managed_by: self.manager.clone(),
            ..PutFederation::default()
        };
        self.propose(command::Body::PutFederation(put)).await
    }

    /// Proposes a change, and returns the reason if the state rejects it. A failed proposal is retried on the next
    /// pass.
    async fn propose(&self, body: command::Body) -> Result<(), String> {
        let actor = Actor::server(self.context.keyring.node_id());
        match self.context.consensus.propose(body, actor, None).await {
            Ok(proposed) if proposed.result.refusal() != Refusal::Unspecified => {
                Err(proposed.result.detail)
            }
            Ok(_) => Ok(()),
            Err(error) => {
                tracing::debug!(%error, "a federation of a Kubernetes resource is not changed yet");
                Ok(())
            }
        }
    }
}

fn update(
    known: &mut Option<BTreeMap<String, FederatedDomainResource>>,
    change: ObjectChange<FederatedDomainResource>,
) {
    let pair = |one: FederatedDomainResource| (one.metadata.uid.clone(), one);
    match (change, known) {
        (ObjectChange::Snapshot(all), known) => *known = Some(all.into_iter().map(pair).collect()),
        (ObjectChange::Upserted(one), Some(known)) => known.extend([pair(one)]),
        (ObjectChange::Deleted(one), Some(known)) => {
            known.remove(&one.metadata.uid);
        }
        (_, None) => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1::RemoveFederation;
    use serde_json::json;

    use super::*;
    use crate::kubernetes::fixture::TestCluster;
    use crate::kubernetes::settings::RawKubernetes;

    #[tokio::test(start_paused = true)]
    async fn a_resource_begins_and_ends_a_federation_that_no_operator_has() {
        let cluster = TestCluster::new().await;
        let raw = RawKubernetes {
            entries: Some(Default::default()),
            ..RawKubernetes::default()
        };
        let settings = raw.check(&mut |_, _| {});
        let context = cluster.server.context.clone();
        let (name, entries) = (&settings.cluster, settings.entries.clone().unwrap());
        let job = FederationReconciler::new(context.clone(), cluster.api.clone(), name, entries);
        context
            .tasks
            .spawn("federations", async move { job.run().await });

        let path = format!("{PATH}/partner");
        let partner = json!({"spec": {
            "trustDomain": "partner.test",
            "bundleEndpointURL": "https://partner.test/bundle",
            "bundleEndpointProfile": {"type": "https_web"},
        }});
        let count = |state: &State| state.federated_domains().len();
        let wait_for = async |wanted: usize| {
            let mut applied = context.consensus.watch_position();
            while context.consensus.read(count) != wanted {
                applied.changed().await.unwrap();
            }
        };
        cluster.objects.put(&path, partner.clone());
        wait_for(1).await;
        cluster.objects.delete(&path);
        wait_for(0).await;
        cluster.objects.put(&path, partner.clone());
        wait_for(1).await;

        let remove = RemoveFederation {
            trust_domain: "partner.test".to_owned(),
            ..RemoveFederation::default()
        };
        cluster
            .server
            .apply(command::Body::RemoveFederation(remove))
            .await;
        let ended = cluster.objects.wait_for("/api/v1/events", |event| {
            Some(event.pointer("/message")?.as_str()?.to_owned())
        });
        let message = ended.await;
        assert!(message.contains("partner.test"), "{message}");
        assert_eq!(context.consensus.read(count), 0);
    }
}
