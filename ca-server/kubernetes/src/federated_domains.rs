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
use mintmark_k8s::{KubernetesClient, KubernetesError, ObjectChange};
use mintmark_proto::mintmark::raft::v1::{PutFederation, Refusal, RemoveFederation, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::ServerJob;
use mintmark_state::{State, federation_manager, limit_skipped_keys};
use serde::{Deserialize, Serialize};

use super::deletion_brake::DeletionBrake;
use super::entries::settings::EntrySettings;
use super::events::{EventSubject, record_warning, truncate_message};
use super::object_stream::Watcher;
use super::settings::ClusterName;
use crate::resource_actor::resource_actor;
use crate::resource_problems::{API_VERSION, ResourceKind, ResourceProblems};

const PATH: &str = "/apis/spire.spiffe.io/v1alpha1/clusterfederatedtrustdomains";
const KIND: ResourceKind = ResourceKind {
    kind: "ClusterFederatedTrustDomain",
    plural: "clusterfederatedtrustdomains",
};
/// Interval between full resyncs.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

/// The reason why a resource has no working federation.
struct Problem {
    message: String,
    /// False if the resource was accepted but its bundle cannot be fetched, which `doctor` reports separately.
    is_rejection: bool,
}

impl Problem {
    fn rejection(message: String) -> Self {
        Self {
            message,
            is_rejection: true,
        }
    }
}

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
    status: FederatedDomainStatus,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct FederatedDomainStatus {
    /// The relationship that is in effect, which a new leader cannot derive from a rejected spec.
    trust_domain: String,
    problem: String,
}

/// The UID of the resource that each relationship belongs to.
type Holders = BTreeMap<TrustDomain, String>;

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

impl FederatedDomainResource {
    fn held_domain(&self, holders: &Holders) -> Option<TrustDomain> {
        let held = holders.iter().find(|(_, uid)| **uid == self.metadata.uid);
        held.map(|(domain, _)| domain.clone())
            .or_else(|| TrustDomain::parse(&self.status.trust_domain).ok())
    }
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
        let (mut reported, mut brake) = (BTreeMap::new(), DeletionBrake::default());
        let mut look = tokio::time::interval(RESYNC_INTERVAL);
        let mut has_new_list = false;
        let (mut holders, mut written) = (Holders::new(), BTreeMap::new());
        let finding = ResourceProblems {
            failures: self.watcher.failures.clone(),
            job: ServerJob::KubernetesFederations,
        };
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
                reported.retain(|uid, _| known.contains_key(uid));
                let mut ours: Vec<_> = known.values().collect();
                ours.sort_by_key(|one| &one.metadata.creation_timestamp);
                let problems = self.put_all(&ours, &holders, &mut reported).await;
                ours.retain(|one| self.settings.check_class(&one.spec.class_name).is_ok());
                let is_new_list = std::mem::take(&mut has_new_list);
                self.remove_others(&ours, &problems, &mut holders, is_new_list, &mut brake)
                    .await;
                report_problems(&finding, &ours, &problems);
                written.retain(|uid, _| known.contains_key(uid));
                self.write_statuses(&ours, &holders, problems, &mut written)
                    .await;
            }
        }
    }

    /// Returns the `managed_by` value of the relationships that this controller owns.
    fn manager(&self) -> String {
        federation_manager(self.cluster.as_str())
    }

    /// `resources` must be sorted by age. As in SPIRE, the oldest resource for a trust domain takes precedence.
    /// Returns the problems by resource UID.
    async fn put_all(
        &self,
        resources: &[&FederatedDomainResource],
        holders: &Holders,
        reported: &mut BTreeMap<String, String>,
    ) -> BTreeMap<String, Problem> {
        let (mut owners, mut problems) = (BTreeMap::new(), BTreeMap::new());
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
                    owner => Err(Problem::rejection(format!(
                        "the older resource {owner} already federates with {}; delete one of them",
                        wanted.trust_domain
                    ))),
                },
                Err(message) => Err(Problem::rejection(message)),
            };
            if let Err(problem) = &outcome {
                // A rejected edit must not let a newer resource change the endpoint.
                if let Some(domain) = resource.held_domain(holders)
                    && problem.is_rejection
                    && self.settings.check_class(&spec.class_name).is_ok()
                {
                    owners.entry(domain).or_insert(name);
                }
                let message = truncate_message(&problem.message);
                problems.insert(
                    resource.metadata.uid.clone(),
                    Problem {
                        message,
                        ..*problem
                    },
                );
            }
            let (reason, problem) = match outcome {
                Ok(dropped) => ("KeysSkipped", dropped.join("; ")),
                Err(problem) => ("NotFederated", problem.message),
            };
            let last = reported.insert(resource.metadata.uid.clone(), problem.clone());
            if !problem.is_empty() && last.as_ref() != Some(&problem) {
                let subject = EventSubject {
                    api_version: API_VERSION,
                    kind: KIND.kind,
                    metadata: &resource.metadata,
                };
                record_warning(&self.api, &subject, reason, &problem, &self.host).await;
            }
        }
        problems
    }

    async fn write_statuses(
        &self,
        resources: &[&FederatedDomainResource],
        holders: &Holders,
        mut problems: BTreeMap<String, Problem>,
        written: &mut BTreeMap<String, FederatedDomainStatus>,
    ) {
        for resource in resources {
            let ObjectMetadata { name, uid, .. } = &resource.metadata;
            let held = holders.iter().find(|(_, holder)| *holder == uid);
            let status = FederatedDomainStatus {
                trust_domain: held
                    .map(|(domain, _)| domain.to_string())
                    .unwrap_or_default(),
                problem: problems
                    .remove(uid)
                    .map(|problem| problem.message)
                    .unwrap_or_default(),
            };
            // Older CRDs and roles do not allow this status, so retry only if the resource has one.
            let is_repeated = written.insert(uid.clone(), status.clone()).as_ref() == Some(&status);
            if status == resource.status
                || is_repeated && resource.status == FederatedDomainStatus::default()
            {
                continue;
            }
            if let Err(error) = KIND
                .write_status(&self.api, name, &serde_json::json!(status))
                .await
            {
                tracing::debug!(kind = KIND.kind, name, %error, "failed to update a resource's status");
                if !matches!(&error, KubernetesError::Status { status, .. } if matches!(status.as_u16(), 403 | 404))
                {
                    written.remove(uid);
                }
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
        problems: &BTreeMap<String, Problem>,
        holders: &mut Holders,
        is_new_list: bool,
        brake: &mut DeletionBrake<TrustDomain>,
    ) {
        let mut gone: BTreeSet<TrustDomain> = self.consensus.read(|state| {
            let all = state.federated_domains();
            let managed = all.filter(|domain| domain.record().managed_by == self.manager());
            managed.map(|one| one.trust_domain().clone()).collect()
        });
        let total = gone.len();
        holders.retain(|domain, _| gone.contains(domain));
        let declared: Vec<_> = resources
            .iter()
            .map(|one| {
                let is_rejected = problems
                    .get(&one.metadata.uid)
                    .is_some_and(|problem| problem.is_rejection);
                let wanted = one.spec.read().ok().filter(|_| !is_rejected);
                (*one, wanted.map(|wanted| wanted.trust_domain))
            })
            .collect();
        gone.retain(|domain| {
            let holder = self
                .consensus
                .read(|state| find_holder(state, domain, &declared, holders));
            let Some(holder) = holder else {
                return true;
            };
            holders.insert(domain.clone(), holder);
            brake.release(domain);
            false
        });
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
        self.consensus
            .read(|state| holders.retain(|domain, _| state.federated_domain(domain).is_some()));
    }

    async fn put(&self, wanted: WantedFederation) -> Result<(), Problem> {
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
            Some(problem) => {
                return Err(Problem {
                    message: format!("cannot fetch the bundle: {problem}"),
                    is_rejection: false,
                });
            }
        }
        // Checking here also covers older cluster formats, and keeps repeated denials out of the audit log.
        let bundle = self.consensus.read(|state| {
            state.check_resource_federation(self.cluster.as_str(), wanted.trust_domain.as_str())?;
            let known = state.federated_domain(&wanted.trust_domain);
            let is_current = |bundle: &Bundle| !known.is_some_and(|known| known.supersedes(bundle));
            Ok::<_, String>(wanted.bundle.filter(is_current))
        });
        let bundle = bundle.map_err(Problem::rejection)?;
        let put = PutFederation {
            trust_domain: wanted.trust_domain.to_string(),
            endpoint: Some((&wanted.endpoint).into()),
            bundle: bundle.map(|one| one.to_document()).unwrap_or_default(),
            managed_by: self.manager(),
            ..PutFederation::default()
        };
        self.propose(command::Body::PutFederation(put))
            .await
            .map_err(Problem::rejection)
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

/// Returns the UID of the resource that declares a relationship, or that had it and has no replacement yet. `declared`
/// pairs each resource with its trust domain, unless its spec was rejected.
fn find_holder(
    state: &State,
    domain: &TrustDomain,
    declared: &[(&FederatedDomainResource, Option<TrustDomain>)],
    holders: &Holders,
) -> Option<String> {
    let url = state
        .federated_domain(domain)?
        .endpoint()
        .map(|one| &one.url);
    let was_holder = |resource: &FederatedDomainResource| match holders.get(domain) {
        Some(uid) => *uid == resource.metadata.uid,
        None if resource.status != FederatedDomainStatus::default() => {
            resource.status.trust_domain == domain.as_str()
        }
        // Older CRDs store no status, so a new leader recognizes the resource by either field.
        None => {
            let spec = &resource.spec;
            TrustDomain::from_id_or_name(&spec.trust_domain).is_ok_and(|name| name == *domain)
                || EndpointUrl::parse(&spec.bundle_endpoint_url).is_ok_and(|own| Some(&own) == url)
        }
    };
    let (holder, _) = declared.iter().find(|(resource, wanted)| match wanted {
        Some(wanted) if state.federated_domain(wanted).is_some() => wanted == domain,
        _ => was_holder(resource),
    })?;
    Some(holder.metadata.uid.clone())
}

fn report_problems(
    finding: &ResourceProblems,
    resources: &[&FederatedDomainResource],
    problems: &BTreeMap<String, Problem>,
) {
    let failing = resources.iter().filter_map(|one| {
        let problem = problems.get(&one.metadata.uid)?;
        problem
            .is_rejection
            .then_some((KIND, one.metadata.name.as_str(), problem.message.as_str()))
    });
    finding.report(&failing.collect::<Vec<_>>());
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
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::deletion_brake::CONFIRMATION_DELAY;
    use crate::settings::RawKubernetes;
    use crate::testing::TestCluster;
    use mintmark_state::testing::{grant, key_material};

    /// Cancelling the token stops the controller, as a leader change does.
    fn start_reconciler(cluster: &TestCluster) -> CancellationToken {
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
        let token = CancellationToken::new();
        let stop = token.clone();
        server.tasks.spawn("federations", async move {
            stop.run_until_cancelled(job.run()).await;
        });
        token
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
    async fn a_rejected_edit_keeps_the_federation_until_its_resource_is_deleted() {
        let cluster = TestCluster::new().await;
        let path = format!("{PATH}/partner");
        let settled_count = async || {
            tokio::time::sleep(Duration::from_secs(1)).await;
            cluster
                .server
                .consensus
                .read(|state| state.federated_domains().len())
        };
        let mut leader = start_reconciler(&cluster);
        // The state machine rejects the cluster's own trust domain.
        for (domain, url, has_status) in [
            ("Partner.test", "https://a.test/", false),
            ("partner.test", "no URL", false),
            ("example.org", "https://b.test/", true),
        ] {
            cluster
                .objects
                .put(&path, partner_resource("https://a.test/", 1));
            assert_eq!(settled_count().await, 1);
            assert_eq!(cluster.failures.list(), []);
            leader.cancel();
            assert_eq!(settled_count().await, 1);
            let mut edited = partner_resource(url, 1);
            edited["spec"]["trustDomain"] = json!(domain);
            if has_status {
                edited["status"] = cluster.objects.get(&path).unwrap()["status"].take();
            }
            cluster.objects.put(&path, edited);
            leader = start_reconciler(&cluster);
            tokio::time::sleep(CONFIRMATION_DELAY).await;
            assert_eq!(settled_count().await, 1, "{domain}");
            let status = cluster.objects.get(&path).unwrap()["status"].take();
            assert_eq!(status["trustDomain"], "partner.test");
            let problem = status["problem"].as_str().unwrap();
            let expected = format!("cannot apply ClusterFederatedTrustDomain partner: {problem}");
            assert_eq!(
                cluster.failures.list(),
                [(ServerJob::KubernetesFederations, expected)]
            );
            cluster.objects.delete(&path);
            assert_eq!(settled_count().await, 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_edit_to_the_domain_of_another_resource_keeps_both_federations() {
        let cluster = TestCluster::new().await;
        start_reconciler(&cluster);
        for (name, domain, count) in [
            ("a", "partner.test", 1),
            ("b", "other.test", 2),
            ("b", "partner.test", 2),
        ] {
            let mut resource = partner_resource(&format!("https://{name}.test/"), 1);
            resource["metadata"] = json!({"uid": name});
            resource["spec"]["trustDomain"] = json!(domain);
            cluster.objects.put(&format!("{PATH}/{name}"), resource);
            tokio::time::sleep(RESYNC_INTERVAL).await;
            assert_eq!(
                cluster
                    .server
                    .consensus
                    .read(|state| state.federated_domains().len()),
                count
            );
        }
        assert_eq!(cluster.failures.list().len(), 1);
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
