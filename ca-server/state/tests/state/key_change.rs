//! The trust-domain key is replaced in two halves, and every server takes part in both.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AcknowledgeBundle, AdmitServer, ConfirmTrustDomainKey, CreateJoinToken, ForgetServer,
    RaiseFormat, Refusal, RemoveServer, RenewPeerKey, ReplaceTrustDomainKey, RetirePeerKey,
    acknowledge_bundle::Acknowledgement,
};
use mintmark_proto::mintmark::state::v1::{
    JoinToken, KeyRevocation, PeerCertificate, Server, TrustDomainKey,
};
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::testing::*;
use mintmark_state::{
    FORMAT_AUTHORITY_REPLACEMENT, FORMAT_KEY_REVOCATIONS, FORMAT_POST_QUANTUM, PeerKeyStep, State,
};

/// Three servers with certificates, the third about to be removed.
fn three() -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_AUTHORITY_REPLACEMENT;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    let admit = |server| {
        Body::AdmitServer(AdmitServer {
            server: Some(server),
            ..AdmitServer::default()
        })
    };
    for (node_id, name) in [(1_u8, "one"), (2, "two"), (3, "three")] {
        let known = cluster.state.server(node_id.into()).cloned();
        let server = Server {
            peer_certificate: vec![node_id],
            ..known.unwrap_or_else(|| server(0, name))
        };
        cluster.accept(server_actor(1), admit(server));
    }
    cluster
}

fn remove(node_id: u64, compromised: bool) -> Body {
    Body::RemoveServer(RemoveServer {
        node_id,
        compromised,
    })
}

fn confirm(node_id: u64, switched: bool) -> Body {
    Body::ConfirmTrustDomainKey(ConfirmTrustDomainKey { node_id, switched })
}

/// The next key, with certificates for these servers.
fn next_key(cluster: &TestCluster, servers: &[u64]) -> Body {
    let name = "trust-domain-key/2".to_owned();
    Body::ReplaceTrustDomainKey(ReplaceTrustDomainKey {
        key: Some(TrustDomainKey {
            certificate: vec![42],
            spki_sha256: vec![42; 32],
            vault_record: name.clone(),
        }),
        record: Some(record(&name, cluster.state.data_key_version().max(1))),
        certificates: servers
            .iter()
            .map(|node_id| PeerCertificate {
                node_id: *node_id,
                certificate: vec![42, u8::try_from(*node_id).unwrap()],
            })
            .collect(),
        revocation: None,
    })
}

fn is_due(cluster: &TestCluster) -> bool {
    due_steps(&cluster.state, 1, cluster.timestamp()).contains(&RotationStep::TrustDomainKey)
}

fn certificate(cluster: &TestCluster, node_id: u64) -> Vec<u8> {
    cluster
        .state
        .server(node_id)
        .unwrap()
        .peer_certificate
        .clone()
}

/// Server 3 was broken into and has left; the next key is prepared.
fn changing() -> TestCluster {
    let mut cluster = three();
    cluster.accept(local_actor(), remove(3, true));
    assert!(!is_due(&cluster), "it has not left");
    assert!(cluster.state.may_trust_domain_key_be_exposed());
    cluster.accept(
        server_actor(1),
        Body::ForgetServer(ForgetServer { node_id: 3 }),
    );
    assert!(is_due(&cluster));
    let body = next_key(&cluster, &[1, 2, 3]);
    cluster.refuse(server_actor(1), body, Refusal::Stale);
    let body = next_key(&cluster, &[1, 2]);
    cluster.accept(server_actor(1), body);
    assert!(!is_due(&cluster));
    cluster
}

