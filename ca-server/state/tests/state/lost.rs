//! Distinguishes lost state from deliberately pruned state: evicted or banned agents cannot return
//! with old SVIDs, and cannot block issuance.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AdoptAgent, BanAgent, BeginEpoch, EvictAgent, HoldIssuing, PruneExpired, RaiseFormat, Refusal,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, LogKey};
use mintmark_state::testing::*;
use mintmark_state::{EVICTIONS_MAX, FORMAT_NEWEST, State, UnknownAgentAction};
use mintmark_tlog::note::NoteSigner;

use crate::time_reset::{current_server, jump_ahead, reset_time};

const AGENT: &str = "/spire/agent/test/a";
const OTHER: &str = "/spire/agent/test/b";
const SECOND: i64 = 1_000;

/// A cluster that was raised to the newest format before it issued any SVID.
fn cluster() -> TestCluster {
    let mut cluster = TestCluster::new();
    cluster.accept(local_actor(), raise(FORMAT_NEWEST));
    cluster.start_authority("x0", AuthorityKind::X509, 0);
    cluster.join(AGENT, &["node:a"]);
    cluster
}

fn raise(format: u32) -> Body {
    Body::RaiseFormat(RaiseFormat { format })
}

/// The credentials of an agent that still holds its last SVID.
fn svid(cluster: &TestCluster, path: &str) -> AdoptAgent {
    let node = cluster.node(path);
    AdoptAgent {
        agent_id: spiffe_id_text(path),
        key_spki_sha256: node.key_spki_sha256,
        serial: node.current_serial,
        issued_at_ms: node.last_issued_at_ms,
        not_after_ms: node.svid_not_after_ms,
    }
}

/// An SVID that another state gave now.
fn lost(cluster: &TestCluster, path: &str, serial: u8) -> AdoptAgent {
    AdoptAgent {
        agent_id: spiffe_id_text(path),
        key_spki_sha256: sha256_of_text("lost key"),
        serial: vec![serial; 16],
        issued_at_ms: cluster.now,
        not_after_ms: cluster.now + HOUR,
    }
}

fn hold(svid: &AdoptAgent) -> Body {
    Body::HoldIssuing(HoldIssuing {
        agent_id: svid.agent_id.clone(),
        serial: svid.serial.clone(),
        issued_at_ms: svid.issued_at_ms,
        not_after_ms: svid.not_after_ms,
    })
}

fn evict(cluster: &mut TestCluster, path: &str) {
    let agent_id = spiffe_id_text(path);
    cluster.accept(local_actor(), Body::EvictAgent(EvictAgent { agent_id }));
}

/// Starts a new epoch. Changes after `known_until_ms` are lost.
fn begin_epoch(cluster: &mut TestCluster, known_until_ms: i64, denied: &[&str]) {
    let epoch = cluster.state.epoch() + 1;
    let origin = format!("{TRUST_DOMAIN}/audit/{epoch}-0a0b0c0d");
    let signer = NoteSigner::from_seed(&origin, &[8; 32]).unwrap();
    let body = BeginEpoch {
        epoch,
        ground: "restored".into(),
        known_until_ms,
        log_key: Some(LogKey {
            public_key: signer.verifier().public_key().to_vec(),
            origin,
            vault_record: "log".into(),
        }),
        log_key_record: Some(record("log", 1)),
        denied_agents: denied.iter().map(|path| spiffe_id_text(path)).collect(),
        ..BeginEpoch::default()
    };
    cluster.accept(local_actor(), Body::BeginEpoch(body));
}

fn judge(cluster: &TestCluster, svid: &AdoptAgent) -> UnknownAgentAction {
    cluster
        .state
        .decide_unknown_agent(svid, cluster.timestamp())
}

/// Neither stops anything nor comes back.
fn assert_not_readmitted(cluster: &mut TestCluster, svid: &AdoptAgent) {
    assert_eq!(judge(cluster, svid), UnknownAgentAction::Refuse);
    let bodies = [hold(svid), Body::AdoptAgent(svid.clone())];
    for body in bodies {
        let applied = cluster.apply(current_server(cluster), body);
        assert_ne!(applied.result.refusal(), Refusal::Unspecified);
    }
    assert_eq!(cluster.state.issuance_hold(), None);
}

