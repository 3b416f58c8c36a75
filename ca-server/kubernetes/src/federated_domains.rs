//! Reconciles federation relationships with `ClusterFederatedTrustDomain` resources.
//!
//! If an operator has created, changed or removed a relationship, the controller does not modify it, and reports the
//! conflict in an event on the resource. Bundles are fetched by `federation`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use mintmark_consensus::Consensus;
use mintmark_consensus::ProposeError;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::partner_bundle::parse_bundle;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::usability::check_bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_k8s::object::ObjectMetadata;
use mintmark_k8s::{KubernetesClient, ObjectChange};
use mintmark_proto::mintmark::raft::v1::{PutFederation, Refusal, RemoveFederation, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_state::{State, federation_manager, limit_skipped_keys};
use serde::Deserialize;

use super::deletion_brake::DeletionBrake;
use super::entries::settings::EntrySettings;
use super::events::{EventSubject, record_warning};
use super::object_stream::Watcher;
use super::settings::ClusterName;
use crate::resource_actor::resource_actor;

const PATH: &str = "/apis/spire.spiffe.io/v1alpha1/clusterfederatedtrustdomains";
/// Interval between full resyncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// The federation controller of one Kubernetes cluster.
#[derive(Debug)]
pub struct FederationReconciler {
    pub host: Host,
    pub consensus: Consensus,
    pub api: KubernetesClient,
    pub watcher: Watcher,
    pub cluster: ClusterName,
    pub settings: EntrySettings,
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
    /// The initial bundle.
    bundle: Option<Bundle>,
    /// Why keys of the initial bundle were skipped.
    skipped_keys: Vec<String>,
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
                    "bundleEndpointProfile.type is {other:?}, but must be https_web or https_spiffe"
                ));
            }
        };
        let (bundle, skipped) = match self.trust_domain_bundle.as_str() {
            "" => (None, Vec::new()),
            text => parse_bundle(&trust_domain, text)
                .map(|(bundle, skipped)| (Some(bundle), skipped))
                .map_err(|problem| format!("trustDomainBundle: {problem}"))?,
        };
        let skipped = Vec::from_iter(skipped.iter().map(|key| describe_with_causes(key)));
        Ok(WantedFederation {
            trust_domain,
            endpoint: BundleEndpoint { url, profile },
            bundle,
            skipped_keys: limit_skipped_keys(&skipped),
        })
    }
}

impl FederationReconciler {
    /// Runs the controller. Never returns.
    pub async fn run(&self) {
        let what = "ClusterFederatedTrustDomains";
        let list = || {
            self.watcher
                .stream::<FederatedDomainResource>(PATH, "", what)
        };
        let mut changes = list();
        let mut known: Option<BTreeMap<String, FederatedDomainResource>> = None;
        let (mut told, mut brake) = (BTreeMap::new(), DeletionBrake::default());
        let mut look = tokio::time::interval(RESYNC_INTERVAL);
        let mut has_new_list = false;
        loop {
            tokio::select! {
                Some(change) = changes.next() => {
                    has_new_list |= matches!(change, ObjectChange::Snapshot(_));
                    update(&mut known, change);
                }
                () = brake.wait_until_due() => (changes, known) = (list(), None),
                _ = look.tick() => {}
            }
            // Before the initial list, every relationship would appear to have been deleted.
            if let Some(known) = &known
                && self.consensus.read_index().await.is_ok()
            {
                told.retain(|uid, _| known.contains_key(uid));
                let mut ours: Vec<_> = known.values().collect();
                ours.sort_by_key(|one| &one.metadata.creation_timestamp);
                self.put_all(&ours, &mut told).await;
                ours.retain(|one| self.settings.check_class(&one.spec.class_name).is_ok());
                let is_new_list = std::mem::take(&mut has_new_list);
                self.remove_others(&ours, is_new_list, &mut brake).await;
            }
        }
    }

    /// Returns the `managed_by` value of the relationships that this controller owns.
    fn manager(&self) -> String {
        federation_manager(self.cluster.as_str())
    }

