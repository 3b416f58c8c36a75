//! Audit events are canonical and bounded, include the required fields, and omit confidential ones.

use mintmark_identity::spiffe_id::SPIFFE_ID_BYTES_MAX;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, CreateEntries, CreateJoinToken, DeleteEntries, Intent, RaiseFormat, RecordDenial,
    Refusal, UpdateEntries, update_entries,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, JoinToken};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_NEWEST, LEAF_LENGTH_MAX};
use mintmark_tlog::{Frontier, leaf_hash};
use prost::Message as _;

const AGENT: &str = "/spire/agent/test/a";

/// A path that makes a SPIFFE ID of exactly `length` bytes.
fn long_path(prefix: &str, length: usize) -> String {
    let used = spiffe_id_text(prefix).len() + 1;
    format!("{prefix}/{}", "x".repeat(length - used))
}

fn commitment(text: &str) -> String {
    format!("sha256:{}", hex::encode(sha256_of_text(text)))
}

#[test]
fn every_leaf_is_canonical_numbered_and_in_the_tree() {
    let mut cluster = TestCluster::with_authorities();
    cluster.create(entry("web", AGENT, "/web", &["unix:uid:1000"]));
    let intent = cluster.entry_intent(AGENT, "web");
    cluster.issue(intent);
    cluster.create(entry("web", AGENT, "/web", &["unix:uid:1000"]));
    assert!(cluster.leaves.len() > 10);
    for (index, bytes) in cluster.leaves.iter().enumerate() {
        let leaf = Leaf::decode(&**bytes).unwrap();
        assert_eq!(leaf.encode_to_vec(), *bytes, "canonical");
        assert_eq!((leaf.version, leaf.index), (1, index as u64));
        assert!(leaf.log_index > 0 && leaf.log_index <= cluster.index);
        assert_eq!(leaf.time_ms, START_MS);
        assert!(!leaf.actor.is_empty() && !leaf.action.is_empty());
        assert!(leaf.decision == "accepted" || leaf.decision == "denied");
        assert_eq!(
            leaf.decision == "accepted",
            leaf.reason.is_empty() || leaf.authority.is_some() || leaf.action == "authority.prove"
        );
    }
    let mut tree = Frontier::new();
    for leaf in &cluster.leaves {
        tree.push(leaf_hash(leaf));
    }
    assert_eq!(tree.size(), cluster.state.audit_size());
    assert_eq!(tree.root(), cluster.state.audit_root());
}

#[test]
fn identities_stay_clear_while_they_fit_and_are_committed_when_not() {
    let mut cluster = TestCluster::with_authorities();
    let short = long_path("/short", 300);
    cluster.create(entry("short", AGENT, &short, &["a:1"]));
    let change = cluster.decoded_leaves().pop().unwrap().entry.unwrap();
    assert_eq!(change.spiffe_id, spiffe_id_text(&short));

    let long = long_path("/long", SPIFFE_ID_BYTES_MAX);
    let parent = long_path("/parent", SPIFFE_ID_BYTES_MAX);
    cluster.create(entry("long", &parent, &long, &["a:1"]));
    let change = cluster.decoded_leaves().pop().unwrap().entry.unwrap();
    assert_eq!(change.spiffe_id, commitment(&spiffe_id_text(&long)));
    assert_eq!(change.parent_id, commitment(&spiffe_id_text(&parent)));
    assert_eq!(change.entry_id, "long");
}

#[test]
fn leaves_say_which_selectors_an_entry_had() {
    let mut cluster = TestCluster::with_authorities();
    let web = |with: &[&str]| entry("web", AGENT, "/web", with);
    let shown = |cluster: &TestCluster| {
        let change = cluster.decoded_leaves().pop().unwrap().entry.unwrap();
        (change.selectors.join(" "), change.selector_count)
    };
    cluster.create(web(&["unix:uid:0"]));
    assert_eq!(shown(&cluster), (String::new(), 0), "as format 4 has it");
    let raise = RaiseFormat {
        format: FORMAT_NEWEST,
    };
    cluster.accept(server_actor(1), Body::RaiseFormat(raise));

    let narrower = UpdateEntries {
        updates: vec![update_entries::Update {
            entry: Some(web(&["unix:uid:0", "unix:gid:5"])),
            expected_revision: 1,
        }],
    };
    cluster.accept(local_actor(), Body::UpdateEntries(narrower));
    let both = || ("unix:gid:5 unix:uid:0".to_owned(), 2);
    assert_eq!(shown(&cluster), both());
    let ids = vec!["web".to_owned()];
    cluster.accept(local_actor(), Body::DeleteEntries(DeleteEntries { ids }));
    assert_eq!(shown(&cluster), both(), "who loses it");
    cluster.create(web(&[]));
    assert_eq!(
        shown(&cluster),
        (String::new(), 0),
        "a refused entry had none"
    );
}