#[test]
fn an_evicted_agent_whose_svid_has_expired_neither_stops_issuing_nor_returns() {
    let mut cluster = cluster();
    let old = svid(&cluster, AGENT);
    cluster.sleep(MINUTE);
    assert!(!cluster.state.was_evicted(&test_spiffe_id(AGENT)));
    evict(&mut cluster, AGENT);
    assert!(cluster.state.was_evicted(&test_spiffe_id(AGENT)));
    assert_not_readmitted(&mut cluster, &old);
    cluster.sleep(2 * HOUR);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_not_readmitted(&mut cluster, &old);

    // Issuance is on hold for another reason, and the operator confirms a restore.
    let proof = lost(&cluster, OTHER, 0x44);
    cluster.accept(server_actor(1), hold(&proof));
    assert_eq!(judge(&cluster, &old), UnknownAgentAction::Refuse);
    assert_eq!(
        judge(&cluster, &proof),
        UnknownAgentAction::AwaitRestoreConfirmation
    );
    let now = cluster.now;
    begin_epoch(&mut cluster, now, &[]);
    assert_not_readmitted(&mut cluster, &old);
    assert_eq!(judge(&cluster, &proof), UnknownAgentAction::Readmit);
    cluster.accept(server_actor(1), Body::AdoptAgent(proof));

    // Another restore, from a copy of this state.
    cluster.state = State::decode(&cluster.state.encode()).unwrap();
    begin_epoch(&mut cluster, now, &[]);
    assert_not_readmitted(&mut cluster, &old);
}

#[test]
fn an_agent_that_was_evicted_right_before_the_back_up_does_not_return() {
    let mut cluster = cluster();
    // The clock of the server that signed was ahead.
    let old = AdoptAgent {
        issued_at_ms: cluster.now + 4 * SECOND,
        ..svid(&cluster, AGENT)
    };
    evict(&mut cluster, AGENT);
    let known_until = cluster.now;
    cluster.sleep(2 * HOUR);
    begin_epoch(&mut cluster, known_until, &[]);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_not_readmitted(&mut cluster, &old);
}

#[test]
fn a_banned_agent_proves_nothing_even_if_a_clock_was_ahead() {
    let mut cluster = cluster();
    let ahead = AdoptAgent {
        issued_at_ms: cluster.now + 4 * SECOND,
        serial: vec![0x44; 16],
        ..svid(&cluster, AGENT)
    };
    let agent_id = spiffe_id_text(AGENT);
    cluster.accept(local_actor(), Body::BanAgent(BanAgent { agent_id }));
    assert_not_readmitted(&mut cluster, &ahead);
    cluster.sleep(2 * HOUR);
    assert_not_readmitted(&mut cluster, &ahead);
}

#[test]
fn an_agent_that_attested_again_after_its_eviction_returns_with_its_new_svid_only() {
    let mut cluster = cluster();
    let old = svid(&cluster, AGENT);
    evict(&mut cluster, AGENT);
    let known_until = cluster.now;
    cluster.sleep(HOUR);
    let new = lost(&cluster, AGENT, 0x44);
    cluster.sleep(2 * HOUR);
    begin_epoch(&mut cluster, known_until, &[]);
    assert_not_readmitted(&mut cluster, &old);
    assert_eq!(judge(&cluster, &new), UnknownAgentAction::Readmit);
    cluster.accept(server_actor(1), Body::AdoptAgent(new));

    // The same with a record: it was evicted and attested again, all of which the state knows.
    let mut cluster = self::cluster();
    let old = svid(&cluster, AGENT);
    evict(&mut cluster, AGENT);
    cluster.sleep(2 * HOUR);
    let attest = cluster.attest(AGENT, &[], "new key");
    cluster.accept(unidentified_actor(), Body::AttestNode(attest));
    assert!(!cluster.state.was_evicted(&test_spiffe_id(AGENT)));
    assert_not_readmitted(&mut cluster, &old);
    let now = cluster.now;
    begin_epoch(&mut cluster, now, &[]);
    assert_not_readmitted(&mut cluster, &old);
}

