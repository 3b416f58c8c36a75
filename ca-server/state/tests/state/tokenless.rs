//! Cloud VMs and TPMs: replayable and fresh evidence, enrolments, pruning and approvals.

use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::node::v1::TpmEnrolment;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AttestNode, BanAgent, CreateEntries, CreateTpmEnrolments, DeleteTpmEnrolment, EvictAgent,
    PruneAgents, PruneExpired, RaiseFormat, ReadmitInstance, Refusal, prune_agents,
};
use mintmark_proto::mintmark::state::v1::{Entry, Role};
use mintmark_state::changes::{LEADS_TO, PRIVILEGES, values_after};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_RELEASE_0_3, FORMAT_TOKENLESS_JOINS, Holder, State, min_format};

use crate::approvals::{ALICE, BOB, CAROL, Place, needs};

const CLOUDS: [&str; 3] = ["aws_iid", "gcp_iit", "azure_imds"];
const VM: &str = "/spire/agent/aws_iid/vm";
const INSTANCE: &str = "aws_iid:1/i-1";

fn fresh(cluster: &TestCluster, path: &str, key: &str) -> AttestNode {
    let body = cluster.attest(path, &["aws_iid:tag:role:db"], key);
    AttestNode {
        instance: format!("{}:1/i-1#{key}", body.attestation_type),
        ..body
    }
}

fn replayable(cluster: &TestCluster, path: &str, key: &str) -> AttestNode {
    AttestNode {
        can_reattest: false,
        ..fresh(cluster, path, key)
    }
}

fn tpm_path(byte: u8) -> String {
    format!("/spire/agent/tpm/{}", hex::encode([byte; 32]))
}

fn by_tpm(cluster: &TestCluster, byte: u8, key: &str) -> AttestNode {
    AttestNode {
        ek_sha256: vec![byte; 32],
        ..cluster.attest(&tpm_path(byte), &["tpm:pub_hash:x"], key)
    }
}

/// Returns the actions of the audit events.
fn accept(cluster: &mut TestCluster, body: AttestNode) -> Vec<String> {
    let applied = cluster.accept(unidentified_actor(), Body::AttestNode(body));
    leaves(&applied).into_iter().map(|one| one.action).collect()
}

fn refuse(cluster: &mut TestCluster, body: AttestNode, refusal: Refusal) -> String {
    let (actor, body) = (unidentified_actor(), Body::AttestNode(body));
    let foreseen = cluster
        .state
        .precheck_command(&actor, &body, cluster.timestamp());
    assert_eq!(foreseen.refusal(), refusal);
    cluster.refuse(actor, body, refusal).detail
}

fn evict(path: &str) -> Body {
    let agent_id = spiffe_id_text(path);
    Body::EvictAgent(EvictAgent { agent_id })
}

fn ban(path: &str) -> Body {
    let agent_id = spiffe_id_text(path);
    Body::BanAgent(BanAgent { agent_id })
}

fn readmit(instance: &str) -> Body {
    let instance = instance.to_owned();
    Body::ReadmitInstance(ReadmitInstance { instance })
}

fn enrol(tpms: &[(u8, &str)]) -> Body {
    let enrolments = tpms.iter().map(|(byte, name)| TpmEnrolment {
        ek_sha256: vec![*byte; 32],
        name: (*name).to_owned(),
    });
    let enrolments = enrolments.collect();
    Body::CreateTpmEnrolments(CreateTpmEnrolments { enrolments })
}

fn unenrol(byte: u8) -> Body {
    let ek_sha256 = vec![byte; 32];
    Body::DeleteTpmEnrolment(DeleteTpmEnrolment { ek_sha256 })
}

fn prune(path: &str, attested_at_ms: i64) -> Body {
    let agents = vec![prune_agents::Agent {
        agent_id: spiffe_id_text(path),
        attested_at_ms,
    }];
    Body::PruneAgents(PruneAgents { agents })
}

fn restart(cluster: &mut TestCluster) {
    let decoded = State::decode(&cluster.state.encode()).unwrap();
    assert!(decoded == cluster.state);
    cluster.state = decoded;
}

fn has_agent(cluster: &TestCluster, path: &str) -> bool {
    let record = cluster.state.agent_record(&test_spiffe_id(path));
    record.is_some()
}