#[test]
fn selectors_that_do_not_fit_are_counted_and_those_with_a_token_are_committed() {
    let mut cluster = TestCluster::with_governance();
    let created = |cluster: &TestCluster| {
        let mut leaves = cluster.decoded_leaves().into_iter();
        let last = leaves.rfind(|leaf| leaf.action == "entry.create");
        last.unwrap().entry.unwrap()
    };
    let long: Vec<String> = (0..200).map(|n| format!("unix:path:/opt/{n:03}")).collect();
    let long: Vec<&str> = long.iter().map(String::as_str).collect();
    cluster.create(entry("many", AGENT, "/many", &long));
    let change = created(&cluster);
    assert_eq!(change.selector_count, 200);
    let listed = change.selectors.len();
    assert!((20..200).contains(&listed), "{listed}");
    assert_eq!(change.selectors, long[..listed]);

    let huge = format!("unix:path:/{}", "x".repeat(2_000));
    cluster.create(entry("huge", AGENT, "/huge", &["unix:uid:1", &huge]));
    let change = created(&cluster);
    assert_eq!(change.selectors, [&*commitment(&huge), "unix:uid:1"]);
    assert_eq!(
        change.spiffe_id,
        spiffe_id_text("/huge"),
        "what fits stays clear"
    );

    let unused = format!("spiffe_id:{}", spiffe_id_text(&token_agent("secret")));
    cluster.create(entry("alias", "/spire/server", "/node/a", &[&unused]));
    let logged = cluster.leaves.concat();
    let text = String::from_utf8_lossy(&logged);
    assert!(!text.contains("secret"), "{text}");
    let token = JoinToken {
        token_sha256: sha256_of_text("used"),
        expires_at_ms: cluster.now + HOUR,
        ..JoinToken::default()
    };
    let create = CreateJoinToken {
        token: Some(token),
        alias_entry: None,
    };
    cluster.accept(local_actor(), Body::CreateJoinToken(create));
    let attest = AttestNode {
        join_token_sha256: sha256_of_text("used"),
        can_reattest: false,
        ..cluster.attest(&token_agent("used"), &[], "key")
    };
    cluster.accept(unidentified_actor(), Body::AttestNode(attest));
    let joined = format!("spiffe_id:{}", spiffe_id_text(&token_agent("used")));
    cluster.create(entry("known", "/spire/server", "/node/b", &[&joined]));
    let change = created(&cluster);
    assert_eq!(change.selectors, [joined]);
}

#[test]
fn the_longest_issuance_fits() {
    let mut cluster = TestCluster::with_authorities();
    let agent = long_path("/spire/agent/test", SPIFFE_ID_BYTES_MAX);
    cluster.join(&agent, &[]);
    let path = long_path("/w", SPIFFE_ID_BYTES_MAX);
    let entry_id = "e".repeat(255);
    cluster.create(entry(&entry_id, &agent, &path, &["a:1"]));
    let intent = cluster.entry_intent(&agent, &entry_id);
    assert_eq!(cluster.issue(intent).refusal(), Refusal::Unspecified);
    let leaf = cluster.decoded_leaves().pop().unwrap();
    assert_eq!(leaf.subject, commitment(&spiffe_id_text(&path)));
    let issuance = leaf.issuance.unwrap();
    assert_eq!(issuance.agent, commitment(&spiffe_id_text(&agent)));
    assert_eq!(issuance.entry_id, entry_id, "what fits stays clear");
}

#[test]
fn whatever_a_denied_command_holds_its_leaf_fits() {
    let mut cluster = TestCluster::with_authorities();
    let huge = "\u{1f980}".repeat(20_000);
    let bytes = vec![0xaa; 100_000];
    let mut intent = cluster.mint_intent("/x");
    intent = Intent {
        spiffe_id: huge.clone(),
        requesting_agent: huge.clone(),
        spki_sha256: bytes.clone(),
        serial: bytes.clone(),
        svid_hash: bytes.clone(),
        authority_id: huge.clone(),
        audience_sha256: bytes,
        profile_version: u32::MAX,
        not_before_ms: i64::MIN,
        not_after_ms: i64::MIN,
        ..intent
    };
    let mut bad = entry("e", AGENT, "/w", &["a:1"]);
    bad.id.clone_from(&huge);
    bad.spiffe_id.clone_from(&huge);
    bad.parent_id.clone_from(&huge);
    let denial = RecordDenial {
        action: huge.clone(),
        subject: huge.clone(),
        reason: huge.clone(),
        ..RecordDenial::default()
    };
    let mut actor = agent_actor(AGENT);
    actor.spiffe_id.clone_from(&huge);
    for (actor, body) in [
        (server_actor(1), issue_batch(vec![intent])),
        (
            local_actor(),
            Body::CreateEntries(CreateEntries { entries: vec![bad] }),
        ),
        (
            local_actor(),
            Body::DeleteEntries(DeleteEntries {
                ids: vec![huge.clone()],
            }),
        ),
        (actor.clone(), Body::RecordDenial(denial)),
        (local_actor(), activate(&huge, Ground::Operator)),
        (actor, activate(&huge, Ground::Operator)),
    ] {
        let applied = cluster.apply(actor, body);
        assert_eq!(applied.leaves.len(), 1);
        assert!(
            applied.leaves[0].len() <= LEAF_LENGTH_MAX,
            "{}",
            applied.leaves[0].len()
        );
        assert_eq!(last_leaf(&applied).decision, "denied");
    }
}