    /// `resources` must be sorted by age. As in SPIRE, the oldest resource for a trust domain takes precedence.
    async fn put_all(
        &self,
        resources: &[&FederatedDomainResource],
        told: &mut BTreeMap<String, String>,
    ) {
        let mut owners = BTreeMap::new();
        for resource in resources {
            let (name, spec) = (&resource.metadata.name, &resource.spec);
            let outcome = match self
                .settings
                .check_class(&spec.class_name)
                .and_then(|()| spec.read())
            {
                Ok(wanted) => match *owners.entry(wanted.trust_domain.clone()).or_insert(name) {
                    owner if owner == name => {
                        let dropped = self.dropped_keys(&wanted);
                        self.put(wanted).await.map(|()| dropped)
                    }
                    owner => Err(format!(
                        "the older resource {owner} already federates with {}; delete one of them",
                        wanted.trust_domain
                    )),
                },
                Err(problem) => Err(problem),
            };
            let (reason, problem) = match outcome {
                Ok(dropped) => ("KeysSkipped", dropped.join("; ")),
                Err(problem) => ("NotFederated", problem),
            };
            let last = told.insert(resource.metadata.uid.clone(), problem.clone());
            if !problem.is_empty() && last.as_ref() != Some(&problem) {
                let subject = EventSubject {
                    api_version: "spire.spiffe.io/v1alpha1",
                    kind: "ClusterFederatedTrustDomain",
                    metadata: &resource.metadata,
                };
                record_warning(&self.api, &subject, reason, &problem, &self.host).await;
            }
        }
    }

    /// Describes the keys in the resource and in the stored bundle that are not delivered to workloads.
    fn dropped_keys(&self, wanted: &WantedFederation) -> Vec<String> {
        let own = wanted.skipped_keys.iter();
        let own = own.map(|key| format!("trustDomainBundle: {key}"));
        self.consensus.read(|state| {
            let known = state.federated_domain(&wanted.trust_domain);
            // The resource's bundle may expire once a newer one has been fetched.
            let now = self.host.clock.now();
            let expired = match known.and_then(|one| one.bundle()) {
                Some(stored) => check_bundle(stored, now).err(),
                None => wanted
                    .bundle
                    .as_ref()
                    .and_then(|given| check_bundle(given, now).err()),
            };
            own.chain(
                known
                    .into_iter()
                    .flat_map(|one| one.dropped_keys().cloned()),
            )
            .chain(expired)
            .collect()
        })
    }

    /// Deletes the relationships that are not declared by any resource. The relationship of an invalid resource is
    /// kept, because recreating it would revert to the resource's initial bundle.
    async fn remove_others(
        &self,
        resources: &[&FederatedDomainResource],
        is_new_list: bool,
        brake: &mut DeletionBrake<TrustDomain>,
    ) {
        let mut gone: BTreeSet<TrustDomain> = self.consensus.read(|state| {
            let all = state.federated_domains();
            let managed = all.filter(|domain| domain.record().managed_by == self.manager());
            managed.map(|one| one.trust_domain().clone()).collect()
        });
        let total = gone.len();
        let names = resources.iter().map(|one| &one.spec.trust_domain);
        for domain in names.filter_map(|name| TrustDomain::from_id_or_name(name).ok()) {
            gone.remove(&domain);
            brake.release(&domain);
        }
        if is_new_list {
            brake.check_list(gone.clone(), total, "federations");
        }
        gone.retain(|domain| !brake.holds(domain));
        for trust_domain in gone {
            let remove = RemoveFederation {
                trust_domain: trust_domain.to_string(),
                managed_by: self.manager(),
                ..RemoveFederation::default()
            };
            let _tried_again = self.propose(command::Body::RemoveFederation(remove)).await;
        }
    }

    async fn put(&self, wanted: WantedFederation) -> Result<(), String> {
        let fetch_problem = |state: &State| {
            let known = state.federated_domain(&wanted.trust_domain)?;
            // Bundles are not compared, because the resource provides only the initial bundle.
            let is_current = known.record().managed_by == self.manager()
                && known.endpoint() == Some(&wanted.endpoint);
            is_current.then(|| known.record().problem.clone())
        };
        match self.consensus.read(fetch_problem).as_deref() {
            None => {}
            Some("") => return Ok(()),
            Some(problem) => return Err(format!("cannot fetch the bundle: {problem}")),
        }
        // Checking here also covers older cluster formats, and keeps repeated denials out of the audit log.
        let bundle = self.consensus.read(|state| {
            state.check_resource_federation(self.cluster.as_str(), wanted.trust_domain.as_str())?;
            let known = state.federated_domain(&wanted.trust_domain);
            let is_current = |bundle: &Bundle| !known.is_some_and(|known| known.supersedes(bundle));
            Ok::<_, String>(wanted.bundle.filter(is_current))
        })?;
        let put = PutFederation {
            trust_domain: wanted.trust_domain.to_string(),
            endpoint: Some((&wanted.endpoint).into()),
            bundle: bundle.map(|one| one.to_document()).unwrap_or_default(),
            managed_by: self.manager(),
            ..PutFederation::default()
        };
        self.propose(command::Body::PutFederation(put)).await
    }