#[test]
fn replayable_evidence_counts_once_until_the_instance_is_readmitted() {
    for method in CLOUDS {
        let (path, instance) = (
            format!("/spire/agent/{method}/vm"),
            format!("{method}:1/i-1"),
        );
        let mut cluster = TestCluster::with_governance();
        let (first, second) = (
            replayable(&cluster, &path, "a"),
            replayable(&cluster, &path, "b"),
        );
        assert_eq!(
            accept(&mut cluster, first.clone()),
            ["agent.attest", "instance.join"]
        );
        assert_eq!(
            accept(&mut cluster, first.clone()),
            ["agent.attest"],
            "a lost response"
        );
        let detail = refuse(&mut cluster, second.clone(), Refusal::EvidenceUsed);
        assert!(
            detail.ends_with(&format!("`mintmark agent readmit {instance}`")),
            "{detail}"
        );
        let renamed = replayable(&cluster, &format!("{path}-renamed"), "b");
        refuse(&mut cluster, renamed, Refusal::EvidenceUsed);

        cluster.accept(local_actor(), readmit(&instance));
        assert!(!has_agent(&cluster, &path));
        cluster.refuse(local_actor(), readmit(&instance), Refusal::NotFound);
        accept(&mut cluster, second);
        refuse(&mut cluster, first, Refusal::EvidenceUsed);
    }
}

#[test]
fn evidence_stays_used_after_eviction_pruning_restart_and_a_new_epoch() {
    for evidence in [replayable, fresh] {
        for is_pruned in [false, true] {
            let mut cluster = TestCluster::with_governance();
            let first = evidence(&cluster, VM, "a");
            accept(&mut cluster, first);
            let removal = if is_pruned {
                prune(VM, cluster.now)
            } else {
                evict(VM)
            };
            cluster.accept(server_actor(1), removal);
            assert!(!has_agent(&cluster, VM));
            cluster.sleep(400 * 24 * HOUR);
            cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
            cluster.accept(local_actor(), Body::BeginEpoch(next_epoch(&cluster.state)));
            restart(&mut cluster);
            for key in ["a", "b"] {
                let again = replayable(&cluster, VM, key);
                refuse(&mut cluster, again, Refusal::EvidenceUsed);
            }
        }
    }
}

#[test]
fn replayable_evidence_never_replaces_fresh_evidence() {
    let mut cluster = TestCluster::with_governance();
    let (stolen, own) = (replayable(&cluster, VM, "a"), fresh(&cluster, VM, "b"));
    accept(&mut cluster, stolen.clone());
    assert_eq!(
        accept(&mut cluster, own),
        ["agent.attest", "agent.replace-key"]
    );
    restart(&mut cluster);
    for (path, key) in [(VM, "a"), (VM, "b"), ("/spire/agent/aws_iid/other", "a")] {
        let body = replayable(&cluster, path, key);
        let detail = refuse(&mut cluster, body, Refusal::EvidenceUsed);
        assert!(
            detail.contains(&format!("delete {}`", spiffe_id_text(VM))),
            "{detail}"
        );
    }
    // A path template can give another VM the same ID.
    let other = AttestNode {
        instance: "aws_iid:1/i-2".into(),
        ..stolen.clone()
    };
    refuse(&mut cluster, other, Refusal::EvidenceUsed);
    cluster.refuse(local_actor(), readmit(INSTANCE), Refusal::Conflict);

    cluster.accept(local_actor(), evict(VM));
    cluster.accept(local_actor(), readmit(INSTANCE));
    accept(&mut cluster, stolen);
}

#[test]
fn a_new_key_is_audited_unless_the_previous_one_authenticated_the_request() {
    let cluster = &mut TestCluster::with_governance();
    cluster.accept(local_actor(), enrol(&[(1, "")]));
    let by_role = cluster.attest("/spire/agent/aws_iam/1/role", &[], "a");
    for first in [fresh(cluster, VM, "a"), by_tpm(cluster, 1, "a"), by_role] {
        let mut is_audited = |key: &str, presented: Option<&str>| {
            let body = AttestNode {
                csr_spki_sha256: sha256_of_text(key),
                presented_key_sha256: presented.map(sha256_of_text).unwrap_or_default(),
                ..first.clone()
            };
            accept(cluster, body).contains(&"agent.replace-key".to_owned())
        };
        assert!(!is_audited("a", None));
        assert!(!is_audited("a", None), "the same key");
        assert!(!is_audited("b", Some("a")), "a renewal");
        assert!(is_audited("c", Some("a")), "a replaced key");
        assert!(is_audited("d", None), "a lost disk");
    }
    let change = cluster.decoded_leaves().pop().unwrap().change.unwrap();
    assert_eq!(
        values_after(&change, "key_sha256"),
        [hex::encode(sha256_of_text("d"))]
    );
}

#[test]
fn a_ban_covers_the_instance_under_any_id_and_survives_readmission_and_pruning() {
    for method in CLOUDS {
        let path = format!("/spire/agent/{method}/vm");
        let mut cluster = TestCluster::with_governance();
        let first = replayable(&cluster, &path, "a");
        accept(&mut cluster, first);
        cluster.accept(local_actor(), ban(&path));
        cluster.accept(server_actor(1), prune(&path, cluster.now));
        let readmission = readmit(&format!("{method}:1/i-1"));
        cluster.refuse(local_actor(), readmission, Refusal::Conflict);
        restart(&mut cluster);
        for path in [path.clone(), format!("{path}-renamed")] {
            for body in [
                fresh(&cluster, &path, "b"),
                replayable(&cluster, &path, "a"),
            ] {
                refuse(&mut cluster, body, Refusal::Banned);
            }
        }
        cluster.accept(local_actor(), evict(&path));
        let again = fresh(&cluster, &path, "b");
        accept(&mut cluster, again);
    }
}