#[test]
fn an_agent_denied_by_one_restore_stays_denied_after_the_next() {
    let mut cluster = cluster();
    cluster.sleep(HOUR);
    let denied = lost(&cluster, OTHER, 0x44);
    cluster.sleep(MINUTE);
    let now = cluster.now;
    begin_epoch(&mut cluster, now - HOUR, &[OTHER]);
    assert_not_readmitted(&mut cluster, &denied);
    begin_epoch(&mut cluster, now, &[]);
    assert_not_readmitted(&mut cluster, &denied);
}

#[test]
fn an_svid_from_lost_history_still_holds_issuance() {
    let mut cluster = cluster();
    cluster.sleep(20 * MINUTE);
    let (known, unknown) = (lost(&cluster, AGENT, 0x44), lost(&cluster, OTHER, 0x45));
    for svid in [&known, &unknown] {
        assert_eq!(judge(&cluster, svid), UnknownAgentAction::HoldIssuance);
        cluster.clone().accept(server_actor(1), hold(svid));
    }
    // The state knows the last SVID of an agent that has a record. Any other agent may have been
    // pruned completely.
    cluster.sleep(2 * HOUR);
    assert_not_readmitted(&mut cluster, &unknown);
    assert_eq!(judge(&cluster, &known), UnknownAgentAction::HoldIssuance);
    cluster.accept(server_actor(1), hold(&known));
}

/// Evicted under format 4, which keeps no list.
#[test]
fn agents_that_were_evicted_before_the_upgrade_stay_out_as_well() {
    let mut old_format = TestCluster::with_authorities();
    old_format.accept(local_actor(), raise(4));
    let old = svid(&old_format, AGENT);
    evict(&mut old_format, AGENT);
    let known_until = old_format.now;
    old_format.sleep(2 * HOUR);
    old_format.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));

    // Other servers may be of the release before, so apply() decides as they do. This build does not ask it to.
    let mut mixed = old_format.clone();
    assert_eq!(judge(&mixed, &old), UnknownAgentAction::Refuse);
    mixed.accept(server_actor(1), hold(&old));
    let now = mixed.now;
    begin_epoch(&mut mixed, now, &[]);
    assert_eq!(judge(&mixed, &old), UnknownAgentAction::Refuse);
    mixed.accept(server_actor(1), Body::AdoptAgent(old.clone()));

    let mut restored = old_format.clone();
    restored.accept(local_actor(), raise(FORMAT_NEWEST));
    let attested_since = AdoptAgent {
        issued_at_ms: known_until + MINUTE,
        ..lost(&restored, OTHER, 0x44)
    };
    begin_epoch(&mut restored, known_until, &[]);
    assert_not_readmitted(&mut restored, &old);
    assert_eq!(
        judge(&restored, &attested_since),
        UnknownAgentAction::Readmit
    );

    let mut confirmed = old_format;
    confirmed.accept(local_actor(), raise(FORMAT_NEWEST));
    confirmed.sleep(MINUTE);
    let attested_since = lost(&confirmed, OTHER, 0x44);
    confirmed.accept(server_actor(1), hold(&attested_since));
    let now = confirmed.now;
    begin_epoch(&mut confirmed, now, &[]);
    assert_not_readmitted(&mut confirmed, &old);
    assert_eq!(
        judge(&confirmed, &attested_since),
        UnknownAgentAction::Readmit
    );
}

#[test]
fn evictions_are_forgotten_when_nobody_could_return_any_more_and_there_are_only_so_many() {
    let mut cluster = cluster();
    let old = svid(&cluster, AGENT);
    evict(&mut cluster, AGENT);
    let remembered = |cluster: &TestCluster| {
        let state = State::decode(&cluster.state.encode()).unwrap();
        assert!(state == cluster.state);
        state.eviction_count()
    };
    assert_eq!(remembered(&cluster), 1);
    cluster.sleep(29 * 24 * HOUR);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_eq!(remembered(&cluster), 1);
    cluster.sleep(2 * 24 * HOUR);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_eq!(remembered(&cluster), 0);
    let now = cluster.now;
    begin_epoch(&mut cluster, now, &[]);
    assert_not_readmitted(&mut cluster, &old);

    let mut cluster = self::cluster();
    let old = svid(&cluster, AGENT);
    evict(&mut cluster, AGENT);
    cluster.sleep(HOUR);
    let denied: Vec<String> = (0..EVICTIONS_MAX / 10)
        .map(|n| format!("/spire/agent/test/{n}"))
        .collect();
    for round in 0..=10 {
        let names = denied.iter().map(|path| format!("{path}-{round}"));
        let names: Vec<String> = names.collect();
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let now = cluster.now;
        begin_epoch(&mut cluster, now, &names);
    }
    assert_eq!(remembered(&cluster), EVICTIONS_MAX);
    cluster.sleep(HOUR);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
    assert_not_readmitted(&mut cluster, &old);
}

