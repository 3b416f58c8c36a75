//! Tests how often bundle endpoints are polled, and how their responses are handled.
#![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

use mintmark_consensus::ProposeError;
use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::svid::x509::authority::post_quantum_authority;
use mintmark_identity::svid::x509::{CaSubject, Serial};
use mintmark_identity::validity::Validity;
use mintmark_proto::legacy_messages::is_trust_problem;
use mintmark_proto::mintmark::raft::v1::{PutFederation, RaiseFormat, RemoveFederation};
use mintmark_proto::mintmark::state::v1::BundleEndpoint as EndpointRecord;
use mintmark_runtime::task::Tasks;
use mintmark_signer::testing::TestSigner;
use mintmark_state::FORMAT_NEWEST;
use mintmark_state::testing::local_actor;

use super::*;
use crate::settings::FetchSettings;
use crate::testing::{FakeAuthority, FakeEndpoint, PARTNER_TRUST_DOMAIN, VALIDITY_YEARS};

const ID: &str = "spiffe://partner.test/spire/server";
/// The refresh hint in the partner's bundles.
const HINT: Duration = Duration::from_secs(60);

/// A server that federates with one partner.
struct World {
    server: TestSigner,
    tasks: Tasks,
    authority: FakeAuthority,
    endpoint: FakeEndpoint,
}

fn put(domain: &str, endpoint_id: &str, bundle: Vec<u8>) -> command::Body {
    let endpoint = (!endpoint_id.is_empty()).then(|| EndpointRecord {
        url: "https://ca.partner.test/".to_owned(),
        spiffe_id: endpoint_id.to_owned(),
    });
    command::Body::PutFederation(PutFederation {
        trust_domain: domain.to_owned(),
        endpoint,
        bundle,
        ..PutFederation::default()
    })
}

impl World {
    async fn new() -> Self {
        Self::in_format(FORMAT_NEWEST).await
    }

    async fn in_format(format: u32) -> Self {
        let (server, tasks) = (TestSigner::new().await, Tasks::new());
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        let authority = FakeAuthority::new();
        let machine = (&server.host, &tasks);
        let (place, shown) = (("ca.partner.test", 443), authority.sign(ID, VALIDITY_YEARS));
        let bundle = authority.bundle(PARTNER_TRUST_DOMAIN, 1);
        let endpoint = FakeEndpoint::start(machine, place, shown, &bundle).await;
        server
            .apply(put(PARTNER_TRUST_DOMAIN, ID, bundle.to_document()))
            .await;
        let world = Self {
            server,
            tasks,
            authority,
            endpoint,
        };
        world.offer(&world.authority, 2);
        world
    }

    /// Sets the bundle that the endpoint serves.
    fn offer(&self, authority: &FakeAuthority, sequence: u64) {
        let bundle = Bundle {
            refresh_hint: Some(HINT),
            ..authority.bundle(PARTNER_TRUST_DOMAIN, sequence)
        };
        self.endpoint.behaviour().body = bundle.to_document();
    }

    fn bundle_refresher(&self) -> BundleRefresher {
        BundleRefresher {
            consensus: self.server.consensus.clone(),
            fetcher: BundleFetcher {
                host: self.server.host.clone(),
                settings: FetchSettings::default(),
            },
        }
    }

    async fn refresh(&self) -> Result<(), RefreshError> {
        let domain = TrustDomain::parse(PARTNER_TRUST_DOMAIN).unwrap();
        self.bundle_refresher().refresh(&domain).await
    }

    /// Number of the known bundle, and the last problem.
    fn known(&self) -> (Option<u64>, String) {
        let domain = TrustDomain::parse(PARTNER_TRUST_DOMAIN).unwrap();
        self.server.consensus.read(|state| {
            let known = state.federated_domain(&domain).unwrap();
            let sequence = known.bundle().and_then(|bundle| bundle.sequence);
            (sequence, known.record().problem.clone())
        })
    }

    /// How often the endpoint is asked in that time.
    async fn asked_in(&self, periods: u32) -> u32 {
        self.endpoint.behaviour().request_count = 0;
        tokio::time::sleep(HINT * periods).await;
        self.endpoint.behaviour().request_count
    }
}