#[test]
fn pruning_spares_an_agent_that_has_attested_since_the_cloud_was_asked() {
    let mut cluster = TestCluster::with_governance();
    let (body, asked_at) = (fresh(&cluster, VM, "a"), cluster.now);
    accept(&mut cluster, body.clone());
    cluster.sleep(1_000);
    accept(&mut cluster, body);
    cluster.accept(server_actor(1), prune(VM, asked_at));
    assert!(has_agent(&cluster, VM));
    let leaf = last_leaf(&cluster.accept(server_actor(1), prune(VM, cluster.now)));
    assert_eq!(
        (&*leaf.action, &*leaf.reason),
        ("agent.evict", "terminated")
    );
}

#[test]
fn a_tpm_joins_only_while_it_is_enrolled() {
    let mut cluster = TestCluster::with_governance();
    let (body, path) = (by_tpm(&cluster, 1, "a"), tpm_path(1));
    let detail = refuse(&mut cluster, body.clone(), Refusal::NotEnrolled);
    assert!(
        detail.contains(&format!("tpm create {}", "01".repeat(32))),
        "{detail}"
    );
    cluster.accept(local_actor(), enrol(&[(1, "db-1"), (2, "")]));
    restart(&mut cluster);
    accept(&mut cluster, body.clone());
    assert!(
        cluster
            .node(&path)
            .selectors
            .contains(&selector("tpm:name:db-1"))
    );
    let borrowed = AttestNode {
        ek_sha256: vec![1; 32],
        ..by_tpm(&cluster, 3, "a")
    };
    refuse(&mut cluster, borrowed, Refusal::Invalid);

    cluster.accept(local_actor(), unenrol(1));
    assert!(!has_agent(&cluster, &path));
    refuse(&mut cluster, body, Refusal::NotEnrolled);
    cluster.refuse(local_actor(), unenrol(1), Refusal::NotFound);
}

#[test]
fn enrolling_a_tpm_again_does_not_lift_its_ban() {
    let mut cluster = TestCluster::with_governance();
    let body = by_tpm(&cluster, 1, "a");
    cluster.accept(local_actor(), enrol(&[(1, "")]));
    accept(&mut cluster, body.clone());
    for command in [ban(&tpm_path(1)), unenrol(1), enrol(&[(1, "")])] {
        cluster.accept(local_actor(), command);
    }
    refuse(&mut cluster, body, Refusal::Banned);
}

#[test]
fn a_batch_of_enrolments_is_stored_whole_or_not_at_all() {
    let mut cluster = TestCluster::with_governance();
    cluster.accept(local_actor(), enrol(&[(1, "a")]));
    let applied = cluster.accept(local_actor(), enrol(&[(1, "a"), (2, "a"), (2, "a")]));
    assert_eq!(applied.leaves.len(), 1);
    for (batch, refusal) in [
        (enrol(&[(3, ""), (1, "b")]), Refusal::AlreadyExists),
        (enrol(&[(3, "a"), (3, "b")]), Refusal::AlreadyExists),
        (enrol(&[(3, ""), (4, "a b")]), Refusal::Invalid),
        (enrol(&[(3, ""); 1_001]), Refusal::Limit),
    ] {
        cluster.refuse(local_actor(), batch, refusal);
    }
}

#[test]
fn only_admins_admit_machines_and_no_scope_gives_a_node_alias() {
    let mut cluster = TestCluster::with_governance();
    cluster.accept(local_actor(), enrol(&[(1, "")]));
    let alias = entry(
        "alias",
        "/spire/server",
        "/acme/db",
        &["aws_iid:tag:role:db"],
    );
    for (byte, role, scope) in [(1, Role::Tenant, "/acme"), (2, Role::Security, "/")] {
        let who = format!("group:{byte}");
        cluster.accept(local_actor(), put_grant(grant(byte, &[&who], role, scope)));
        cluster.accept(unidentified_actor(), cluster.sign_in(byte, &[&who]));
        for body in [enrol(&[(2, "")]), readmit(INSTANCE), prune(VM, 0)] {
            cluster.refuse(operator_actor(byte), body, Refusal::OutOfRole);
        }
    }
    let entries = vec![alias];
    let created = cluster.apply(
        operator_actor(1),
        Body::CreateEntries(CreateEntries { entries }),
    );
    assert_eq!(created.result.items[0].refusal(), Refusal::OutOfRole);
    cluster.refuse(operator_actor(1), unenrol(1), Refusal::OutOfRole);
    cluster.accept(operator_actor(2), unenrol(1));
}

