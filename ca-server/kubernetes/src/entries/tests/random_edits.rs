//! Edits a cluster at random, and checks that withdrawals take effect and that nothing else takes an identity away.
//!
//! The oracle follows the history of the edits. It shares no code with the controller, and ignores how entries are
//! linked to resources.

use mintmark_identity::entropy::{SeededEntropy, draw_u64};
use mintmark_runtime::testing::sample_or_exhaustive;

use super::*;

/// The selector of all static entries.
const STATIC_WORKLOAD: &str = "unix:uid:5";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Defect {
    Syntax,
    MissingLabel,
    Admin,
    /// Rejected before it is proposed.
    KeyType,
    /// Rejected only by the state machine.
    ReservedPath,
    Selector,
}

#[derive(Debug, Clone, Default)]
struct Resource {
    uid: u64,
    is_fallback: bool,
    pod_label: Option<u64>,
    namespace_label: Option<u64>,
    identity: u64,
    defect: Option<Defect>,
    /// The selection before an invalid edit that the current leader has seen.
    previous_selection: Option<Selection>,
}

/// The labels that a pod and its namespace must have.
type Selection = (Option<u64>, Option<u64>);

impl Resource {
    fn selection(&self) -> Option<Selection> {
        (self.defect != Some(Defect::Selector)).then_some((self.pod_label, self.namespace_label))
    }

    fn depends_on_leader(&self) -> bool {
        self.previous_selection.is_some() && self.previous_selection != self.selection()
    }

    fn path(&self) -> String {
        format!("/id{}", self.identity)
    }

    /// Has the fields of both kinds.
    fn to_object(&self) -> Value {
        let path = match self.defect {
            Some(Defect::Syntax) => "/{{ .PodMeta.Name }".to_owned(),
            Some(Defect::MissingLabel) => "/{{ .PodMeta.Labels.missing }}".to_owned(),
            Some(Defect::KeyType) => "/post-quantum".to_owned(),
            Some(Defect::ReservedPath) => "/mintmark/user".to_owned(),
            _ => self.path(),
        };
        let id = format!("spiffe://example.org{path}");
        let selector =
            |label: Option<u64>| label.map(|label| json!({"matchLabels": labels(label)}));
        let mut spec = json!({
            "spiffeIDTemplate": id, "fallback": self.is_fallback, "ttl": format!("{}h", 1 + self.uid % 2),
            "podSelector": selector(self.pod_label), "namespaceSelector": selector(self.namespace_label),
            "spiffeID": id, "parentID": "spiffe://example.org/nodes", "selectors": [STATIC_WORKLOAD],
        });
        match self.defect {
            Some(Defect::Admin) => spec["admin"] = json!(true),
            Some(Defect::KeyType) => spec["keyType"] = json!("ml-dsa-65"),
            Some(Defect::Selector) => {
                spec["podSelector"] = json!({"matchExpressions": [{"key": "a", "operator": "in"}]});
                spec["selectors"] = json!(["unix"]);
            }
            _ => {}
        }
        json!({"metadata": {"uid": self.uid.to_string()}, "spec": spec})
    }
}

fn labels(label: u64) -> Value {
    json!({"team": label.to_string()})
}

/// The objects, by the number in their names. Pod `n` is in namespace `n % 2` and on node `n / 2`.
#[derive(Debug, Default)]
struct Model {
    spiffe_ids: BTreeMap<u64, Resource>,
    static_entries: BTreeMap<u64, Resource>,
    /// The UID and label of each running pod.
    pods: BTreeMap<u64, (u64, u64)>,
    namespace_labels: BTreeMap<u64, u64>,
    node_uids: BTreeMap<u64, u64>,
}

struct Editor<'a> {
    cluster: &'a TestCluster,
    entropy: SeededEntropy,
    model: Model,
}

