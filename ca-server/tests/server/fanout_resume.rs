//! An agent that resumes its stream converges on its authorized entries, regardless of intervening
//! changes.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    reason = "tests"
)]

use std::collections::BTreeMap;

use mintmark_fanout::shared_update::SharedUpdateCache;
use mintmark_fanout::update::{AgentSyncState, AgentUpdate, ResumePoint};
use mintmark_identity::bundle::Bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::agent::v1::Update;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    CreateEntries, DeleteEntries, PutFederation, RemoveFederation, UpdateEntries, update_entries,
};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_runtime::testing::sample_or_exhaustive;
use mintmark_state::testing::*;
use mintmark_state::{State, StatePosition};
use proptest::prelude::*;

const A: &str = "/spire/agent/test/a";
const B: &str = "/spire/agent/test/b";

/// The revision of each entry that an agent holds.
type Held = BTreeMap<String, u64>;

fn take(held: &mut Held, update: &Update) {
    if update.complete {
        held.clear();
    }
    for id in &update.removed_entry_ids {
        held.remove(id);
    }
    let new = update.entries.iter();
    held.extend(new.map(|entry| (entry.id.clone(), entry.revision)));
}

fn authorized(cluster: &TestCluster, agent: &str) -> Held {
    let entries = cluster
        .state
        .authorized_entries(&test_spiffe_id(agent), cluster.timestamp());
    let entries = entries.into_iter();
    entries
        .map(|entry| (entry.id.to_string(), entry.revision))
        .collect()
}

/// The first update of a stream that `agent` opens now.
fn begin(agent: &str, seen: Option<StatePosition>, cluster: &TestCluster) -> Update {
    let seen = seen.map(|position| resume_point(&cluster.state, position));
    begin_at(agent, seen, cluster)
}

/// The resume point of an agent that followed `state` up to `position`.
pub fn resume_point(state: &State, position: StatePosition) -> ResumePoint {
    ResumePoint {
        position,
        history_fingerprint: state.history_fingerprint(position).unwrap_or(0),
    }
}

fn begin_at(agent: &str, seen: Option<ResumePoint>, cluster: &TestCluster) -> Update {
    let (_, news) = AgentSyncState::default()
        .resume(
            &cluster.state,
            SharedUpdateCache::default().get(&cluster.state),
            &test_spiffe_id(agent),
            seen,
            cluster.timestamp(),
        )
        .unwrap();
    news.into_wire()
}

/// The entries that `agent` would receive on an initial connection.
fn connected(cluster: &TestCluster, agent: &str) -> Held {
    let mut held = Held::new();
    let update = begin(agent, None, cluster);
    take(&mut held, &update);
    held
}

fn create(entry: Entry) -> Body {
    Body::CreateEntries(CreateEntries {
        entries: vec![entry],
    })
}

fn delete(ids: &[&str]) -> Body {
    let ids = ids.iter().map(|id| (*id).to_owned()).collect();
    Body::DeleteEntries(DeleteEntries { ids })
}

#[test]
fn an_agent_resumes_incrementally_only_on_the_history_that_it_followed() {
    let add = |cluster: &mut TestCluster, id: &str| {
        let new = entry(id, A, &format!("/{id}"), &["unix:uid:1"]);
        cluster.accept(local_actor(), create(new));
    };
    let mut cluster = TestCluster::with_authorities();
    add(&mut cluster, "victim");
    let copy = cluster.state.clone();
    add(&mut cluster, "lost");
    let mut held = connected(&cluster, A);
    let seen = ResumePoint {
        position: cluster.state.position(),
        history_fingerprint: begin(A, None, &cluster).history_fingerprint,
    };
    add(&mut cluster, "later");
    assert!(!begin_at(A, Some(seen), &cluster).complete);
    let unproven = ResumePoint {
        history_fingerprint: 0,
        ..seen
    };
    assert!(begin_at(A, Some(unproven), &cluster).complete);

    // The same log indexes are used again, for other commands.
    let mut reverted = TestCluster::with_authorities();
    add(&mut reverted, "victim");
    reverted.state = copy;
    reverted.accept(local_actor(), delete(&["victim"]));
    assert_eq!(reverted.state.position(), seen.position);
    add(&mut reverted, "new");
    take(&mut held, &begin_at(A, Some(seen), &reverted));
    assert_eq!(Vec::from_iter(held.keys()), ["new"]);
}

