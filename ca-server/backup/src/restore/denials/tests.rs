#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use std::collections::BTreeSet;

use mintmark_events::document::LeafDocument;
use mintmark_proto::mintmark::exchange::v1::TokenPlatform;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{
    AdmitServer, CreateApiKey, CreateSecret, PutFederation, PutTokenIssuer, PutVaultRecord,
    RemoveServer, RotateApiKey, UpdateSecret,
};
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::state::v1::{ApiKey, BundleEndpoint, KeyedSecret, Role, VaultRecord};

use super::*;
use crate::restore::log_copy;
use crate::restore::replay::Replay;
use mintmark_state::testing::*;
use mintmark_state::{AfterRestore, after_restore, every_command};

mod changed_objects;
mod clusters;
mod tokenless;

fn takes_away(body: &Body) -> &'static [Withdrawal] {
    match after_restore(body) {
        AfterRestore::Replayed(withdrawals) => withdrawals,
        AfterRestore::TakesNothingAway | AfterRestore::EndsWithEpoch => &[],
    }
}

#[test]
fn a_restore_replays_exactly_the_withdrawals_that_commands_declare() {
    let declared = every_command().into_iter();
    let declared: BTreeSet<_> = declared.flat_map(|body| takes_away(&body)).collect();
    assert_eq!(declared, Withdrawal::ALL.iter().collect());
}

#[test]
fn whatever_role_security_may_do_is_repeated() {
    let mut cluster = TestCluster::with_governance();
    let who = ["group:security"];
    cluster.accept(
        local_actor(),
        put_grant(grant(1, &who, Role::Security, "/")),
    );
    let sign_in = cluster.sign_in(9, &who);
    cluster.accept(unidentified_actor(), sign_in);
    let mut withdrawing = 0;
    // Requests do not outlive the epoch, so nothing is left of them to be repeated.
    let is_of_request = |body: &Body| {
        matches!(
            body,
            Body::OpenRequest(_) | Body::ApproveAction(_) | Body::DenyAction(_)
        )
    };
    for body in every_command()
        .into_iter()
        .filter(|body| !is_of_request(body))
    {
        let body = match body {
            Body::SetOperatorState(_) => set_suspended(8, true),
            // These only write something down.
            Body::RecordReport(_) | Body::OpenIncident(_) | Body::ChangeIncident(_) => continue,
            body => body,
        };
        let refusal = cluster
            .apply(operator_actor(9), body.clone())
            .result
            .refusal();
        if ![Refusal::OutOfRole, Refusal::NotAuthorized].contains(&refusal) {
            assert!(!takes_away(&body).is_empty(), "{refusal:?} of {body:?}");
            withdrawing += 1;
        }
    }
    assert!(withdrawing >= 6, "{withdrawing}");
}

/// Restores `old` with a copy of the audit log of `now`. Returns the result and what is left to an operator.
fn restore(old: &TestCluster, now: &TestCluster) -> (TestCluster, Vec<LostDenial>) {
    let documents = (0..).zip(&now.leaves).map(|(index, leaf)| {
        let document = LeafDocument::decode(index, leaf).unwrap();
        serde_json::to_string(&document).unwrap()
    });
    let log = documents.collect::<Vec<_>>().join("\n");
    let known = old.state.audit_size();
    let told = log_copy::read_log_copy(log.as_bytes(), known, &BTreeMap::new()).unwrap();
    // As `cluster confirm-restore` sends them.
    let denials = told.denials(|_, _| true).unwrap().into_iter();
    let denials: Vec<_> = denials
        .map(|denial| LostDenial::from(wire::LostDenial::from(denial)))
        .collect();
    let mut replay =
        Replay::in_newest_format(old.state.clone(), &denials, now.timestamp()).unwrap();
    replay.begin_epoch(next_epoch(&replay.state)).unwrap();
    let mut cluster = old.clone();
    cluster.now = now.now + 1;
    cluster.index = replay.state.position().index;
    cluster.state = replay.state;
    cluster.leaves.extend(replay.leaves);
    (cluster, replay.manual_denials)
}

/// Like `restore`, with only the actions of what is left to an operator.
fn restored(old: &TestCluster, now: &TestCluster) -> (TestCluster, Vec<String>) {
    let (cluster, manual) = restore(old, now);
    (cluster, manual.into_iter().map(|one| one.action).collect())
}