impl Editor<'_> {
    fn draw(&self, limit: u64) -> u64 {
        draw_u64(&self.entropy) % limit
    }

    fn edit(&mut self) {
        match self.draw(12) {
            0 => self.relabel_namespace(self.draw(2)),
            1 => self.edit_node(self.draw(2)),
            2 | 3 => self.edit_pod(self.draw(3)),
            kind => self.edit_resource(kind < 6),
        }
    }

    fn relabel_namespace(&mut self, number: u64) {
        let label = self.draw(2);
        self.model.namespace_labels.insert(number, label);
        let object = json!({"metadata": {"labels": labels(label)}});
        self.cluster
            .objects
            .put(&format!("/api/v1/namespaces/n{number}"), object);
    }

    fn edit_node(&mut self, number: u64) {
        let (path, uid) = (format!("/api/v1/nodes/n{number}"), self.draw(u64::MAX));
        self.cluster.objects.delete(&path);
        if self.model.node_uids.remove(&number).is_none() || self.draw(3) > 0 {
            self.model.node_uids.insert(number, uid);
            self.cluster
                .objects
                .put(&path, json!({"metadata": {"uid": uid.to_string()}}));
        }
    }

    fn edit_pod(&mut self, number: u64) {
        let path = format!("/api/v1/namespaces/n{}/pods/p{number}", number % 2);
        let (uid, phase) = match (self.model.pods.remove(&number), self.draw(6)) {
            (Some(_), 0) => return self.cluster.objects.delete(&path),
            (Some((uid, _)), 1) => (uid, "Succeeded"),
            (Some((uid, _)), _) => (uid, "Running"),
            (None, _) => {
                self.cluster.objects.delete(&path);
                (self.draw(u64::MAX), "Running")
            }
        };
        let label = self.draw(2);
        if phase == "Running" {
            self.model.pods.insert(number, (uid, label));
        }
        let object = json!({
            "metadata": {"uid": uid.to_string(), "labels": labels(label)},
            "spec": {"nodeName": format!("n{}", number / 2)},
            "status": {"phase": phase},
        });
        self.cluster.objects.put(&path, object);
    }

    fn edit_resource(&mut self, is_static: bool) {
        let draw = |limit: u64| draw_u64(&self.entropy) % limit;
        let (collection, resources, number) = if is_static {
            (STATIC_ENTRIES, &mut self.model.static_entries, draw(2))
        } else {
            (IDS, &mut self.model.spiffe_ids, draw(4))
        };
        let path = format!("{collection}/r{number}");
        let previous = resources
            .get(&number)
            .and_then(|one| one.previous_selection.or(one.selection()));
        let mut resource = match resources.remove(&number) {
            Some(_) if draw(3) == 0 => return self.cluster.objects.delete(&path),
            Some(resource) => resource,
            None => Resource {
                uid: draw(u64::MAX),
                is_fallback: !is_static && number < 2,
                ..Resource::default()
            },
        };
        match draw(4) {
            0 => resource.pod_label = draw(3).checked_sub(1),
            1 => resource.namespace_label = draw(3).checked_sub(1),
            _ => resource.identity = draw(3),
        }
        let defects = [
            Defect::Syntax,
            Defect::MissingLabel,
            Defect::Admin,
            Defect::KeyType,
            Defect::ReservedPath,
            Defect::Selector,
        ];
        resource.defect = defects.get(usize::try_from(draw(16)).unwrap()).copied();
        let is_invalid = matches!(
            resource.defect,
            Some(Defect::Syntax | Defect::Admin | Defect::Selector)
        );
        resource.previous_selection = previous.filter(|_| is_invalid);
        self.cluster.objects.put(&path, resource.to_object());
        resources.insert(number, resource);
    }
}

/// A workload's selector, and the path of a SPIFFE ID.
type Identity = (String, String);
/// The path that each resource last gave to each workload, by selector and resource UID.
type Grants = BTreeMap<(String, u64), String>;

#[derive(Debug, Default)]
struct Expectation {
    /// No other identity may remain.
    grants: Grants,
    /// The identities that a valid resource asks for, including fallbacks behind an invalid resource.
    wanted: BTreeSet<Identity>,
    /// The identities that must exist in the end.
    required: BTreeSet<Identity>,
}

impl Expectation {
    fn new(model: &Model, before: &Grants) -> Self {
        let mut expected = Self::default();
        expected.add(
            STATIC_WORKLOAD,
            model.static_entries.values().collect(),
            true,
            before,
        );
        for (number, (uid, label)) in &model.pods {
            let workload = format!("k8s:pod-uid:{uid}");
            let namespace_label = model.namespace_labels[&(number % 2)];
            let selects = |(pod, namespace): Selection| {
                pod.is_none_or(|wanted| wanted == *label)
                    && namespace.is_none_or(|wanted| wanted == namespace_label)
            };
            let selecting = model.spiffe_ids.values().filter(|one| {
                let is_holder = before.contains_key(&(workload.clone(), one.uid));
                one.selection().map_or(is_holder, selects)
                    || (is_holder && one.previous_selection.is_some_and(selects))
            });
            let has_node = model.node_uids.contains_key(&(number / 2));
            expected.add(&workload, selecting.collect(), has_node, before);
        }
        expected
    }

    fn add(
        &mut self,
        workload: &str,
        mut selecting: Vec<&Resource>,
        has_node: bool,
        before: &Grants,
    ) {
        let is_valid = |one: &Resource| has_node && one.defect.is_none();
        if selecting
            .iter()
            .any(|one| !one.is_fallback && is_valid(one))
        {
            selecting.retain(|one| !one.is_fallback);
        }
        let has_regular = selecting.iter().any(|one| !one.is_fallback);
        for resource in selecting {
            let key = (workload.to_owned(), resource.uid);
            if is_valid(resource) {
                self.grants.insert(key, resource.path());
                let identity = (workload.to_owned(), resource.path());
                if !resource.is_fallback || !has_regular {
                    self.required.insert(identity.clone());
                }
                self.wanted.insert(identity);
            } else if let Some(path) = before.get(&key) {
                self.grants.insert(key, path.clone());
            }
        }
    }