#[test]
fn a_resuming_agent_hears_of_removed_entries_whose_parents_were_removed_too() {
    for order in [["alias", "child"], ["child", "alias"]] {
        let mut cluster = TestCluster::with_authorities();
        cluster.accept(
            local_actor(),
            create(entry("alias", A, "/node/a", &["node:a"])),
        );
        cluster.accept(
            local_actor(),
            create(entry("child", "/node/a", "/db", &["unix:uid:1"])),
        );
        let seen = cluster.state.position();
        let mut held = connected(&cluster, A);
        assert_eq!(held.len(), 2);
        cluster.accept(local_actor(), delete(&order));
        let update = begin(A, Some(seen), &cluster);
        take(&mut held, &update);
        assert_eq!(held, Held::new(), "{order:?}: {update:?}");
    }
}

#[test]
fn a_resuming_agent_hears_nothing_of_entries_that_never_were_its_own() {
    let mut cluster = TestCluster::with_authorities();
    cluster.join(B, &["node:b"]);
    cluster.accept(
        local_actor(),
        create(entry("mine", A, "/mine", &["unix:uid:1"])),
    );
    cluster.accept(
        local_actor(),
        create(entry("alias", B, "/node/b", &["node:b"])),
    );
    cluster.accept(
        local_actor(),
        create(entry("child", "/node/b", "/db", &["unix:uid:1"])),
    );
    let seen = cluster.state.position();
    cluster.accept(local_actor(), delete(&["child"]));
    cluster.accept(local_actor(), delete(&["alias"]));
    let update = begin(A, Some(seen), &cluster);
    assert!(
        !update.complete,
        "another agent's changes cost this one nothing"
    );
    assert!(update.entries.is_empty() && update.removed_entry_ids.is_empty());
}

#[test]
fn a_resuming_agent_hears_of_an_entry_that_moved_away_before_its_parent_did() {
    let mut cluster = TestCluster::with_authorities();
    cluster.join(B, &["node:b"]);
    cluster.accept(
        local_actor(),
        create(entry("above", B, "/above", &["unix:uid:1"])),
    );
    cluster.accept(
        local_actor(),
        create(entry("below", "/above", "/db", &["unix:uid:1"])),
    );
    let seen = cluster.state.position();
    let mut held = connected(&cluster, B);
    assert_eq!(held.len(), 2);
    for (id, path) in [("below", "/db"), ("above", "/above")] {
        let moved = Body::UpdateEntries(UpdateEntries {
            updates: vec![update_entries::Update {
                expected_revision: held[id],
                entry: Some(entry(id, A, path, &["unix:uid:1"])),
            }],
        });
        cluster.accept(local_actor(), moved);
    }
    let update = begin(B, Some(seen), &cluster);
    take(&mut held, &update);
    assert_eq!(held, Held::new(), "{update:?}");
}

/// Gives the cluster a bundle of `partner.test`.
fn put_bundle(sequence: u64) -> Body {
    let domain = TrustDomain::parse("partner.test").unwrap();
    let bundle = Bundle {
        sequence: Some(sequence),
        ..Bundle::empty(domain)
    };
    Body::PutFederation(PutFederation {
        trust_domain: "partner.test".to_owned(),
        bundle: bundle.to_document(),
        ..PutFederation::default()
    })
}

fn bundles(update: &Update) -> Vec<(&str, u64)> {
    let bundles = update.bundles.iter();
    let bundles = bundles.map(|one| (one.trust_domain.as_str(), one.sequence));
    bundles.filter(|(name, _)| *name != TRUST_DOMAIN).collect()
}

#[test]
fn fed_14_an_agent_has_the_bundles_that_its_entries_name() {
    let mut cluster = TestCluster::with_governance();
    cluster.join(B, &["node:b"]);
    cluster.accept(local_actor(), put_bundle(1));
    let web = Entry {
        federates_with: vec!["partner.test".to_owned()],
        ..entry("web", A, "/web", &["unix:uid:1"])
    };
    let before = cluster.state.position();
    assert_eq!(bundles(&begin(A, None, &cluster)), []);
    cluster.accept(local_actor(), create(web));
    let update = begin(A, Some(before), &cluster);
    assert_eq!(bundles(&update), [("partner.test", 1)]);

    let agent = test_spiffe_id(A);
    let now = cluster.timestamp();
    let shared = SharedUpdateCache::default().get(&cluster.state);
    let (mut stream, _) = AgentSyncState::default()
        .resume(&cluster.state, shared.clone(), &agent, None, now)
        .unwrap();
    let mut next = |cluster: &TestCluster| {
        let update = stream.next_update(&cluster.state, shared.clone(), &agent, now);
        update.map(AgentUpdate::into_wire)
    };
    assert_eq!(next(&cluster), None);
    let before = cluster.state.position();
    cluster.accept(local_actor(), put_bundle(2));
    for update in [next(&cluster).unwrap(), begin(A, Some(before), &cluster)] {
        assert_eq!(bundles(&update), [("partner.test", 2)]);
        assert!(!update.complete && update.entries.is_empty());
    }
    assert_eq!(bundles(&begin(B, Some(before), &cluster)), []);

    let before = cluster.state.position();
    let removed = Body::RemoveFederation(RemoveFederation {
        trust_domain: "partner.test".to_owned(),
        ..RemoveFederation::default()
    });
    cluster.accept(local_actor(), removed);
    for update in [next(&cluster).unwrap(), begin(A, Some(before), &cluster)] {
        assert_eq!(update.removed_bundles, ["partner.test"]);
        assert_eq!(bundles(&update), []);
    }
    assert!(begin(B, Some(before), &cluster).removed_bundles.is_empty());
}