#[test]
fn an_operator_whom_a_rule_keeps_out_stays_out_after_a_restore() {
    let mut old = TestCluster::with_governance();
    let sign_in = |cluster: &TestCluster| cluster.sign_in(1, &["group:admins"]);
    let first = sign_in(&old);
    old.accept(unidentified_actor(), first);
    let mut now = old.clone();
    let withhold = WithholdAccess {
        operator_id: id_from_byte(1),
        rule: "too-many-refusals".to_owned(),
    };
    now.accept(server_actor(1), Body::WithholdAccess(withhold));

    let (mut soon, _) = restored(&old, &now);
    let again = sign_in(&soon);
    soon.refuse(unidentified_actor(), again, Refusal::Suspended);

    now.sleep(HOUR);
    let (mut later, _) = restored(&old, &now);
    let again = sign_in(&later);
    later.accept(unidentified_actor(), again);
}

fn secret(cluster: &TestCluster, text: &str) -> KeyedSecret {
    KeyedSecret {
        sha256: sha256_of_text(text),
        created_at_ms: cluster.now,
        until_ms: cluster.now + HOUR,
    }
}

fn make_key(cluster: &mut TestCluster, byte: u8) {
    let key = ApiKey {
        id: id_from_byte(byte),
        label: "deployments".into(),
        secrets: vec![secret(cluster, "old")],
    };
    cluster.accept(
        local_actor(),
        Body::CreateApiKey(CreateApiKey { key: Some(key) }),
    );
}

fn put_issuer(cluster: &mut TestCluster, name: &str, audience: &str) {
    let issuer = mintmark_proto::mintmark::exchange::v1::TokenIssuer {
        name: name.to_owned(),
        platform: TokenPlatform::Github.into(),
        url: format!("https://{name}.example.org"),
        audience: audience.to_owned(),
        ..Default::default()
    };
    let put = PutTokenIssuer {
        issuer: Some(issuer),
        replace: true,
    };
    cluster.accept(local_actor(), Body::PutTokenIssuer(put));
}

#[test]
fn tokens_of_an_issuer_that_was_removed_or_changed_do_not_count_after_a_restore() {
    let mut old = TestCluster::with_governance();
    for name in ["removed", "changed", "kept", "replaced"] {
        put_issuer(&mut old, name, "old");
    }
    let mut now = old.clone();
    for name in ["removed", "replaced"] {
        let name = name.to_owned();
        now.accept(
            local_actor(),
            Body::RemoveTokenIssuer(RemoveTokenIssuer { name }),
        );
    }
    for name in ["changed", "replaced", "new"] {
        put_issuer(&mut now, name, "new");
    }
    let (restored, by_hand) = restored(&old, &now);
    let left = restored.state.token_issuers();
    let left: Vec<_> = left.map(|issuer| issuer.name.as_str()).collect();
    assert_eq!(left, ["kept"]);
    assert_eq!(by_hand, ["issuer.update", "issuer.update"]);
}

#[test]
fn secrets_that_were_deleted_withdrawn_or_replaced_are_so_after_a_restore() {
    let mut old = TestCluster::with_governance();
    let agent = "/spire/agent/test/a";
    old.create(entry("web", agent, "/web", &["unix:uid:1"]));
    let create = |cluster: &mut TestCluster, name: &str| {
        let secret = Some(Secret {
            name: name.to_owned(),
            scope: "/".to_owned(),
            ..Secret::default()
        });
        let value = Some(record(&format!("secret/{name}/1"), 1));
        let body = Body::CreateSecret(CreateSecret { secret, value });
        cluster.accept(local_actor(), body);
    };
    let change_access = |cluster: &mut TestCluster, name: &str, allow: bool| {
        let (name, entry_id) = (name.to_owned(), "web".to_owned());
        let body = Body::ChangeSecretAccess(ChangeSecretAccess {
            name,
            entry_id,
            allow,
        });
        cluster.accept(local_actor(), body);
    };
    let delete = |cluster: &mut TestCluster, name: &str| {
        let name = name.to_owned();
        cluster.accept(local_actor(), Body::DeleteSecret(DeleteSecret { name }));
    };
    let names = [
        "deleted",
        "again",
        "kept",
        "regained",
        "rotated",
        "withdrawn",
    ];
    for name in names {
        create(&mut old, name);
        change_access(&mut old, name, true);
    }
    let mut now = old.clone();
    delete(&mut now, "deleted");
    // Another secret took its name.
    delete(&mut now, "again");
    create(&mut now, "again");
    create(&mut now, "new");
    change_access(&mut now, "regained", false);
    change_access(&mut now, "regained", true);
    change_access(&mut now, "withdrawn", false);
    let rotation = Body::UpdateSecret(UpdateSecret {
        name: "rotated".to_owned(),
        value: Some(record("secret/rotated/2", 1)),
        ..UpdateSecret::default()
    });
    now.accept(local_actor(), rotation);
    let (restored, by_hand) = restored(&old, &now);
    let left = restored.state.secrets();
    let left = left.map(|one| (one.name.as_str(), one.entry_ids.len()));
    let left: Vec<_> = left.collect();
    assert_eq!(left, [("kept", 1), ("regained", 1), ("withdrawn", 0)]);
    assert_eq!(by_hand, ["secret.rotate", "secret.rotate"]);
}

