#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    BanAgent, CreateEntries, DeleteEntries, EvictAgent, TaintAuthority, UpdateEntries,
    update_entries::Update,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, Entry, Selector};

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::bundle::{Bundle, BundleCertificate, BundleSet};
use mintmark_identity::clock::ManualClock;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::entry::{FixedClaims, FixedSubject};
use mintmark_identity::svid::x509::self_signed_authority;
use mintmark_identity::svid::x509::{CaCertificate, CaSubject, Serial};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;

use super::*;
use crate::issuance::IssueError;
use crate::issuance::prepared::IssuingAuthority;
use crate::issuance::subject::ResolvedSubject;
use crate::testing::{START_TIME, TestSigner, new_csr};

const WEB: &str = "spiffe://example.org/web";

struct TestIntent(Intent);

impl PreparedSvid for TestIntent {
    fn intent(&self) -> &Intent {
        &self.0
    }
}

/// The present of a machine that never slept.
fn now() -> BootInstant {
    BootInstant::now(&ManualClock::default())
}

fn authority(server: &TestSigner) -> String {
    let consensus = &server.consensus;
    consensus.read(|state| {
        state
            .active_authority(AuthorityKind::X509)
            .unwrap()
            .id
            .clone()
    })
}

fn committed(server: &TestSigner, subject: intent::Subject, agent: &str) -> Committed<TestIntent> {
    let intent = Intent {
        subject: Some(subject),
        spiffe_id: WEB.to_owned(),
        requesting_agent: agent.to_owned(),
        authority_id: authority(server),
        ..Intent::default()
    };
    Committed::accepted(TestIntent(intent), now())
}

fn minted(server: &TestSigner) -> Committed<TestIntent> {
    committed(server, intent::Subject::AdminMint(intent::AdminMint {}), "")
}

fn healthy_quorum() -> QuorumStatus {
    QuorumStatus {
        time_since_quorum: Some(Duration::ZERO),
        clock: ClockState::Good(ClockOffset(0)),
        monotonic_now: now(),
        wall_clock_now: START_TIME,
    }
}

fn rechecked(
    server: &TestSigner,
    committed: &Committed<TestIntent>,
    contact: QuorumStatus,
) -> Result<(), ReleaseError> {
    let consensus = &server.consensus;
    consensus.read(|state| check_still_allowed(committed, state, contact))
}