#[test]
fn every_server_trusts_both_keys_before_any_presents_the_next() {
    let mut cluster = changing();
    let pin = |cluster: &TestCluster| {
        cluster
            .state
            .trust_domain_key()
            .unwrap()
            .spki_sha256
            .clone()
    };
    let before = pin(&cluster);
    let waits_for = |cluster: &TestCluster| -> Vec<u64> {
        let servers = cluster.state.servers_pending_key_change();
        servers.map(|server| server.node_id).collect()
    };
    assert_eq!(cluster.state.trusted_peer_signing_keys().count(), 2);
    assert_eq!(waits_for(&cluster), [1, 2]);
    cluster.refuse(server_actor(2), confirm(1, false), Refusal::NotAuthorized);
    cluster.accept(server_actor(1), confirm(1, false));
    // Late or too early: neither counts.
    cluster.accept(server_actor(1), confirm(1, false));
    cluster.accept(server_actor(2), confirm(2, true));
    assert_eq!(waits_for(&cluster), [2]);
    assert_eq!(
        (pin(&cluster), certificate(&cluster, 2)),
        (before.clone(), vec![2])
    );

    cluster.accept(server_actor(2), confirm(2, false));
    assert_eq!(
        (pin(&cluster), certificate(&cluster, 2)),
        (vec![42; 32], vec![42, 2])
    );
    assert_eq!(cluster.state.trusted_peer_signing_keys().count(), 2);
    assert_eq!(waits_for(&cluster), [1, 2]);
    let decoded = State::decode(&cluster.state.encode()).unwrap();
    assert!(decoded == cluster.state, "a snapshot has it all");

    cluster.accept(server_actor(1), confirm(1, true));
    assert!(cluster.state.may_trust_domain_key_be_exposed());
    cluster.accept(server_actor(2), confirm(2, true));
    assert!(!cluster.state.may_trust_domain_key_be_exposed());
    assert_eq!(cluster.state.trusted_peer_signing_keys().count(), 1);
    assert!(cluster.state.vault_record("trust-domain-key/2").is_some());
}

#[test]
fn a_lost_server_blocks_the_key_change_and_joins_until_removed() {
    let mut cluster = changing();
    let joins = Body::AdmitServer(AdmitServer {
        server: Some(server(0, "four")),
        ..AdmitServer::default()
    });
    cluster.refuse(server_actor(1), joins.clone(), Refusal::KeyChange);
    cluster.accept(server_actor(1), confirm(1, false));
    cluster.accept(local_actor(), remove(2, false));
    assert!(!cluster.state.trust_domain_key_change().unwrap().switched);
    cluster.accept(
        server_actor(1),
        Body::ForgetServer(ForgetServer { node_id: 2 }),
    );
    assert!(cluster.state.trust_domain_key_change().unwrap().switched);
    cluster.accept(server_actor(1), confirm(1, true));
    assert!(cluster.state.trust_domain_key_change().is_none());
    cluster.accept(server_actor(1), joins);
}

#[test]
fn a_server_that_has_left_can_be_called_compromised_later() {
    let mut cluster = three();
    cluster.refuse(local_actor(), remove(9, true), Refusal::NotFound);
    cluster.accept(local_actor(), remove(3, false));
    cluster.accept(
        server_actor(1),
        Body::ForgetServer(ForgetServer { node_id: 3 }),
    );
    assert!(!is_due(&cluster));
    cluster.accept(local_actor(), remove(3, true));
    assert!(is_due(&cluster));
}

#[test]
fn an_old_record_of_a_server_does_not_bring_its_old_certificate_back() {
    let mut cluster = changing();
    let old = cluster.state.server(2).unwrap().clone();
    for switched in [false, true] {
        cluster.accept(server_actor(1), confirm(1, switched));
        cluster.accept(server_actor(2), confirm(2, switched));
    }
    let body = AdmitServer {
        server: Some(old),
        ..AdmitServer::default()
    };
    cluster.accept(server_actor(2), Body::AdmitServer(body));
    assert_eq!(certificate(&cluster, 2), [42, 2]);
}

#[test]
fn agents_that_pin_an_earlier_key_are_known() {
    const AGENT: &str = "/spire/agent/test/a";
    let mut cluster = changing();
    let says = |pin: u8| {
        Body::AcknowledgeBundle(AcknowledgeBundle {
            acknowledgements: vec![Acknowledgement {
                agent_id: spiffe_id_text(AGENT),
                streams: true,
                version: "1".to_owned(),
                configured_pin: vec![pin; 32],
                ..Acknowledgement::default()
            }],
        })
    };
    cluster.accept(server_actor(1), says(7));
    for switched in [false, true] {
        cluster.accept(server_actor(1), confirm(1, switched));
        cluster.accept(server_actor(2), confirm(2, switched));
    }
    assert_eq!(cluster.state.agents_with_outdated_pin().count(), 1);
    cluster.accept(server_actor(1), says(42));
    assert_eq!(cluster.state.agents_with_outdated_pin().count(), 0);
}