#[test]
fn api_keys_that_were_revoked_or_got_a_new_secret_open_nothing_after_a_restore() {
    let mut old = TestCluster::with_governance();
    for byte in [1, 2, 3] {
        make_key(&mut old, byte);
    }
    let mut now = old.clone();
    now.accept(
        local_actor(),
        Body::RevokeApiKey(RevokeApiKey {
            id: id_from_byte(1),
        }),
    );
    let rotation = RotateApiKey {
        id: id_from_byte(2),
        secret: Some(secret(&now, "new")),
        old_until_ms: now.now,
    };
    now.accept(local_actor(), Body::RotateApiKey(rotation));
    let (restored, _) = restored(&old, &now);
    let left: Vec<_> = restored
        .state
        .api_keys()
        .map(|key| key.id.to_string())
        .collect();
    assert_eq!(left, [id_from_byte(3)]);
}

#[test]
fn grants_that_were_ended_or_cut_short_are_so_after_a_restore() {
    let mut old = TestCluster::with_governance();
    let (who, role) = (["group:a"], Role::Tenant);
    for byte in 1..=6 {
        old.accept(local_actor(), put_grant(grant(byte, &who, role, "/acme")));
    }
    let mut now = old.clone();
    now.accept(local_actor(), end_grant(1));
    let end = now.now + HOUR;
    let mut shorter = grant(2, &who, role, "/acme");
    shorter.until_ms = end;
    let narrower = grant(3, &who, role, "/acme/web");
    let of_others = grant(4, &["group:b"], role, "/acme");
    now.accept(local_actor(), end_grant(6));
    let recreated = grant(6, &["group:b"], role, "/acme");
    for changed in [shorter, narrower, of_others, recreated] {
        now.accept(local_actor(), put_grant(changed));
    }
    let (restored, _) = restored(&old, &now);
    let grant = |byte| restored.state.grant(&id_from_byte(byte).parse().unwrap());
    assert_eq!(grant(1), None);
    assert_eq!(grant(2).unwrap().until.unwrap().unix_millis(), end);
    assert_eq!(grant(3).unwrap().scope.as_str(), "/acme/web");
    assert_eq!(grant(4), None, "nobody can tell who still has it");
    assert!(grant(5).is_some());
    assert_eq!(grant(6), None, "it was ended, and its ID was reused");
}

#[test]
fn a_grant_that_lasts_longer_now_stays_as_it_was() {
    let mut old = TestCluster::with_governance();
    let mut made = grant(1, &["group:a"], Role::Tenant, "/acme");
    made.until_ms = old.now + HOUR;
    old.accept(local_actor(), put_grant(made.clone()));
    let mut now = old.clone();
    made.until_ms += HOUR;
    now.accept(local_actor(), put_grant(made));
    let (restored, _) = restored(&old, &now);
    let id = id_from_byte(1).parse().unwrap();
    assert_eq!(restored.state.grant(&id), old.state.grant(&id));
}

#[test]
fn operators_stay_suspended_and_their_names_erased() {
    let mut old = TestCluster::with_governance();
    for byte in [1, 2] {
        let person = format!("oidc:sub:{byte}");
        let sign_in = old.sign_in(byte, &["group:admins", &person]);
        old.accept(unidentified_actor(), sign_in);
    }
    let name = operator_name_vault_record(&id_from_byte(1).parse().unwrap());
    let record = Some(VaultRecord {
        name: name.clone(),
        ..record("", old.state.data_key_version().max(1))
    });
    old.accept(
        server_actor(1),
        Body::PutVaultRecord(PutVaultRecord { record }),
    );
    let mut now = old.clone();
    now.accept(local_actor(), set_suspended(1, true));
    now.accept(local_actor(), set_suspended(2, true));
    now.accept(local_actor(), set_suspended(2, false));
    now.accept(
        local_actor(),
        Body::EraseOperatorName(EraseOperatorName {
            id: id_from_byte(1),
        }),
    );
    // Signed in for the first time after the copy was made.
    let sign_in = now.sign_in(3, &["group:admins", "oidc:sub:3"]);
    now.accept(unidentified_actor(), sign_in);
    now.accept(local_actor(), set_suspended(3, true));
    let (restored, by_hand) = restored(&old, &now);
    let is_suspended = |byte| {
        let id = id_from_byte(byte).parse().unwrap();
        restored.state.operator(&id).unwrap().suspended
    };
    assert!(is_suspended(1) && !is_suspended(2));
    assert!(restored.state.vault_record(&name).is_none());
    assert_eq!(by_hand, ["operator.suspend"]);
}