#[tokio::test(start_paused = true)]
async fn nothing_is_signed_after_a_second_without_quorum_contact() {
    let fixture = TestSigner::issuing(false).await;
    let after = |time_since_quorum| {
        let contact = QuorumStatus {
            time_since_quorum,
            ..healthy_quorum()
        };
        rechecked(&fixture, &minted(&fixture), contact)
    };
    assert!(after(Some(Duration::from_secs(1))).is_ok());
    for age in [None, Some(Duration::from_millis(1_001))] {
        let refused = after(age);
        assert!(
            matches!(refused, Err(ReleaseError::NoRecentQuorumContact(_))),
            "{refused:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_acceptance_of_more_than_five_seconds_ago_is_not_signed() {
    let fixture = TestSigner::issuing(false).await;
    let committed = minted(&fixture);
    tokio::time::advance(Duration::from_secs(5)).await;
    rechecked(&fixture, &committed, healthy_quorum()).unwrap();
    tokio::time::advance(Duration::from_millis(1)).await;
    let refused = rechecked(&fixture, &committed, healthy_quorum());
    assert!(
        matches!(refused, Err(ReleaseError::AcceptedIntentTooOld(_))),
        "{refused:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_server_whose_clock_is_not_known_to_be_good_does_not_sign() {
    let fixture = TestSigner::issuing(false).await;
    let with = |clock| {
        let contact = QuorumStatus {
            clock,
            ..healthy_quorum()
        };
        rechecked(&fixture, &minted(&fixture), contact)
    };
    assert!(with(ClockState::Good(ClockOffset(-5_000))).is_ok());
    let skewed = with(ClockState::Skewed(ClockOffset(5_001)));
    assert!(
        matches!(skewed, Err(ReleaseError::ClockSkew(ClockOffset(5_001)))),
        "{skewed:?}"
    );
    let unknown = with(ClockState::Unknown);
    assert!(
        matches!(unknown, Err(ReleaseError::ClockUnknown)),
        "{unknown:?}"
    );
}

fn denied(outcome: Result<(), ReleaseError>) -> &'static str {
    match outcome {
        Err(ReleaseError::DeniedAfterCommit(why)) => why,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn what_was_denied_after_its_acceptance_is_not_signed() {
    let fixture = TestSigner::issuing(false).await;
    let (banned, evicted) = (fixture.join("banned").await, fixture.join("evicted").await);
    let entries = [("b", &banned), ("e", &evicted)].map(|(id, parent)| Entry {
        id: id.into(),
        ..entry(parent, WEB)
    });
    let create = CreateEntries {
        entries: entries.into(),
    };
    fixture.apply(Body::CreateEntries(create)).await;
    let (banned, evicted) = (banned.to_string(), evicted.to_string());
    let of = |agent: &str| {
        let subject = intent::AgentSubject {
            agent_id: agent.to_owned(),
            presented_serial: Vec::new(),
        };
        committed(&fixture, intent::Subject::Agent(subject), "")
    };
    let entry = |agent: &str| {
        let id = if agent == banned { "b" } else { "e" };
        let subject = intent::EntrySubject {
            id: id.into(),
            revision: 1,
        };
        committed(&fixture, intent::Subject::Entry(subject), agent)
    };
    for one in [
        of(&banned),
        of(&evicted),
        entry(&banned),
        entry(&evicted),
        minted(&fixture),
    ] {
        rechecked(&fixture, &one, healthy_quorum()).unwrap();
    }

    let ban = BanAgent {
        agent_id: banned.clone(),
    };
    fixture.apply(Body::BanAgent(ban)).await;
    for one in [of(&banned), entry(&banned)] {
        let why = denied(rechecked(&fixture, &one, healthy_quorum()));
        assert_eq!(why, "the agent was banned or evicted");
    }
    rechecked(&fixture, &entry(&evicted), healthy_quorum()).unwrap();
    let delete = DeleteEntries {
        ids: vec!["e".into()],
    };
    fixture.apply(Body::DeleteEntries(delete)).await;
    let why = denied(rechecked(&fixture, &entry(&evicted), healthy_quorum()));
    assert_eq!(why, "the entry was deleted");
    let evict = EvictAgent {
        agent_id: evicted.clone(),
    };
    fixture.apply(Body::EvictAgent(evict)).await;
    let why = denied(rechecked(&fixture, &of(&evicted), healthy_quorum()));
    assert_eq!(why, "the agent was banned or evicted");
}

#[tokio::test(start_paused = true)]
async fn an_authority_that_was_tainted_after_the_acceptance_does_not_sign() {
    let fixture = TestSigner::issuing(false).await;
    let committed = minted(&fixture);
    let taint = TaintAuthority {
        authority_id: authority(&fixture),
        spread_seconds: 0,
    };
    fixture.apply(Body::TaintAuthority(taint)).await;
    let why = denied(rechecked(&fixture, &committed, healthy_quorum()));
    assert_eq!(why, "the authority is no longer active");
}

fn entry(parent: &SpiffeId, spiffe_id: &str) -> Entry {
    Entry {
        id: "e".into(),
        spiffe_id: spiffe_id.into(),
        parent_id: parent.to_string(),
        selectors: vec![Selector {
            kind: "unix".into(),
            value: "uid:1".into(),
        }],
        ..Entry::default()
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_signed_for_an_entry_that_moved_or_gives_another_identity_since() {
    let fixture = TestSigner::issuing(false).await;
    let (agent, other) = (fixture.join("a").await, fixture.join("b").await);
    let (db, web) = ("spiffe://example.org/db", "spiffe://example.org/web");
    let create = CreateEntries {
        entries: vec![entry(&agent, db)],
    };
    fixture.apply(Body::CreateEntries(create)).await;
    let consensus = &fixture.consensus;
    let active = consensus.read(|state| {
        let active = state.active_authority(AuthorityKind::X509).unwrap();
        active.id.clone()
    });
    let intent = Intent {
        authority_id: active,
        requesting_agent: agent.to_string(),
        spiffe_id: db.into(),
        subject: Some(intent::Subject::Entry(intent::EntrySubject {
            id: "e".into(),
            revision: 1,
        })),
        ..Intent::default()
    };
    let check = || consensus.read(|state| check_subject(&intent, state, START_TIME));
    check().unwrap();
    for (changed, holds) in [
        (entry(&other, db), false),
        (entry(&agent, db), true),
        (entry(&agent, web), false),
    ] {
        let id = EntryId::parse("e").unwrap();
        let revision = consensus.read(|state| state.entry(&id).unwrap().revision);
        let update = UpdateEntries {
            updates: vec![Update {
                expected_revision: revision,
                entry: Some(changed),
            }],
        };
        fixture.apply(Body::UpdateEntries(update)).await;
        assert_eq!(check().is_ok(), holds);
    }
}

/// A certificate that was agreed on, and the bundle that verifies it.
fn agreed(entropy: &SeededEntropy) -> (PreparedX509, BundleSet) {
    agreed_at(START_TIME, entropy)
}

/// The same by a clock that may differ from the one that made the authority, at [`START_TIME`].
fn agreed_at(now: Timestamp, entropy: &SeededEntropy) -> (PreparedX509, BundleSet) {
    let subject = intent::Subject::AdminMint(intent::AdminMint {});
    prepare_for(subject, now, entropy).unwrap()
}

/// A certificate for an hour from `now`, by an authority that lives for a day from [`START_TIME`].
fn prepare_for(
    subject: intent::Subject,
    now: Timestamp,
    entropy: &SeededEntropy,
) -> Result<(PreparedX509, BundleSet), IssueError> {
    let domain = TrustDomain::parse("example.org").unwrap();
    let key = AuthorityKey::generate(false).unwrap();
    let validity = Validity::issued_at(START_TIME, Duration::from_secs(86_400));
    let serial = Serial::draw(entropy);
    let certificate =
        self_signed_authority(&domain, &key, serial, validity, &CaSubject::default()).unwrap();
    let authority = CaCertificate::parse(&certificate).unwrap();
    let resolved = ResolvedSubject {
        key_type: None,
        require_post_quantum: false,
        jwt_claims: FixedClaims::default(),
        x509_subject: FixedSubject::default(),
        spiffe_id: SpiffeId::parse(WEB).unwrap(),
        validity: Validity::issued_at(now, Duration::from_secs(3_600)),
        dns_names: Vec::new(),
        subject,
        requesting_agent: String::new(),
        on_behalf_of: None,
        include_jti: false,
        hint: String::new(),
    };
    let issuing = IssuingAuthority {
        authority_id: authority.id().to_owned(),
        key: std::sync::Arc::new(key),
        intermediates: Vec::new(),
    };
    let csr = new_csr();
    let serial = Serial::draw(entropy);
    let prepared = PreparedX509::build(&resolved, &csr, issuing, &authority, serial)?;
    let mut bundle = Bundle::empty(domain);
    bundle
        .x509
        .push(BundleCertificate::parse(&certificate).unwrap());
    Ok((prepared, [bundle].into_iter().collect()))
}

#[test]
fn a_pod_gets_no_certificate_that_the_end_of_the_authority_cuts_below_an_hour() {
    let entropy = SeededEntropy::new(5);
    let pod = || intent::Subject::Pod(intent::PodSubject::default());
    // With the backdate, exactly an hour is left.
    let last = START_TIME.saturating_add(Duration::from_secs(86_400 - 3_590));
    let (prepared, _) = prepare_for(pod(), last, &entropy).unwrap();
    assert_eq!(prepared.validity.lifetime(), Duration::from_hours(1));

    let late = last.saturating_add(Duration::from_secs(1));
    let Err(error) = prepare_for(pod(), late, &entropy) else {
        panic!("a certificate was prepared");
    };
    assert!(
        error.to_string().contains("until 2026-11-25T11:00:00"),
        "{error}"
    );
    // Others take what is left.
    let (prepared, _) = agreed_at(late, &entropy);
    assert_eq!(prepared.validity.lifetime(), Duration::from_secs(3_599));
}

#[tokio::test(start_paused = true)]
async fn a_clock_that_is_a_little_behind_signs_with_an_authority_that_is_new() {
    let behind = START_TIME.saturating_sub(Duration::from_secs(4));
    let (prepared, bundles) = agreed_at(behind, &SeededEntropy::new(4));
    let accepted = Committed::accepted(prepared, now());
    let signed = sign_x509(accepted, &mut X509SvidVerifier::new(&bundles), behind).unwrap();
    assert_eq!(signed.spiffe_id.as_str(), WEB);
}

#[tokio::test(start_paused = true)]
async fn a_certificate_that_the_server_itself_would_refuse_is_not_released() {
    let entropy = SeededEntropy::new(3);
    let accepted = |prepared| Committed::accepted(prepared, now());
    let (prepared, bundles) = agreed(&entropy);
    let signed = sign_x509(
        accepted(prepared),
        &mut X509SvidVerifier::new(&bundles),
        START_TIME,
    )
    .unwrap();
    assert_eq!(signed.spiffe_id.as_str(), WEB);

    let (mut other_hash, bundles) = agreed(&entropy);
    other_hash.intent.svid_hash = vec![7; 32];
    let (mut other_name, of_name) = agreed(&entropy);
    other_name.spiffe_id = SpiffeId::parse("spiffe://example.org/db").unwrap();
    let (mut other_key, of_key) = agreed(&entropy);
    other_key.public_key_spki = vec![7];
    let (strange, _) = agreed(&entropy);
    for (prepared, bundles, why) in [
        (
            other_hash,
            bundles,
            "its hash does not match the committed hash",
        ),
        (other_name, of_name, "it has a different SPIFFE ID"),
        (other_key, of_key, "it has a different public key"),
        (strange, BundleSet::new(), ""),
    ] {
        let error = sign_x509(
            accepted(prepared),
            &mut X509SvidVerifier::new(&bundles),
            START_TIME,
        )
        .unwrap_err();
        assert!(error.to_string().contains(why), "{error}");
        assert!(matches!(error, ReleaseError::SelfCheck(_)), "{error}");
    }
}