    /// Returns true if a valid resource wants the identity, or if none of its sources has withdrawn it.
    fn keeps(&self, identity: &Identity, before: &Grants) -> bool {
        self.wanted.contains(identity)
            || sources(before, identity).is_subset(&sources(&self.grants, identity))
    }
}

fn sources(grants: &Grants, (workload, path): &Identity) -> BTreeSet<u64> {
    let own = grants
        .iter()
        .filter(|(key, granted)| key.0 == *workload && *granted == path);
    own.map(|(key, _)| key.1).collect()
}

fn identities(cluster: &TestCluster) -> BTreeMap<Identity, RegistrationEntry> {
    let entries = stored_entries(cluster).into_iter();
    entries
        .filter(|entry| entry.spiffe_id.path() != "/constant")
        .map(|entry| {
            let workload = entry.selectors.first().unwrap().to_string();
            ((workload, entry.spiffe_id.path().to_owned()), entry)
        })
        .collect()
}

fn check_settled(cluster: &TestCluster, model: &Model, expected: &Expectation, context: &str) {
    let found = identities(cluster);
    for identity in &expected.required {
        assert!(
            found.contains_key(identity),
            "{identity:?} is missing: {context}"
        );
    }
    for (identity, entry) in &found {
        assert!(
            !sources(&expected.grants, identity).is_empty(),
            "{identity:?} was not withdrawn: {context}"
        );
        assert!(!entry.admin, "{context}");
        let pod = model
            .pods
            .iter()
            .find(|(_, (uid, _))| identity.0 == format!("k8s:pod-uid:{uid}"));
        if let Some(node) = pod.and_then(|(number, _)| model.node_uids.get(&(number / 2))) {
            assert!(
                entry.parent_id.path().ends_with(&format!("/{node}")),
                "{identity:?} has an old parent: {context}"
            );
        }
    }
}

async fn run_seed(seed: u64) {
    let cluster = &TestCluster::new().await;
    cluster.finish_upgrade().await;
    // Without an entry that stays, the deletion brake would delay some withdrawals.
    let constant = static_entry("constant", "/constant", "/nodes");
    cluster
        .objects
        .put(&format!("{STATIC_ENTRIES}/constant"), constant);
    let mut editor = Editor {
        cluster,
        entropy: SeededEntropy::new(seed),
        model: Model::default(),
    };
    for number in 0..3 {
        editor.relabel_namespace(number);
        editor.edit_node(number);
        editor.edit_pod(number);
    }
    let elect = || start_reconciler(cluster, RawEntrySettings::default());
    let (mut leader, mut grants) = (elect(), Grants::new());
    let mut commits = cluster.server.consensus.watch_position();
    for step in 0..sample_or_exhaustive(80, 200) {
        let mut kept = identities(cluster);
        editor.edit();
        let fault = editor.draw(16);
        if fault == 0 {
            cluster.objects.compact();
        } else if fault == 1 {
            leader.abort();
            (0..4).for_each(|_| editor.edit());
            for resource in editor.model.spiffe_ids.values_mut() {
                resource.previous_selection = None;
            }
            leader = elect();
        }
        let mut interrupts_leader = (2..5).contains(&fault)
            && !editor
                .model
                .spiffe_ids
                .values()
                .any(Resource::depends_on_leader);
        let expected = Expectation::new(&editor.model, &grants);
        kept.retain(|identity, _| expected.keeps(identity, &grants));
        let context = format!(
            "seed {seed}, step {step}, fault {fault}, {:?}, after {grants:?}",
            editor.model
        );
        let deadline = tokio::time::Instant::now() + Duration::from_secs(1);
        while let Ok(Ok(())) = tokio::time::timeout_at(deadline, commits.changed()).await {
            let found = identities(cluster);
            for (identity, entry) in &kept {
                // Agents link an SVID to the entry's ID, and order SVIDs by the time of creation.
                assert_eq!(
                    found.get(identity).map(|now| (&now.id, now.created_at)),
                    Some((&entry.id, entry.created_at)),
                    "{identity:?} was interrupted: {context}"
                );
            }
            if std::mem::take(&mut interrupts_leader) {
                leader.abort();
                leader = elect();
            }
        }
        check_settled(cluster, &editor.model, &expected, &context);
        let found = identities(cluster);
        grants = expected.grants;
        grants.retain(|(workload, _), path| found.contains_key(&(workload.clone(), path.clone())));
    }
}

#[test]
fn only_a_withdrawal_takes_an_identity_away() {
    for seed in 0..sample_or_exhaustive(1, 25) {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().start_paused(true).build().unwrap();
        runtime.block_on(run_seed(seed));
    }
}
