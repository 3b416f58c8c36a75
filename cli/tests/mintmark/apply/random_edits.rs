//! Edits the files of several owners at random, and compares the cluster with them after every run.
//!
//! The model knows which process each edit meant. It shares no matching or ownership rules with `apply`.
#![allow(clippy::print_stdout, reason = "a failure shows the history")]

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::entropy::{SeededEntropy, draw_u64};
use mintmark_runtime::testing::sample_or_exhaustive;
use serde_json::{Value, json};

use super::Cluster;

const OWNERS: usize = 3;
const SERVICES: usize = 4;

struct Process {
    uid: usize,
    reads_secret: bool,
    /// The ID of its entry, as last seen in the cluster.
    id: Option<String>,
}

/// Entries that share a SPIFFE ID and parent, and a grant. They move between owners together.
#[derive(Default)]
struct Service {
    owner: usize,
    processes: Vec<Process>,
    has_grant: bool,
}

/// A line that changes what an owner's files say about one service.
type Extra<'a> = Option<(usize, &'a str)>;

struct Model {
    cluster: Cluster,
    entropy: SeededEntropy,
    services: [Service; SERVICES],
    last_uid: usize,
    writes_ids: bool,
    /// Each piece of access in the cluster, with the ID or name under which `apply` would report it.
    actual: BTreeMap<String, String>,
    covered: BTreeSet<&'static str>,
}

fn spiffe_id(service: usize) -> String {
    format!("spiffe://example.org/s{service}")
}

fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap()
}

impl Model {
    fn pick(&self, count: usize) -> usize {
        usize::try_from(draw_u64(&self.entropy) % count as u64).unwrap()
    }

    fn edit(&mut self, number: usize) {
        let count = self.services[number].processes.len();
        let (choice, position, reads_secret) =
            (self.pick(8), self.pick(count.max(1)), self.pick(2) == 0);
        self.last_uid += 1;
        let (service, uid) = (&mut self.services[number], self.last_uid);
        match (choice, count) {
            (0 | 1, _) => service.has_grant ^= true,
            (2 | 3, ..3) | (_, 0) => service.processes.insert(
                position,
                Process {
                    uid,
                    reads_secret,
                    id: None,
                },
            ),
            (2..=4, _) => drop(service.processes.remove(position)),
            (5, _) => service.processes[position].reads_secret ^= true,
            _ => service.processes[position].uid = uid,
        }
    }

    fn intended(&self) -> BTreeSet<String> {
        let mut access = BTreeSet::from(["grant oidc:group:admins".to_owned()]);
        for (number, service) in self.services.iter().enumerate() {
            access.extend(
                service
                    .has_grant
                    .then(|| format!("grant oidc:group:s{number}")),
            );
            for Process {
                uid, reads_secret, ..
            } in &service.processes
            {
                access.insert(format!("{} unix:uid:{uid}", spiffe_id(number)));
                access.extend(reads_secret.then(|| format!("secret unix:uid:{uid}")));
            }
        }
        access
    }

    fn files(&self, owner: usize, extra: Extra<'_>) -> String {
        let (mut text, mut allow) = (String::new(), Vec::new());
        for (number, service) in self.services.iter().enumerate() {
            let line = extra.filter(|one| one.0 == number).map(|one| one.1);
            let Some(line) = line.or((service.owner == owner).then_some("")) else {
                continue;
            };
            let (mut entries, is_shared) = (Vec::new(), service.processes.len() > 1);
            for one in &service.processes {
                let id = one.id.clone().unwrap_or(format!("p{}", one.uid));
                let has_id = self.writes_ids || (one.id.is_none() && one.reads_secret && is_shared);
                entries.push(json!({
                    "id": has_id.then_some(&id),
                    "spiffe_id": spiffe_id(number),
                    "parent_id": "spiffe://example.org/node",
                    "selectors": [format!("unix:uid:{}", one.uid)],
                }));
                allow.extend(
                    one.reads_secret
                        .then(|| if is_shared { id } else { spiffe_id(number) }),
                );
            }
            let grant = json!({"who": [format!("oidc:group:s{number}")], "role": "auditor"});
            let grants = json!(service.has_grant.then_some([grant]));
            text += &format!(
                "{line}\nentries: {}\ngrants: {grants}\n---\n",
                json!(entries)
            );
        }
        format!(
            "{text}owner: o{owner}\nsecrets: [{{name: db, allow: {}}}]\n",
            json!(allow)
        )
    }

