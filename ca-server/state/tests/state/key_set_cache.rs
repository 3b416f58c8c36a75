//! JWT keys are rotated at the pace of verifiers that cache the OpenID key set.

use std::time::Duration;

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSettings, Intent, RaiseFormat, Refusal, ReplaceAuthorities, TaintAuthority, intent,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, JwtKey, Settings};
use mintmark_queries::key_set_cache::key_set_max_age;
use mintmark_queries::rotation::{RotationStep, due_steps};
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::*;

use crate::replacement::{progress_of, take};

const JWT: AuthorityKind = AuthorityKind::Jwt;
const SECOND: i64 = 1_000;

fn change(cluster: &mut TestCluster, edit: fn(&mut Settings)) {
    let mut settings = cluster.state.settings().unwrap().clone();
    edit(&mut settings);
    let change = ChangeSettings {
        settings: Some(settings),
        expected_revision: 0,
    };
    cluster.accept(local_actor(), Body::ChangeSettings(change));
}

fn issuer() -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_NEWEST;
    cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
    change(&mut cluster, |all| {
        all.jwt_issuer = "https://id.example.org".into()
    });
    cluster
}

fn publish(cluster: &mut TestCluster, kind: AuthorityKind) {
    let mut prepare = cluster.prepare("next", kind, 2);
    let lifetime = mintmark_state::new_authority_lifetime(cluster.state.settings().unwrap(), kind);
    if let Body::PrepareAuthority(body) = &mut prepare {
        let expiry = cluster.timestamp().saturating_add(lifetime);
        body.authority.as_mut().unwrap().not_after_ms = expiry.unix_millis();
    }
    for body in [
        prepare,
        prove_authority("next", 1),
        publish_authority("next"),
    ] {
        cluster.accept(server_actor(1), body);
    }
    let sequence = cluster.state.bundle_sequence();
    cluster.accept(
        server_actor(1),
        acknowledge("/spire/agent/test/a", sequence),
    );
}

fn rotate(cluster: &mut TestCluster, kind: AuthorityKind) {
    let body = ReplaceAuthorities {
        kinds: vec![kind.into()],
        keep_old: false,
        deadline_seconds: 10,
    };
    cluster.accept(local_actor(), Body::ReplaceAuthorities(body));
    publish(cluster, kind);
}

/// Returns the next step other than a preparation, and the seconds until it was due.
fn await_step(cluster: &mut TestCluster) -> (RotationStep, u64) {
    let found = (0..1_000).find_map(|seconds| {
        let mut steps = due_steps(&cluster.state, 1, cluster.timestamp()).into_iter();
        let step = steps.find(|step| !matches!(step, RotationStep::Prepare { .. }));
        if step.is_none() {
            cluster.sleep(SECOND);
        }
        Some((step?, seconds))
    });
    found.unwrap()
}

fn seconds_until_activation(cluster: &mut TestCluster) -> u64 {
    let (step, seconds) = await_step(cluster);
    assert!(matches!(step, RotationStep::Activate { .. }), "{step:?}");
    take(cluster, &step, 0);
    seconds
}

fn max_age(cluster: &TestCluster, state_age: u64) -> Option<u64> {
    let state_age = Duration::from_secs(state_age);
    key_set_max_age(&cluster.state, state_age, cluster.timestamp()).map(|age| age.as_secs())
}

#[test]
fn a_manual_rotation_waits_for_caches_and_then_for_tokens() {
    let mut cluster = issuer();
    rotate(&mut cluster, JWT);
    cluster.sleep(5 * MINUTE);
    let progress = progress_of(&cluster).remove(0);
    assert_eq!(progress.waiting_for, ["cached key sets to expire"]);
    assert!(!progress.is_stalled);
    let token = Intent {
        kind: intent::Kind::Jwt.into(),
        serial: Vec::new(),
        spki_sha256: Vec::new(),
        authority_id: "j0".into(),
        not_after_ms: cluster.now + MINUTE,
        audience_sha256: sha256_of_text("audience"),
        ..cluster.mint_intent("/web")
    };
    let expiry_ms = token.not_after_ms;
    assert_eq!(
        cluster.issue_by(local_actor(), token).refusal(),
        Refusal::Unspecified
    );
    assert_eq!(seconds_until_activation(&mut cluster), 10);

    let (taint, _) = await_step(&mut cluster);
    assert!(matches!(taint, RotationStep::Taint { .. }), "{taint:?}");
    assert!(cluster.now > expiry_ms);
    take(&mut cluster, &taint, 0);
    assert_eq!(
        await_step(&mut cluster),
        (RotationStep::Retire { id: "j0".into() }, 0)
    );
}

#[test]
fn only_the_untainted_jwt_key_of_an_issuer_waits() {
    let mut x509 = issuer();
    rotate(&mut x509, AuthorityKind::X509);
    let mut private = issuer();
    change(&mut private, |all| all.jwt_issuer.clear());
    rotate(&mut private, JWT);
    let mut leaked = issuer();
    rotate(&mut leaked, JWT);
    let taint = TaintAuthority {
        authority_id: "j0".into(),
        spread_seconds: 0,
    };
    leaked.accept(local_actor(), Body::TaintAuthority(taint));
    assert_eq!(max_age(&leaked, 0), Some(0));
    for mut cluster in [x509, private, leaked] {
        assert_eq!(seconds_until_activation(&mut cluster), 0);
    }
}

#[test]
fn new_settings_do_not_shorten_the_wait() {
    let mut cluster = issuer();
    change(&mut cluster, |all| {
        all.jwt_key = JwtKey::Es256.into();
        all.jwt_key_life_seconds = 90 * 86_400;
    });
    publish(&mut cluster, JWT);
    assert_eq!(seconds_until_activation(&mut cluster), 310);

    let mut cluster = issuer();
    change(&mut cluster, |all| {
        all.ca_ttl_seconds = 1_800;
        (all.x509_svid_ttl_seconds, all.agent_svid_ttl_seconds) = (300, 300);
    });
    assert_eq!(max_age(&cluster, 0), Some(180));
    rotate(&mut cluster, JWT);
    assert_eq!(seconds_until_activation(&mut cluster), 310);
}

#[test]
fn a_late_successor_signs_after_caches_expire_and_before_the_old_key_does() {
    for left in (0..900_u32).step_by(60) {
        let mut cluster = issuer();
        cluster.sleep(24 * HOUR - i64::from(left) * SECOND);
        let promised = max_age(&cluster, 0).unwrap();
        publish(&mut cluster, JWT);
        let waited = seconds_until_activation(&mut cluster);
        assert!(
            (promised..=left.into()).contains(&waited),
            "{left} s left: {promised}, {waited}"
        );
    }
}

#[test]
fn a_server_without_a_quorum_counts_the_cache_period_down() {
    let cluster = issuer();
    let ages = [0, 100, 301].map(|state_age| max_age(&cluster, state_age));
    assert_eq!(ages, [Some(300), Some(200), None]);
}