#[test]
fn a_server_that_blocks_the_change_is_removed_at_the_deadline_if_a_majority_is_ready() {
    let mut cluster = three();
    let format = mintmark_state::FORMAT_GUARDS;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster.accept(local_actor(), remove(0, true));
    let body = next_key(&cluster, &[1, 2, 3]);
    cluster.accept(server_actor(1), body);
    let removed_after = |cluster: &TestCluster, minutes| {
        let then = cluster
            .timestamp()
            .saturating_add(std::time::Duration::from_mins(minutes));
        let mut steps = due_steps(&cluster.state, 1, then).into_iter();
        steps.find_map(|step| match step {
            RotationStep::RemoveServer { node_id } => Some(node_id),
            _ => None,
        })
    };
    cluster.accept(server_actor(1), confirm(1, false));
    assert_eq!(removed_after(&cluster, 4), None);
    cluster.accept(server_actor(2), confirm(2, false));
    assert_eq!(removed_after(&cluster, 3), None);
    assert_eq!(removed_after(&cluster, 4), Some(3));
    cluster.accept(server_actor(1), remove(3, false));
    cluster.accept(
        server_actor(1),
        Body::ForgetServer(ForgetServer { node_id: 3 }),
    );
    assert!(cluster.state.trust_domain_key_change().unwrap().switched);
}

#[test]
fn every_server_that_blocks_the_change_is_overdue() {
    let mut cluster = three();
    let format = mintmark_state::FORMAT_GUARDS;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    for (byte, name) in [(0xe4, "four"), (0xe5, "five")] {
        let server = Some(Server {
            peer_certificate: vec![byte],
            incarnation: vec![byte; 16],
            ..server(0, name)
        });
        let body = AdmitServer {
            server,
            ..AdmitServer::default()
        };
        cluster.accept(server_actor(1), Body::AdmitServer(body));
    }
    cluster.accept(local_actor(), remove(0, true));
    let body = next_key(&cluster, &[1, 2, 3, 4, 5]);
    cluster.accept(server_actor(1), body);
    for node_id in 1..=3 {
        cluster.accept(server_actor(node_id), confirm(node_id, false));
    }
    cluster.sleep(240_000);
    let removals = [4, 5].map(|node_id| RotationStep::RemoveServer { node_id });
    assert!(due_steps(&cluster.state, 1, cluster.timestamp()).ends_with(&removals));
}

#[test]
fn a_repeated_compromise_is_only_audited_from_format_8() {
    for (format, node_id, is_new) in [(7, 3, true), (8, 3, false), (8, 0, true)] {
        let mut cluster = three();
        cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
        cluster.accept(local_actor(), remove(3, true));
        cluster.accept(
            server_actor(1),
            Body::ForgetServer(ForgetServer { node_id: 3 }),
        );
        let first = cluster.state.last_compromise_time();
        cluster.sleep(1_000);
        cluster.accept(local_actor(), remove(node_id, true));
        assert_eq!(cluster.state.last_compromise_time() > first, is_new);
        let leaf = cluster.decoded_leaves().pop().unwrap();
        assert_eq!(leaf.action, "server.compromise");
        assert_eq!(leaf.reason.is_empty(), is_new);
    }
}

fn renew(cluster: &TestCluster, generation: u8) -> RenewPeerKey {
    RenewPeerKey {
        generation: generation.into(),
        spki_sha256: vec![generation; 32],
        certificate: vec![7, generation],
        post_quantum: false,
        trust_domain_key_pin: cluster
            .state
            .trust_domain_key()
            .unwrap()
            .spki_sha256
            .clone(),
    }
}

fn allow_renewals(mut cluster: TestCluster) -> TestCluster {
    let format = FORMAT_POST_QUANTUM;
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster
}

#[test]
fn delayed_commands_never_drop_a_peer_key_that_is_in_use() {
    let mut cluster = allow_renewals(three());
    let retire = |generation| Body::RetirePeerKey(RetirePeerKey { generation });
    let [first, second] = [1, 2].map(|generation| Body::RenewPeerKey(renew(&cluster, generation)));
    cluster.accept(server_actor(2), first.clone());
    cluster.refuse(server_actor(2), second.clone(), Refusal::Stale);
    cluster.accept(server_actor(2), retire(1));
    cluster.refuse(server_actor(2), first, Refusal::Stale);
    cluster.accept(server_actor(2), second);
    cluster.accept(server_actor(2), retire(1));
    cluster.accept(server_actor(1), retire(2));
    assert_eq!(cluster.state.peer_key_step(2), Some(PeerKeyStep::Retire(2)));

    let outdated = Body::AdmitServer(AdmitServer {
        server: cluster.state.server(2).cloned(),
        ..AdmitServer::default()
    });
    cluster.accept(server_actor(2), retire(2));
    cluster.accept(server_actor(2), outdated);
    assert_eq!(cluster.state.peer_key_step(2), None);
    assert_eq!(certificate(&cluster, 2), [7, 2]);
}