    fn observe(&mut self) {
        let dump = self.cluster.json(0, "dump entries grants secrets");
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let allow = items(&dump["secrets"][0]["allow"]);
        self.actual.clear();
        for entry in items(&dump["entries"]) {
            let (id, selector) = (text(&entry["id"]), text(&entry["selectors"][0]));
            self.actual.insert(
                format!("{} {selector}", text(&entry["spiffe_id"])),
                id.clone(),
            );
            if allow.contains(&entry["id"]) || allow.contains(&entry["spiffe_id"]) {
                self.actual.insert(format!("secret {selector}"), id.clone());
            }
            let mut processes = self.services.iter_mut().flat_map(|one| &mut one.processes);
            if let Some(one) = processes.find(|one| selector == format!("unix:uid:{}", one.uid)) {
                one.id = Some(id);
            }
        }
        for grant in items(&dump["grants"]) {
            let who = text(&grant["who"][0]);
            assert_eq!(
                self.actual.insert(format!("grant {who}"), who),
                None,
                "a grant exists twice"
            );
        }
    }

    /// Applies files, and checks that nobody gains access that is not intended, or loses access that is.
    fn apply(&mut self, files: &str, flags: &str) -> (bool, String) {
        self.cluster.write("files.yaml", files);
        let output = self.cluster.output(&format!("apply -f files.yaml{flags}"));
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        println!("{files}apply{flags}\n{said}");
        assert!(matches!(output.status.code(), Some(0 | 1)));
        let (before, intended) = (self.actual.clone(), self.intended());
        self.observe();
        for access in self.actual.keys() {
            assert!(
                intended.contains(access) || before.contains_key(access),
                "gained: {access}"
            );
        }
        for access in before.keys().filter(|one| intended.contains(*one)) {
            assert!(self.actual.contains_key(access), "lost: {access}");
        }
        (output.status.success(), said)
    }

    fn commit(&mut self, number: usize) {
        for _ in 0..2 + self.pick(3) {
            self.edit(number);
        }
        let owner = self.services[number].owner;
        let intended = self.intended();
        let removes = self.actual.keys().any(|one| !intended.contains(one));
        if removes && let (true, said) = self.apply(&self.files(owner, None), "") {
            for (access, name) in self.actual.iter().filter(|one| !intended.contains(one.0)) {
                assert!(said.contains(name), "not reported: {access}");
                self.covered.insert("unpruned");
            }
        }
        let rejected = super::entry("mintmark/operator/x", "");
        let rejected = if self.pick(3) == 0 { &*rejected } else { "" };
        let files = |model: &Self| format!("{}entries:\n{rejected}", model.files(owner, None));
        let mut outcome = self.apply(&files(self), " --prune");
        if outcome.1.contains("MM-3837") {
            self.covered.insert("ambiguous");
            self.writes_ids = true;
            self.apply(&files(self), "");
            outcome = self.apply(&files(self), " --prune");
            self.writes_ids = false;
        }
        assert_eq!(outcome.0, rejected.is_empty());
        self.covered.extend((!outcome.0).then_some("rejected"));
    }

    fn move_service(&mut self, number: usize, gives_first: bool) {
        let old = self.services[number].owner;
        let new = (old + 1 + self.pick(OWNERS - 1)) % OWNERS;
        let is_empty =
            self.services[number].processes.is_empty() && !self.services[number].has_grant;
        let (is_accepted, _) = self.apply(&self.files(new, Some((number, ""))), " --prune");
        assert_eq!(is_accepted, is_empty, "a move must be explicit");
        let gives = self.files(old, Some((number, &format!("moved_to: o{new}"))));
        let takes = self.files(new, Some((number, &format!("moved_from: o{old}"))));
        let runs = if gives_first {
            [(gives, true), (self.files(new, None), true), (takes, true)]
        } else {
            [
                (takes, true),
                (self.files(old, None), is_empty),
                (gives, true),
            ]
        };
        for (files, succeeds) in runs {
            assert_eq!(self.apply(&files, " --prune").0, succeeds);
        }
        self.services[number].owner = new;
        assert!(self.apply(&self.files(old, None), " --prune").0);
    }
}

#[test]
fn the_cluster_follows_random_edits_of_several_owners() {
    let (seeds, steps) = sample_or_exhaustive((1..2, 20), (1..9, 60));
    for seed in seeds {
        println!("seed {seed}");
        let mut model = Model {
            cluster: Cluster::with_secret(),
            entropy: SeededEntropy::new(seed),
            services: std::array::from_fn(|number| Service {
                owner: number % OWNERS,
                ..Service::default()
            }),
            last_uid: 1000,
            writes_ids: false,
            actual: BTreeMap::new(),
            covered: BTreeSet::new(),
        };
        for step in 0..steps {
            let number = model.pick(SERVICES);
            match step % 6 {
                5 => model.move_service(number, step % 12 == 5),
                _ => model.commit(number),
            }
            assert_eq!(
                BTreeSet::from_iter(model.actual.keys().cloned()),
                model.intended()
            );
        }
        assert_eq!(model.covered.len(), 3, "{:?}", model.covered);
    }
}