/// One change of a small world: entries 0 to 2, each of which may be the parent of the others.
#[derive(Debug, Clone)]
struct Step {
    entry: usize,
    parent: usize,
    alias_of: usize,
    remove: bool,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = (0..3_usize, 0..6_usize, 0..2_usize, any::<bool>());
    let step = step.prop_map(|(entry, parent, alias_of, remove)| Step {
        entry,
        parent,
        alias_of,
        remove,
    });
    prop::collection::vec(step, 0..10)
}

fn run(cluster: &mut TestCluster, step: &Step) {
    let id = format!("e{}", step.entry);
    let parent = match step.parent {
        0 => A.to_owned(),
        1 => B.to_owned(),
        2 => "/spire/server".to_owned(),
        n => format!("/n{}", n - 3),
    };
    let selector = ["node:a", "node:b"][step.alias_of];
    let wanted = entry(&id, &parent, &format!("/n{}", step.entry), &[selector]);
    let known = cluster
        .state
        .entry(&mintmark_identity::entry::EntryId::parse(&id).unwrap());
    let body = match (known, step.remove) {
        (Some(_), true) => delete(&[&id]),
        (Some(known), false) => Body::UpdateEntries(UpdateEntries {
            updates: vec![update_entries::Update {
                expected_revision: known.revision,
                entry: Some(wanted),
            }],
        }),
        (None, _) => create(wanted),
    };
    // Some are refused, such as an entry that is its own parent; that is a step as well.
    cluster.apply(local_actor(), body);
}

proptest! {
    #![proptest_config(ProptestConfig { cases: sample_or_exhaustive(150, 1_000), ..ProptestConfig::default() })]

    #[test]
    fn a_resumed_stream_converges_to_the_state_of_a_full_sync(before in steps(), after in steps()) {
        let mut cluster = TestCluster::with_authorities();
        cluster.join(B, &["node:b"]);
        for step in &before {
            run(&mut cluster, step);
        }
        let seen = cluster.state.position();
        let held = [A, B].map(|agent| connected(&cluster, agent));
        for step in &after {
            run(&mut cluster, step);
        }
        for (agent, mut held) in [A, B].into_iter().zip(held) {
            let update = begin(agent, Some(seen), &cluster);
            take(&mut held, &update);
            prop_assert_eq!(&held, &authorized(&cluster, agent), "{} by {:?}", agent, update);
        }
    }
}

#[test]
fn only_older_agents_are_told_to_withhold_ids_with_claims_from_brokers() {
    use mintmark_proto::mintmark::agent::v1::agent_message::{Begin, RevokedKeys};

    let with_subject = |id: &str, parent| Entry {
        subject: "O=Example".into(),
        ..entry(id, parent, &format!("/{id}"), &["unix:uid:1"])
    };
    let listed = |update: AgentUpdate| {
        update
            .into_wire()
            .privileged_ids
            .unwrap_or_default()
            .spiffe_ids
    };
    let (a, b) = (spiffe_id_text("/a"), spiffe_id_text("/b"));
    for (revoked_keys, expected) in [
        (None, [vec![a.clone()], vec![a, b]]),
        (Some(RevokedKeys::default()), [vec![], vec![]]),
    ] {
        let mut cluster = TestCluster::with_governance();
        cluster.join(A, &["node:a"]);
        cluster.create(with_subject("a", A));
        cluster.create(with_subject("elsewhere", "/other-nodes"));
        let (agent, now) = (test_spiffe_id(A), cluster.timestamp());
        let shared = SharedUpdateCache::default().get(&cluster.state);
        let stream = AgentSyncState::new(&Begin {
            revoked_keys,
            ..Begin::default()
        });
        let (mut stream, first) = stream
            .resume(&cluster.state, shared.clone(), &agent, None, now)
            .unwrap();
        cluster.create(with_subject("b", A));
        let next = stream.next_update(&cluster.state, shared, &agent, now);
        assert_eq!([first, next.unwrap()].map(listed), expected);
    }
}