#[test]
fn a_forced_activation_counts_all_and_names_as_many_as_fit() {
    let mut cluster = TestCluster::with_authorities();
    let agents: Vec<String> = (0..40)
        .map(|n| format!("/spire/agent/test/node-{n:03}"))
        .collect();
    for agent in &agents {
        cluster.join(agent, &[]);
    }
    let prepare = cluster.prepare("x1", AuthorityKind::X509, 2);
    cluster.accept(server_actor(1), prepare);
    cluster.accept(server_actor(1), publish_authority("x1"));
    let applied = cluster.accept(local_actor(), activate("x1", Ground::Operator));
    let leaf = leaves(&applied).remove(0);
    assert_eq!(
        leaf.reason, "operator, 42 missing",
        "41 agents and the server"
    );
    assert!(
        leaf.missing.len() >= 10 && leaf.missing.len() < 42,
        "{}",
        leaf.missing.len()
    );
    assert_eq!(leaf.missing[0], "server/1");
    assert_eq!(applied.result.missing.len(), 42);
    assert!(applied.leaves[0].len() <= LEAF_LENGTH_MAX);
}

#[test]
fn missing_agents_with_the_longest_names_are_committed() {
    let mut cluster = TestCluster::with_authorities();
    for n in 0..6 {
        let agent = long_path(&format!("/spire/agent/test/n{n}"), SPIFFE_ID_BYTES_MAX);
        cluster.join(&agent, &[]);
    }
    let prepare = cluster.prepare("x1", AuthorityKind::X509, 2);
    cluster.accept(server_actor(1), prepare);
    cluster.accept(server_actor(1), publish_authority("x1"));
    let applied = cluster.accept(local_actor(), activate("x1", Ground::Operator));
    let leaf = leaves(&applied).remove(0);
    assert_eq!(leaf.missing.len(), 4);
    assert!(leaf.missing[2].starts_with("sha256:"), "{:?}", leaf.missing);
    assert_eq!(leaf.authority.unwrap().authority_id, "x1");
}

#[test]
fn a_leaf_names_the_request_it_came_from() {
    use sha2::{Digest as _, Sha256};
    let mut cluster = TestCluster::with_authorities();
    let body = Body::CreateEntries(CreateEntries {
        entries: vec![entry("web", AGENT, "/web", &["unix:uid:1000"])],
    });
    let mut encoded = Vec::new();
    body.encode(&mut encoded);
    let applied = cluster.accept(local_actor(), body);
    assert_eq!(
        last_leaf(&applied).request_sha256,
        Sha256::digest(&encoded).to_vec()
    );
    // The entry as stored is committed too, byte for byte.
    let stored = applied.result.items[0].entry.clone().unwrap();
    let hash = Sha256::digest(stored.encode_to_vec()).to_vec();
    assert_eq!(last_leaf(&applied).entry.unwrap().entry_sha256, hash);
}

#[test]
fn a_denial_names_its_requester_and_entry_only_from_format_7() {
    let denial = Body::RecordDenial(RecordDenial {
        action: "secret.release".into(),
        subject: "secret/db".into(),
        reason: "not_authorized".into(),
        requester: spiffe_id_text(AGENT),
        entry_id: "web".into(),
        spiffe_id: spiffe_id_text("/web"),
    });
    let raise = |format| Body::RaiseFormat(RaiseFormat { format });
    let mut cluster = TestCluster::new();
    cluster.accept(local_actor(), raise(5));
    assert!(!cluster.state.records_detailed_denials());
    cluster.refuse(server_actor(1), denial.clone(), Refusal::Format);

    cluster.accept(local_actor(), raise(FORMAT_NEWEST));
    let [leaf] = leaves(&cluster.accept(server_actor(1), denial.clone()))
        .try_into()
        .unwrap();
    assert_eq!(
        (leaf.actor, &*leaf.decision),
        (spiffe_id_text(AGENT), "denied")
    );
    assert_eq!(leaf.entry.unwrap().spiffe_id, spiffe_id_text("/web"));
    // An agent cannot attribute a denial to another party.
    cluster.refuse(agent_actor(AGENT), denial, Refusal::NotAuthorized);
}
