//! Authorities that a restore has lost come back into the bundle when the trust-domain key vouches for them.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    AdoptAuthorities, BeginEpoch, RaiseFormat, Refusal, RetireAuthority,
};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState, LogKey};
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_NEWEST, FORMAT_RELEASE_0_3};
use mintmark_tlog::note::NoteSigner;

/// Sequence of a bundle from the time that is lost.
const LOST: u64 = (1 << 40) + 100;

/// A cluster of this format that went on from a backup, and authorities that signed since.
fn restored(format: u32, revoked: &[&str]) -> (TestCluster, Vec<Authority>) {
    let mut cluster = TestCluster::with_authorities();
    cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
    let lost = vec![
        cluster.authority("x1", AuthorityKind::X509, 2),
        cluster.authority("j1", AuthorityKind::Jwt, 3),
    ];
    let origin = format!("{TRUST_DOMAIN}/audit/2-0a0b0c0d");
    let signer = NoteSigner::from_seed(&origin, &[8; 32]).unwrap();
    let body = BeginEpoch {
        epoch: 2,
        ground: "restored".into(),
        known_until_ms: cluster.now,
        log_key: Some(LogKey {
            public_key: signer.verifier().public_key().to_vec(),
            origin,
            vault_record: "log".into(),
        }),
        log_key_record: Some(record("log", 1)),
        revoked_authorities: revoked.iter().map(|id| (*id).to_owned()).collect(),
        ..BeginEpoch::default()
    };
    cluster.accept(local_actor(), Body::BeginEpoch(body));
    (cluster, lost)
}

fn adopt(authorities: &[Authority]) -> Body {
    Body::AdoptAuthorities(AdoptAuthorities {
        authorities: authorities.to_vec(),
        bundle_sequence: LOST,
    })
}

#[test]
fn lost_authorities_are_trusted_until_their_svids_expire_and_sign_nothing() {
    let (mut cluster, lost) = restored(FORMAT_NEWEST, &[]);
    let before = cluster.state.bundle_sequence();
    cluster.accept(server_actor(1), adopt(&lost));
    let bundle = cluster.state.trust_bundle().unwrap();
    assert_eq!((bundle.x509.len(), bundle.jwt.len()), (2, 2));
    assert!(cluster.state.bundle_sequence() > before);
    let active = cluster.state.authority("x0").unwrap();
    assert_eq!(active.state(), AuthorityState::Active);
    let back = cluster.state.authority("x1").unwrap().clone();
    assert_eq!(back.state(), AuthorityState::Old);
    let retire = || {
        Body::RetireAuthority(RetireAuthority {
            authority_id: "x1".into(),
        })
    };
    cluster.refuse(server_actor(1), retire(), Refusal::Conflict);
    cluster.refuse(server_actor(1), adopt(&lost), Refusal::Conflict);
    cluster.now = back.not_after_ms + 1;
    cluster.accept(server_actor(1), retire());
    cluster.refuse(server_actor(1), adopt(&lost), Refusal::Conflict);
}

#[test]
fn an_authority_revoked_in_the_lost_period_is_not_adopted() {
    let (mut cluster, lost) = restored(FORMAT_NEWEST, &["x1"]);
    cluster.accept(server_actor(1), adopt(&lost));
    assert!(cluster.state.authority("x1").is_none());
    assert!(cluster.state.authority("j1").is_some());
    let tainted = Authority {
        tainted: true,
        ..cluster.authority("x2", AuthorityKind::X509, 4)
    };
    cluster.refuse(server_actor(1), adopt(&[tainted]), Refusal::Conflict);
}

#[test]
fn what_was_forgotten_on_purpose_does_not_come_back() {
    let (mut cluster, lost) = restored(FORMAT_NEWEST, &[]);
    let known = cluster.state.epoch_start().unwrap().known_bundle_sequence;
    assert!(known > 1 << 40 && !cluster.state.may_have_lost_bundle(known));
    let before = AdoptAuthorities {
        authorities: lost,
        bundle_sequence: known,
    };
    let before = Body::AdoptAuthorities(before);
    cluster.refuse(server_actor(1), before, Refusal::Conflict);
}

#[test]
fn nothing_comes_back_without_a_restore_or_in_an_earlier_format() {
    let (mut cluster, lost) = restored(FORMAT_RELEASE_0_3 - 1, &["x1"]);
    assert_eq!(
        cluster.state.epoch_start().unwrap().denied_authorities,
        Vec::<String>::new()
    );
    cluster.refuse(server_actor(1), adopt(&lost), Refusal::Format);
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_NEWEST;
    cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
    cluster.refuse(server_actor(1), adopt(&lost), Refusal::Conflict);
}

#[test]
fn a_published_authority_stays_until_the_svids_of_the_lost_period_have_expired() {
    let mut cluster = TestCluster::with_authorities();
    let format = FORMAT_NEWEST;
    cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
    cluster.accept(
        server_actor(1),
        cluster.prepare("x1", AuthorityKind::X509, 2),
    );
    cluster.accept(server_actor(1), publish_authority("x1"));
    cluster.sleep(2 * HOUR);
    cluster.accept(local_actor(), Body::BeginEpoch(next_epoch(&cluster.state)));
    let active = cluster.state.authority("x0").unwrap();
    assert!(active.last_svid_not_after_ms >= cluster.now + HOUR);

    let retire = Body::RetireAuthority(RetireAuthority {
        authority_id: "x1".into(),
    });
    cluster.sleep(HOUR);
    cluster.refuse(server_actor(1), retire.clone(), Refusal::Conflict);
    assert_eq!(cluster.state.trust_bundle().unwrap().x509.len(), 2);
    cluster.sleep(4 * HOUR);
    cluster.accept(server_actor(1), retire);
}

#[test]
fn a_successor_in_the_backup_stays_trusted_because_it_may_have_signed_since() {
    for is_published in [false, true] {
        let mut cluster = TestCluster::with_authorities();
        let format = FORMAT_NEWEST;
        cluster.accept(local_actor(), Body::RaiseFormat(RaiseFormat { format }));
        let prepare = cluster.prepare("x1", AuthorityKind::X509, 2);
        cluster.accept(server_actor(1), prepare);
        if is_published {
            cluster.accept(server_actor(1), publish_authority("x1"));
        }
        let epoch = next_epoch(&cluster.state);
        cluster.accept(local_actor(), Body::BeginEpoch(epoch));
        assert_eq!(cluster.state.trust_bundle().unwrap().x509.len(), 2);
        let authority_id = "x1".into();
        let retire = Body::RetireAuthority(RetireAuthority { authority_id });
        cluster.refuse(server_actor(1), retire, Refusal::Conflict);
    }
}