#[test]
fn enrolment_and_readmission_need_approval_and_deletion_does_not() {
    let mut place = Place::new(needs(1));
    let first = replayable(&place.cluster, VM, "a");
    accept(&mut place.cluster, first);
    for (request, body) in [(1, enrol(&[(1, "a"), (2, "")])), (2, readmit(INSTANCE))] {
        let alice = place.actor(ALICE);
        place
            .cluster
            .refuse(alice, body.clone(), Refusal::ApprovalNeeded);
        place.ask(ALICE, request, body);
    }
    assert!(has_agent(&place.cluster, VM));
    assert_eq!(place.cluster.state.tpm_enrolments_after(None).count(), 0);
    place.approve(BOB, 1);
    place.approve(BOB, 2);
    assert!(!has_agent(&place.cluster, VM));
    assert_eq!(place.cluster.state.tpm_enrolments_after(None).count(), 2);

    // A pending request does not undo a deletion.
    place.ask(ALICE, 3, enrol(&[(1, "a"), (3, "")]));
    place.cluster.accept(place.actor(CAROL), unenrol(1));
    let (bob, approval) = place.approval(BOB, 3);
    place.cluster.apply(bob, approval);
    assert_eq!(place.request(3).state(), RequestState::Void);
    assert!(place.cluster.state.tpm_enrolment(&[1; 32]).is_none());
}

#[test]
fn no_cloud_lets_one_admin_readmit_a_vm() {
    for method in CLOUDS {
        let (mut place, path) = (Place::new(needs(1)), format!("/spire/agent/{method}/vm"));
        let first = replayable(&place.cluster, &path, "a");
        accept(&mut place.cluster, first);
        let second = replayable(&place.cluster, &path, "b");
        place.ask(ALICE, 1, readmit(&format!("{method}:1/i-1")));
        // Eviction needs no approval, so it must not have the same effect.
        place.cluster.accept(place.actor(ALICE), evict(&path));
        refuse(&mut place.cluster, second, Refusal::EvidenceUsed);
    }
}

#[test]
fn the_privilege_model_follows_node_selectors_to_a_mark() {
    let mut cluster = TestCluster::with_governance();
    cluster.create(entry(
        "by-tag",
        "/spire/server",
        "/db",
        &["aws_iid:tag:role:db"],
    ));
    cluster.create(entry("by-name", "/spire/server", "/db", &["tpm:name:db"]));
    cluster.create(Entry {
        admin: true,
        ..entry("ops", "/db", "/ops", &["unix:uid:0"])
    });
    let applied = cluster.accept(local_actor(), enrol(&[(1, "db"), (2, "web")]));
    let changes: Vec<_> = leaves(&applied)
        .into_iter()
        .map(|leaf| leaf.change.unwrap())
        .collect();
    let expected = ["/db", "/ops"].map(spiffe_id_text);
    assert_eq!(values_after(&changes[0], LEADS_TO), expected);
    assert_eq!(values_after(&changes[0], PRIVILEGES), ["mark admin"]);
    assert!(values_after(&changes[1], LEADS_TO).is_empty());

    for body in [
        fresh(&cluster, VM, "a"),
        by_tpm(&cluster, 1, "a"),
        by_tpm(&cluster, 2, "a"),
    ] {
        accept(&mut cluster, body);
    }
    for (path, expected) in [
        (VM.to_owned(), true),
        (tpm_path(1), true),
        (tpm_path(2), false),
    ] {
        let agent = test_spiffe_id(&path);
        let found = cluster
            .state
            .find_privilege(Holder::Identity(&agent), |_| true);
        assert_eq!(found.is_some(), expected, "{path}");
    }
}

#[test]
fn nothing_of_this_enters_the_log_while_release_0_3_can_run() {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_RELEASE_0_3;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let by_role = cluster.attest("/spire/agent/aws_iam/1/role", &[], "a");
    let attestations = [
        replayable(&cluster, VM, "a"),
        by_tpm(&cluster, 1, "a"),
        by_role,
        fresh(&cluster, "/spire/agent/gcp_iit/vm", "a"),
        fresh(&cluster, "/spire/agent/azure_imds/vm", "a"),
    ];
    let commands = [
        enrol(&[(1, "")]),
        unenrol(1),
        readmit(INSTANCE),
        prune(VM, 0),
    ];
    for body in attestations
        .map(Body::AttestNode)
        .into_iter()
        .chain(commands)
    {
        assert_eq!(min_format(&local_actor(), &body), FORMAT_TOKENLESS_JOINS);
        cluster.refuse(local_actor(), body, Refusal::Format);
    }
}