#[test]
fn a_new_loss_is_detected_after_any_number_of_restores() {
    let mut cluster = cluster();
    for serial in 0x44..0x48 {
        cluster.sleep(MINUTE);
        let proof = lost(&cluster, OTHER, serial);
        assert_eq!(judge(&cluster, &proof), UnknownAgentAction::HoldIssuance);
        cluster.accept(server_actor(1), hold(&proof));
        let now = cluster.now;
        begin_epoch(&mut cluster, now, &[]);
        assert_eq!(judge(&cluster, &proof), UnknownAgentAction::Readmit);
        cluster.accept(server_actor(1), Body::AdoptAgent(proof));

        // Otherwise a revoked and pruned authority of this epoch could sign a proof of data loss.
        let sequence = cluster.state.bundle_sequence();
        assert!(!cluster.state.may_have_lost_bundle(sequence));
        assert!(cluster.state.may_have_lost_bundle(sequence + 1));
    }
}

#[test]
fn evictions_before_and_under_a_wrong_clock_survive_the_reset() {
    let mut cluster = cluster();
    cluster.join(OTHER, &[]);
    let old = svid(&cluster, AGENT);
    evict(&mut cluster, AGENT);
    jump_ahead(&mut cluster);
    assert_eq!(cluster.state.eviction_count(), 0);
    let future = lost(&cluster, OTHER, 0x44);
    evict(&mut cluster, OTHER);
    reset_time(&mut cluster);
    assert_eq!(judge(&cluster, &old), UnknownAgentAction::Refuse);
    assert_not_readmitted(&mut cluster, &future);
    cluster.now = future.issued_at_ms;
    cluster.accept(
        current_server(&cluster),
        Body::PruneExpired(PruneExpired {}),
    );
    assert_not_readmitted(&mut cluster, &future);
}

#[test]
fn an_evicted_token_agent_stays_out_with_an_svid_dated_after_its_eviction() {
    let (mut cluster, agent) = (cluster(), token_agent("t"));
    let known_until = cluster.now;
    begin_epoch(&mut cluster, known_until, &[agent.as_str()]);
    cluster.sleep(MINUTE);
    let evicted = lost(&cluster, &agent, 0x44);
    assert_eq!(judge(&cluster, &evicted), UnknownAgentAction::Refuse);

    let other = lost(&cluster, &token_agent("u"), 0x45);
    cluster.accept(server_actor(1), hold(&other));
    begin_epoch(&mut cluster, known_until, &[]);
    assert_eq!(judge(&cluster, &other), UnknownAgentAction::Readmit);
    assert_eq!(judge(&cluster, &evicted), UnknownAgentAction::Refuse);
}

#[test]
fn a_readmitted_agent_gets_the_entries_that_were_stored_without_it() {
    let (mut cluster, agent) = (cluster(), token_agent("t"));
    let known_until = cluster.now;
    cluster.sleep(MINUTE);
    let proof = lost(&cluster, &agent, 0x44);
    cluster.sleep(MINUTE);
    begin_epoch(&mut cluster, known_until, &[]);
    let created = cluster.create(entry("web", &agent, "/web", &["unix:uid:7"]));
    assert_eq!(created.refusal(), Refusal::Unspecified);
    let parent = |state: &State| {
        state
            .entry(&"web".parse().unwrap())
            .unwrap()
            .parent_id
            .clone()
    };
    assert_ne!(parent(&cluster.state), test_spiffe_id(&agent));

    cluster.accept(server_actor(1), Body::AdoptAgent(proof));
    assert_eq!(parent(&cluster.state), test_spiffe_id(&agent));
}