    /// Proposes a change, and returns the reason if the state machine rejects it. A failed proposal is retried on the
    /// next pass.
    async fn propose(&self, body: command::Body) -> Result<(), String> {
        let actor = resource_actor(
            &self.consensus,
            self.cluster.as_str(),
            self.settings.allow_roles,
        );
        match self.consensus.propose(body, actor, None).await {
            Ok(proposed) if proposed.result.refusal() != Refusal::Unspecified => {
                Err(proposed.result.detail)
            }
            Ok(_) => Ok(()),
            Err(ProposeError::Format(refusal)) => Err(refusal.to_string()),
            Err(error) => {
                tracing::debug!(%error, "failed to reconcile a federation from a Kubernetes resource; retrying");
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

    use mintmark_identity::bundle::BundleCertificate;
    use mintmark_proto::mintmark::approval::v1::ApprovalRule;
    use mintmark_proto::mintmark::raft::v1::{ChangeApprovalRule, EnableGovernance};
    use mintmark_proto::mintmark::state::v1::Role;
    use serde_json::json;

    use super::*;
    use crate::deletion_brake::CONFIRMATION_DELAY;
    use crate::settings::RawKubernetes;
    use crate::testing::TestCluster;
    use mintmark_state::testing::{grant, key_material};

    fn start_reconciler(cluster: &TestCluster) {
        let raw = RawKubernetes {
            entries: Some(Default::default()),
            ..RawKubernetes::default()
        };
        let settings = raw.check(&mut |_, _| {});
        let server = &cluster.server;
        let (name, entries) = (&settings.cluster, settings.entries.clone().unwrap());
        let job = FederationReconciler {
            host: server.host.clone(),
            consensus: server.consensus.clone(),
            api: cluster.api.clone(),
            watcher: cluster.watcher(),
            cluster: name.clone(),
            settings: entries,
        };
        server
            .tasks
            .spawn("federations", async move { job.run().await });
    }

    fn bundle_document(sequence: u64) -> String {
        let mut bundle = Bundle::empty(TrustDomain::parse("partner.test").unwrap());
        let certificate = BundleCertificate::parse(&key_material(1).certificate);
        bundle.x509.push(certificate.unwrap());
        bundle.sequence = Some(sequence);
        String::from_utf8(bundle.to_document()).unwrap()
    }

    fn partner_resource(url: &str, sequence: u64) -> serde_json::Value {
        json!({"metadata": {"uid": "partner"}, "spec": {
            "trustDomain": "partner.test",
            "bundleEndpointURL": url,
            "bundleEndpointProfile": {"type": "https_web"},
            "trustDomainBundle": bundle_document(sequence),
        }})
    }

    #[tokio::test(start_paused = true)]
    async fn an_edited_resource_never_brings_back_an_older_bundle() {
        let cluster = TestCluster::new().await;
        start_reconciler(&cluster);
        let path = format!("{PATH}/partner");
        for (url, sequence) in [
            ("https://a.test/", 30),
            ("no URL", 5),
            ("https://b.test/", 5),
        ] {
            cluster.objects.put(&path, partner_resource(url, sequence));
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let stored = |state: &State| state.federated_domains().next().cloned();
        let stored = cluster.server.consensus.read(stored).unwrap();
        assert_eq!(
            stored.endpoint().unwrap().url,
            EndpointUrl::parse("https://b.test/").unwrap()
        );
        assert_eq!(stored.bundle().unwrap().sequence, Some(30));
    }

    #[tokio::test(start_paused = true)]
    async fn a_skipped_key_is_an_event_on_the_resource() {
        let cluster = TestCluster::new().await;
        start_reconciler(&cluster);
        let mut resource = partner_resource("https://a.test/", 1);
        let bundle = bundle_document(1).replacen('[', r#"[{"use":"sig"},"#, 1);
        resource["spec"]["trustDomainBundle"] = bundle.into();
        cluster.objects.put(&format!("{PATH}/partner"), resource);
        let warning = cluster.warning_about("partner").await;
        assert!(warning.contains("trustDomainBundle: keys[0]"), "{warning}");
        let count = |state: &State| state.federated_domains().count();
        assert_eq!(cluster.server.consensus.read(count), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_fetch_is_an_event_on_the_resource() {
        let cluster = TestCluster::new().await;
        start_reconciler(&cluster);
        let resource = partner_resource("https://10.0.0.7/", 1);
        cluster.objects.put(&format!("{PATH}/partner"), resource);
        tokio::time::sleep(Duration::from_secs(1)).await;
        let revision = |state: &State| state.federated_domains().next().unwrap().record().revision;
        let failure = mintmark_proto::mintmark::raft::v1::RecordBundleFetch {
            trust_domain: "partner.test".to_owned(),
            revision: cluster.server.consensus.read(revision),
            problem: "10.0.0.7 is a private address".to_owned(),
            ..Default::default()
        };
        let failure = command::Body::RecordBundleFetch(failure);
        assert_eq!(cluster.server.apply(failure).await.detail, "");
        let warning = cluster.warning_about("partner").await;
        assert!(warning.contains("private address"), "{warning}");
    }

    #[tokio::test(start_paused = true)]
    async fn of_two_resources_for_one_trust_domain_the_older_one_wins() {
        let cluster = TestCluster::new().await;
        for (name, year, class) in [
            ("foreign", 2024, "spire"),
            ("old", 2025, ""),
            ("new", 2026, ""),
        ] {
            let mut resource = partner_resource(&format!("https://{name}.test/"), 1);
            resource["metadata"] =
                json!({"uid": name, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
            resource["spec"]["className"] = json!(class);
            cluster.objects.put(&format!("{PATH}/{name}"), resource);
        }
        start_reconciler(&cluster);
        assert!(cluster.warning_about("foreign").await.contains("className"));
        assert!(
            cluster
                .warning_about("new")
                .await
                .contains("older resource old")
        );
        let stored = |state: &State| state.federated_domains().next().unwrap().record().clone();
        let before = cluster.server.consensus.read(stored);
        assert!(format!("{before:?}").contains("https://old.test/"));
        tokio::time::sleep(RESYNC_INTERVAL * 3).await;
        assert_eq!(cluster.server.consensus.read(stored), before);
    }

    #[tokio::test(start_paused = true)]
    async fn a_resource_does_not_federate_while_approvals_are_enabled() {
        let cluster = TestCluster::new().await;
        let first = Some(grant(0, &["group:admins"], Role::Admin, "/"));
        let rule = ApprovalRule {
            approvals: 1,
            ..ApprovalRule::default()
        };
        let change = ChangeApprovalRule {
            rule: Some(rule),
            ..ChangeApprovalRule::default()
        };
        for body in [
            command::Body::EnableGovernance(EnableGovernance { first }),
            command::Body::ChangeApprovalRule(change),
        ] {
            assert_eq!(cluster.server.apply(body).await.detail, "");
        }
        start_reconciler(&cluster);
        let resource = partner_resource("https://a.test/", 1);
        cluster.objects.put(&format!("{PATH}/partner"), resource);
        let message = cluster.warning_about("partner").await;
        assert!(message.contains("federation create"), "{message}");
        let count = |state: &State| state.federated_domains().len();
        assert_eq!(cluster.server.consensus.read(count), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn an_empty_list_ends_federations_only_after_a_second_list() {
        let cluster = TestCluster::new().await;
        let name = RawKubernetes::default().check(&mut |_, _| {}).cluster;
        let put = PutFederation {
            trust_domain: "partner.test".to_owned(),
            bundle: bundle_document(1).into_bytes(),
            managed_by: format!("k8s/{}", name.as_str()),
            ..PutFederation::default()
        };
        cluster
            .server
            .apply(command::Body::PutFederation(put))
            .await;
        start_reconciler(&cluster);
        for expected in [1, 0] {
            tokio::time::sleep(CONFIRMATION_DELAY * 2 / 3).await;
            let count = |state: &State| state.federated_domains().len();
            assert_eq!(cluster.server.consensus.read(count), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_resource_begins_and_ends_a_federation_that_no_operator_has() {
        let cluster = TestCluster::new().await;
        start_reconciler(&cluster);
        let server = &cluster.server;
        let path = format!("{PATH}/partner");
        let partner = json!({"spec": {
            "trustDomain": "partner.test",
            "bundleEndpointURL": "https://partner.test/bundle",
            "bundleEndpointProfile": {"type": "https_web"},
        }});
        let count = |state: &State| state.federated_domains().len();
        let wait_for = async |wanted: usize| {
            let mut applied = server.consensus.watch_position();
            while server.consensus.read(count) != wanted {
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
        assert_eq!(server.consensus.read(count), 0);
    }
}