#[tokio::test(start_paused = true)]
async fn fed_04_05_54_55_an_endpoint_is_asked_as_often_as_its_bundle_wants_and_no_more_when_it_fails()
 {
    let world = Box::pin(World::new()).await;
    let running = world.bundle_refresher().clone();
    let running = running.run(world.tasks.cancellation_token());
    world.tasks.spawn("refresher", running);
    tokio::time::sleep(HINT).await;
    assert_eq!(world.known(), (Some(2), String::new()));
    let request_count = world.asked_in(10).await;
    assert!((9..=12).contains(&request_count), "{request_count}");

    world.endpoint.behaviour().status = 500;
    let request_count = world.asked_in(20).await;
    assert!((4..=10).contains(&request_count), "{request_count}");
    let (sequence, problem) = world.known();
    assert_eq!(sequence, Some(2), "the last bundle stays");
    assert!(problem.contains("500"), "{problem}");
    assert!(problem.contains("MM-1393"), "{problem}");
    assert!(!is_trust_problem(&problem));

    world.endpoint.behaviour().status = 200;
    world.offer(&world.authority, 3);
    tokio::time::sleep(HINT * 5).await;
    assert_eq!(world.known(), (Some(3), String::new()));

    let end = RemoveFederation {
        trust_domain: PARTNER_TRUST_DOMAIN.to_owned(),
        ..RemoveFederation::default()
    };
    let end = command::Body::RemoveFederation(end);
    world.server.apply(end).await;
    assert_eq!(world.asked_in(10).await, 0, "nobody asks any more");
}

#[tokio::test(start_paused = true)]
async fn fed_47_the_last_bundle_says_who_the_endpoint_is() {
    let world = Box::pin(World::new()).await;
    let next = FakeAuthority::new();
    let mut both = world.authority.bundle(PARTNER_TRUST_DOMAIN, 3);
    both.x509.extend(next.bundle(PARTNER_TRUST_DOMAIN, 0).x509);
    world.endpoint.behaviour().body = both.to_document();
    world.refresh().await.unwrap();
    world.endpoint.behaviour().certificate = next.sign(ID, VALIDITY_YEARS);
    world.offer(&next, 4);
    world.refresh().await.unwrap();
    world.endpoint.behaviour().certificate = world.authority.sign(ID, VALIDITY_YEARS);
    let refused = world.refresh().await;
    assert!(
        matches!(refused, Err(RefreshError::Fetch(_))),
        "{refused:?}"
    );
    let (_, problem) = world.known();
    assert!(is_trust_problem(&problem), "{problem}");
}