#[test]
fn a_peer_key_is_renewed_only_under_a_settled_trust_domain_key() {
    let mut cluster = allow_renewals(changing());
    let early = Body::RenewPeerKey(renew(&cluster, 1));
    for (node_id, switched) in [(1, false), (2, false), (1, true), (2, true)] {
        let body = Body::RenewPeerKey(renew(&cluster, 1));
        cluster.refuse(server_actor(2), body, Refusal::Stale);
        cluster.accept(server_actor(node_id), confirm(node_id, switched));
    }
    cluster.refuse(server_actor(2), early, Refusal::Stale);
    let body = Body::RenewPeerKey(renew(&cluster, 1));
    cluster.accept(server_actor(2), body);
}

fn three_in_format(format: u32) -> TestCluster {
    let mut cluster = three();
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster
}

const FORGET: Body = Body::ForgetServer(ForgetServer { node_id: 3 });

fn create_token(cluster: &mut TestCluster, byte: u8) {
    let token = Some(JoinToken {
        token_sha256: vec![byte; 32],
        expires_at_ms: cluster.now + HOUR,
        ..JoinToken::default()
    });
    let create = CreateJoinToken {
        token,
        ..CreateJoinToken::default()
    };
    cluster.accept(local_actor(), Body::CreateJoinToken(create));
}

#[test]
fn a_compromise_voids_unused_tokens_since_format_9() {
    // A token is created before each of the removal, the departure and a later report.
    for (format, is_known_early, expected) in [
        (FORMAT_KEY_REVOCATIONS, true, [0, 0, 1]),
        (FORMAT_KEY_REVOCATIONS, false, [1, 2, 0]),
        (FORMAT_KEY_REVOCATIONS - 1, true, [1, 2, 3]),
    ] {
        let mut cluster = three_in_format(format);
        let steps = [
            (1, local_actor(), remove(3, is_known_early)),
            (2, server_actor(1), FORGET),
            (3, local_actor(), remove(3, true)),
        ];
        let left = steps.map(|(byte, actor, body)| {
            create_token(&mut cluster, byte);
            cluster.accept(actor, body);
            cluster.state.join_token_count()
        });
        assert_eq!(left, expected, "format {format}");
    }
}

#[test]
fn the_revocation_is_required_and_is_published_with_a_new_bundle_at_the_switch() {
    let mut cluster = three_in_format(FORMAT_KEY_REVOCATIONS);
    cluster.accept(local_actor(), remove(3, true));
    cluster.accept(server_actor(1), FORGET);
    let body = next_key(&cluster, &[1, 2]);
    cluster.refuse(server_actor(1), body.clone(), Refusal::Stale);
    accept_with_revocation(&mut cluster, body);
    let sequence = cluster.state.bundle_sequence();
    for node_id in [1, 2] {
        assert_eq!(cluster.state.key_revocations().count(), 0);
        cluster.accept(server_actor(node_id), confirm(node_id, false));
    }
    let state = State::decode(&cluster.state.encode()).unwrap();
    assert_eq!(state.key_revocations().count(), 1);
    assert_eq!(state.bundle_sequence(), sequence + 1);
    let response = state.compromise_response().unwrap();
    assert_eq!(response.safe_sequence, 0, "the stolen authorities remain");
}

fn accept_with_revocation(cluster: &mut TestCluster, mut body: Body) {
    if let Body::ReplaceTrustDomainKey(body) = &mut body {
        let pin = cluster
            .state
            .trust_domain_key()
            .unwrap()
            .spki_sha256
            .clone();
        body.revocation = Some(KeyRevocation {
            pin,
            ..KeyRevocation::default()
        });
    }
    cluster.accept(server_actor(1), body);
}

#[test]
fn a_token_does_not_outlive_the_stolen_authority_that_could_have_created_it() {
    let (mut cluster, format) = (TestCluster::with_authorities(), FORMAT_KEY_REVOCATIONS);
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
    cluster.accept(local_actor(), remove(0, true));
    let body = next_key(&cluster, &[1]);
    accept_with_revocation(&mut cluster, body);
    for switched in [false, true] {
        cluster.accept(server_actor(1), confirm(1, switched));
    }
    create_token(&mut cluster, 1);
    for _ in 0..30 {
        cluster.sleep(10_000);
        for step in due_steps(&cluster.state, 1, cluster.timestamp()) {
            let key = cluster.state.all_authorities().count();
            crate::replacement::take(&mut cluster, &step, key);
        }
    }
    assert_ne!(
        cluster.state.compromise_response().unwrap().safe_sequence,
        0
    );
    assert_eq!(cluster.state.join_token_count(), 0);
}