fn federate(name: &str, url: &str, condition: Condition) -> Body {
    Body::PutFederation(PutFederation {
        trust_domain: name.to_owned(),
        endpoint: Some(BundleEndpoint {
            url: url.to_owned(),
            spiffe_id: String::new(),
        }),
        condition: condition.into(),
        ..PutFederation::default()
    })
}

#[test]
fn federations_that_were_ended_or_changed_are_over_after_a_restore() {
    let (first, second) = ("https://a.test/", "https://b.test/");
    let put = |name, url| federate(name, url, Condition::Unspecified);
    let mut old = TestCluster::with_governance();
    for name in ["kept.test", "ended.test", "moved.test"] {
        old.accept(local_actor(), put(name, first));
    }
    let mut now = old.clone();
    now.accept(local_actor(), put("moved.test", second));
    now.accept(local_actor(), put("late.test", first));
    for name in ["ended.test", "late.test"] {
        now.accept(local_actor(), ended_federation(name));
    }
    let (mut restored, by_hand) = restored(&old, &now);
    let left = restored.state.federated_domains();
    let left: Vec<_> = left.map(|one| one.trust_domain().to_string()).collect();
    assert_eq!(left, ["kept.test"]);
    assert_eq!(by_hand, ["federation.update"]);
    for name in ["ended.test", "late.test"] {
        let by_file = federate(name, first, Condition::NeverKnown);
        restored.refuse(server_actor(1), by_file, Refusal::Conflict);
    }
}

#[test]
fn removed_servers_and_stricter_settings_are_left_to_people() {
    let old = TestCluster::with_governance();
    let taint = |id: &str| LostDenial {
        action: "authority.revoke".into(),
        subject: id.into(),
        ..LostDenial::default()
    };
    let mut denied = PendingDenials::default();
    for id in ["x0", "never heard of"] {
        let step = denied.replay_step(&taint(id), &old.state, old.timestamp());
        assert_eq!(step, DenialReplayStep::Deferred);
    }
    assert_eq!(denied.authorities, ["x0", "never heard of"]);
    let mut now = old.clone();
    let gone = RemoveServer {
        node_id: 0,
        compromised: true,
    };
    now.accept(local_actor(), Body::RemoveServer(gone));
    let (cluster, by_hand) = restored(&old, &now);
    assert_eq!(by_hand, ["server.compromise"]);
    let leaves = cluster.decoded_leaves();
    let mut accepted = leaves.iter().filter(|leaf| leaf.decision == "accepted");
    assert!(accepted.any(|leaf| leaf.action == "server.compromise"));
}

#[test]
fn a_file_recreates_a_federation_that_the_backup_lacks_only_if_it_never_changed() {
    let old = TestCluster::with_governance();
    let by_file = || federate("late.test", "https://a.test/", Condition::NeverKnown);
    let mut now = old.clone();
    now.accept(server_actor(1), by_file());
    let (mut unchanged, by_hand) = restored(&old, &now);
    assert!(by_hand.is_empty(), "{by_hand:?}");
    unchanged.accept(server_actor(1), by_file());

    let moved = federate("late.test", "https://b.test/", Condition::Unspecified);
    now.accept(local_actor(), moved);
    let (mut changed, by_hand) = restored(&old, &now);
    assert_eq!(by_hand, ["federation.update"]);
    changed.refuse(server_actor(1), by_file(), Refusal::Conflict);
}

#[test]
fn the_trust_domain_key_is_replaced_if_a_compromised_server_was_still_leaving() {
    for compromised in [false, true] {
        let mut old = TestCluster::with_governance();
        let admit = AdmitServer {
            server: Some(server(0, "two")),
            ..AdmitServer::default()
        };
        old.accept(server_actor(1), Body::AdmitServer(admit));
        old.accept(
            local_actor(),
            Body::RemoveServer(RemoveServer {
                node_id: 2,
                compromised,
            }),
        );
        let mut epoch = next_epoch(&old.state);
        epoch.only_server = Some(server(old.state.first_server_id(epoch.epoch), "new"));
        let mut replay = Replay::in_newest_format(old.state.clone(), &[], old.timestamp()).unwrap();
        replay.begin_epoch(epoch).unwrap();
        assert_eq!(replay.state.is_pin_about_to_change(), compromised);
    }
}