#[test]
fn quoted_text_cannot_imitate_a_trust_problem() {
    let quoted = format!("{}: UnknownIssuer", code::PARTNER_UNTRUSTED);
    let problem = RefreshError::NotRecorded(quoted);
    for prefix in [String::new(), format!("{}: ", code::BUNDLE_NOT_REFRESHED)] {
        assert!(!is_trust_problem(&format!("{prefix}{problem}")));
        assert!(
            is_trust_problem(&format!("{prefix}UnknownIssuer")),
            "an older server"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_older_bundle_is_refused_and_an_operator_hears_of_it() {
    let world = Box::pin(World::new()).await;
    world.offer(&world.authority, 7);
    world.refresh().await.unwrap();
    world.offer(&world.authority, 6);
    let refused = world.refresh().await;
    assert!(matches!(
        refused,
        Err(RefreshError::SequenceRollback {
            stored_sequence: 7,
            fetched_sequence: 6,
            ..
        })
    ));
    let (sequence, problem) = world.known();
    assert_eq!(sequence, Some(7));
    assert!(problem.contains("mintmark federation create"), "{problem}");
    assert!(is_trust_problem(&problem));
}

#[tokio::test(start_paused = true)]
async fn a_bundle_without_a_number_does_not_open_the_way_for_an_older_one() {
    let world = Box::pin(World::new()).await;
    world.offer(&world.authority, 10);
    world.refresh().await.unwrap();
    let mut unnumbered = world.authority.bundle(PARTNER_TRUST_DOMAIN, 0);
    unnumbered.sequence = None;
    unnumbered
        .x509
        .extend(FakeAuthority::new().bundle(PARTNER_TRUST_DOMAIN, 0).x509);
    world.endpoint.behaviour().body = unnumbered.to_document();
    world.refresh().await.unwrap();
    world.offer(&world.authority, 5);
    world.refresh().await.unwrap_err();
    let stored = |state: &State| state.federated_bundle(&unnumbered.trust_domain).cloned();
    let stored = world.server.consensus.read(stored).unwrap();
    assert_eq!(
        (stored.sequence, &stored.x509),
        (Some(10), &unnumbered.x509)
    );
}

#[tokio::test(start_paused = true)]
async fn skipped_keys_are_reported_for_as_long_as_the_endpoint_serves_them() {
    let world = Box::pin(World::new()).await;
    world.refresh().await.unwrap();
    let dropped = || {
        world.server.consensus.read(|state| {
            let domains = state.federated_domains();
            domains
                .flat_map(|one| one.dropped_keys().cloned())
                .collect::<Vec<_>>()
        })
    };
    let clean = String::from_utf8(world.endpoint.behaviour().body.clone()).unwrap();
    let with_unknown_key = clean.replacen('[', r#"[{"use":"sig"},"#, 1);
    world.endpoint.behaviour().body = with_unknown_key.into_bytes();
    world.refresh().await.unwrap();
    let reason = r#"keys[0] of the bundle is unusable: its "use" is missing or not a SPIFFE one that is allowed here, such as "jwt-svid""#;
    assert_eq!(dropped(), [reason]);
    let many = format!("[{}", r#"{"use":"sig"},"#.repeat(20));
    world.endpoint.behaviour().body = clean.replacen('[', &many, 1).into_bytes();
    world.refresh().await.unwrap();
    assert_eq!(dropped()[7..], ["and 13 more keys"]);
    world.endpoint.behaviour().body = clean.into_bytes();
    world.refresh().await.unwrap();
    assert!(dropped().is_empty());
}

#[tokio::test(start_paused = true)]
async fn fed_38_an_endpoint_of_a_third_trust_domain_is_known_by_the_bundle_of_that_one() {
    let world = Box::pin(World::new()).await;
    let (host, id) = (FakeAuthority::new(), "spiffe://host.test/endpoint");
    world
        .server
        .apply(put(PARTNER_TRUST_DOMAIN, id, Vec::new()))
        .await;
    world.endpoint.behaviour().certificate = world.authority.sign(id, VALIDITY_YEARS);
    let refused = world.refresh().await;
    let no_bundle = matches!(refused, Err(RefreshError::Fetch(FetchError::NoBundle(_))));
    assert!(no_bundle, "{refused:?}");

    let of_host = host.bundle("host.test", 1).to_document();
    world.server.apply(put("host.test", "", of_host)).await;
    assert!(world.refresh().await.is_err(), "the partner does not vouch");
    world.endpoint.behaviour().certificate = host.sign(id, VALIDITY_YEARS);
    world.refresh().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn ml_dsa_roots_wait_for_format_8_without_delaying_classical_ones() {
    let world = Box::pin(World::in_format(FORMAT_GUARDS)).await;
    let (server, mut bundle) = (
        &world.server,
        world.authority.bundle(PARTNER_TRUST_DOMAIN, 3),
    );
    let domain = bundle.trust_domain.clone();
    let key = AuthorityKey::generate(true).and_then(AuthorityKey::with_post_quantum_key);
    let serial = Serial::draw(server.host.entropy.as_ref());
    let validity = Validity::issued_at(server.host.clock.now(), HINT);
    let root = post_quantum_authority(
        &domain,
        &key.unwrap(),
        serial,
        validity,
        &CaSubject::default(),
    );
    bundle.add_x509_authority(BundleCertificate::parse(&root.unwrap()).unwrap());
    world.endpoint.behaviour().body = bundle.to_post_quantum_document();
    let stored = |state: &State| {
        state
            .federated_bundle(&domain)
            .unwrap()
            .post_quantum
            .clone()
    };

    let manual = put(PARTNER_TRUST_DOMAIN, ID, bundle.to_document());
    let refused = server.consensus.propose(manual, local_actor(), None).await;
    assert!(matches!(refused, Err(ProposeError::Format(_))));
    world.refresh().await.unwrap();
    assert_eq!(world.known(), (Some(3), String::new()));
    assert!(server.consensus.read(stored).is_empty());

    let format = FORMAT_POST_QUANTUM;
    server
        .apply(command::Body::RaiseFormat(RaiseFormat { format }))
        .await;
    world.refresh().await.unwrap();
    assert_eq!(server.consensus.read(stored), bundle.post_quantum);
}
