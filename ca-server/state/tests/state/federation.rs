//! Federation: which foreign bundles are trusted, for how long, and the limits of that trust.

use std::time::Duration;

use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::rotation::{activation_allowed_at, successor_preparation_time};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::mintmark::raft::v1::{
    PutFederation, RecordBundleFetch, Refusal, RemoveFederation,
};
use mintmark_proto::mintmark::state::v1::BundleEndpoint;
use mintmark_proto::size_limits::BUNDLE_BYTES_MAX;
use mintmark_state::testing::*;
use mintmark_state::{Event, FEDERATED_DOMAINS_MAX, State};

use crate::approvals::{ALICE, BOB, Place, needs, open};

fn partner() -> TrustDomain {
    TrustDomain::parse("partner.test").unwrap()
}

/// A bundle of the partner with one authority.
fn bundle(sequence: Option<u64>, material: usize) -> Vec<u8> {
    let anchor = BundleCertificate::parse(&key_material(material).certificate).unwrap();
    let bundle = Bundle {
        sequence,
        x509: vec![anchor],
        ..Bundle::empty(partner())
    };
    bundle.to_document()
}

fn put(url: &str, bundle: Vec<u8>, condition: Condition) -> Body {
    Body::PutFederation(PutFederation {
        trust_domain: "partner.test".to_owned(),
        endpoint: (!url.is_empty()).then(|| BundleEndpoint {
            url: url.to_owned(),
            spiffe_id: "spiffe://partner.test/spire/server".to_owned(),
        }),
        bundle,
        condition: condition.into(),
        ..PutFederation::default()
    })
}

fn remove(only_unused: bool) -> Body {
    Body::RemoveFederation(RemoveFederation {
        trust_domain: "partner.test".to_owned(),
        only_unused,
        ..RemoveFederation::default()
    })
}

fn fetched(cluster: &TestCluster, bundle: Vec<u8>) -> Body {
    let known = cluster.state.federated_domain(&partner()).unwrap();
    Body::RecordBundleFetch(RecordBundleFetch {
        trust_domain: "partner.test".to_owned(),
        revision: cluster.state.federation_revision(known),
        bundle,
        redirects: vec!["https://second.test/".to_owned()],
        ..RecordBundleFetch::default()
    })
}

fn sequence(state: &State) -> Option<u64> {
    state.federated_bundle(&partner())?.sequence
}

/// A cluster that federates with the partner, and has its bundle number 5.
fn federated() -> TestCluster {
    let mut cluster = TestCluster::with_governance();
    let url = "https://partner.test/";
    cluster.accept(local_actor(), put(url, Vec::new(), Condition::NeverKnown));
    assert!(cluster.state.federated_bundle(&partner()).is_none());
    let first = fetched(&cluster, bundle(Some(5), 2));
    cluster.accept(server_actor(1), first);
    assert_eq!(sequence(&cluster.state), Some(5));
    cluster
}

#[test]
fn an_upgrade_has_to_be_finished_before_anybody_is_federated_with() {
    let mut cluster = TestCluster::with_authorities();
    let wanted = put("https://partner.test/", Vec::new(), Condition::Unspecified);
    cluster.refuse(local_actor(), wanted, Refusal::Format);
}

#[test]
fn fed_06_07_08_54_the_newest_bundle_is_kept() {
    let mut cluster = federated();
    let next = fetched(&cluster, bundle(Some(6), 3));
    let applied = cluster.accept(server_actor(1), next);
    let changed = Event::FederatedBundleChanged(partner());
    assert!(applied.events.contains(&changed));
    assert_eq!(sequence(&cluster.state), Some(6));

    let old = fetched(&cluster, bundle(Some(5), 2));
    cluster.refuse(server_actor(1), old, Refusal::Stale);
    assert_eq!(sequence(&cluster.state), Some(6), "nobody goes back");

    let unnumbered = fetched(&cluster, bundle(None, 2));
    cluster.refuse(server_actor(1), unnumbered, Refusal::Stale);
    assert_eq!(
        sequence(&cluster.state),
        Some(6),
        "the number is never lost"
    );
    let decoded = State::decode(&cluster.state.encode()).unwrap();
    assert!(decoded == cluster.state, "and is there after a restart");
}

#[test]
fn a_resource_changes_its_endpoint_without_bringing_back_its_first_bundle() {
    let mut cluster = TestCluster::with_governance();
    let by_resource = |url: &str, sequence| {
        let Body::PutFederation(mut body) = put(url, bundle(sequence, 2), Condition::Unspecified)
        else {
            unreachable!()
        };
        body.managed_by = "k8s/demo".to_owned();
        Body::PutFederation(body)
    };
    cluster.accept(local_actor(), by_resource("https://partner.test/", Some(5)));
    let next = fetched(&cluster, bundle(Some(30), 3));
    cluster.accept(server_actor(1), next);
    for (url, first) in [("https://a.test/", Some(5)), ("https://b.test/", None)] {
        cluster.accept(local_actor(), by_resource(url, first));
        let known = cluster.state.federated_domain(&partner()).unwrap();
        assert_eq!(known.endpoint().unwrap().url.as_str(), url);
        assert_eq!(sequence(&cluster.state), Some(30));
    }
}

#[test]
fn an_authority_that_go_rejects_is_reported_and_never_served() {
    let mut negative = key_material(3).certificate.clone();
    let version_and_tag = [0xa0, 0x03, 0x02, 0x01, 0x02, 0x02];
    let serial = negative.windows(6).position(|one| one == version_and_tag);
    negative[serial.unwrap() + 7] = 0x90;
    let (mut offered, _) = Bundle::from_document(&partner(), &bundle(Some(6), 2)).unwrap();
    offered
        .x509
        .push(BundleCertificate::parse(&negative).unwrap());

    let mut cluster = federated();
    cluster.accept(
        local_actor(),
        put("", offered.to_document(), Condition::Bundle),
    );
    for state in [
        &cluster.state,
        &State::decode(&cluster.state.encode()).unwrap(),
    ] {
        assert_eq!(
            state.federated_bundle_document(&partner()),
            bundle(Some(6), 2)
        );
        let known = state.federated_domain(&partner()).unwrap();
        assert_eq!(known.bundle().unwrap().x509.len(), 1);
        let dropped: Vec<_> = known.dropped_keys().collect();
        assert!(
            matches!(dropped[..], [one] if one.ends_with("is negative")),
            "{dropped:?}"
        );
    }
}

#[test]
fn fed_n4_the_log_says_where_a_bundle_came_from() {
    let mut cluster = federated();
    let next = fetched(&cluster, bundle(Some(6), 3));
    let leaf = last_leaf(&cluster.accept(server_actor(1), next));
    assert_eq!(leaf.action, "federation.refresh");
    let change = leaf.federation.unwrap();
    assert_eq!(change.url, "https://partner.test/");
    assert_eq!(change.redirects, ["https://second.test/"]);
    assert_eq!((change.sequence, change.bundle_sha256.len()), (6, 32));
    let again = fetched(&cluster, Vec::new());
    let applied = cluster.accept(server_actor(1), again);
    assert!(applied.leaves.is_empty(), "an answer without news is none");
}

#[test]
fn fed_n6_an_operators_bundle_counts_until_the_next_fetch() {
    let mut cluster = federated();
    let under_way = fetched(&cluster, bundle(Some(9), 3));
    let by_hand = put("", bundle(Some(1), 4), Condition::Bundle);
    cluster.accept(local_actor(), by_hand);
    assert_eq!(sequence(&cluster.state), Some(1));
    cluster.refuse(server_actor(1), under_way, Refusal::Stale);
    let next = fetched(&cluster, bundle(Some(2), 3));
    cluster.accept(server_actor(1), next);
    assert_eq!(sequence(&cluster.state), Some(2));
}

#[test]
fn fed_n1_an_ended_federation_begins_again_only_by_an_operators_word() {
    let mut cluster = federated();
    let late = fetched(&cluster, bundle(Some(6), 3));
    let applied = cluster.accept(local_actor(), remove(false));
    let changed = Event::FederatedBundleChanged(partner());
    assert_eq!(applied.events, [changed]);
    assert!(cluster.state.federated_domain(&partner()).is_none());
    cluster.refuse(server_actor(1), late, Refusal::Stale);
    cluster.refuse(local_actor(), remove(false), Refusal::NotFound);

    let url = "https://partner.test/";
    let by_file = put(url, bundle(Some(5), 2), Condition::NeverKnown);
    cluster.state = State::decode(&cluster.state.encode()).unwrap();
    let refused = cluster.refuse(server_actor(1), by_file, Refusal::Conflict);
    assert!(refused.detail.contains("an operator has ended"));
    let by_operator = put(url, Vec::new(), Condition::NoEndpoint);
    cluster.accept(local_actor(), by_operator);
}

#[test]
fn a_federation_that_entries_need_ends_only_if_that_is_known() {
    let mut cluster = federated();
    let mut web = entry("web", "/spire/agent/test/a", "/web", &["unix:uid:1"]);
    web.federates_with = vec!["partner.test".to_owned()];
    cluster.create(web);
    assert_eq!(cluster.state.entries_federating_with(&partner()).count(), 1);
    cluster.refuse(local_actor(), remove(true), Refusal::Conflict);
    cluster.accept(local_actor(), remove(false));
    assert_eq!(cluster.state.entries_federating_with(&partner()).count(), 1);
}

#[test]
fn the_bundle_of_another_trust_domain_lets_nobody_in() {
    let cluster = federated();
    let foreign = cluster.state.federated_bundle(&partner()).unwrap();
    let foreign = &foreign.x509[0].certificate;
    let own = cluster.state.trust_bundle().unwrap();
    assert!(own.x509.iter().all(|anchor| anchor.certificate != *foreign));
    let obeyed = cluster.state.cluster_authorities().unwrap();
    let obeyed = &obeyed.bundle().x509;
    assert!(obeyed.iter().all(|anchor| anchor.certificate != *foreign));
}

#[test]
fn the_largest_bundle_can_be_approved_since_format_9() {
    let mut document = bundle(None, 2);
    document.resize(BUNDLE_BYTES_MAX, b' ');
    let action = || put("", document.clone(), Condition::Unspecified);
    let mut earlier = Place::in_format(8, needs(1));
    earlier
        .cluster
        .refuse(local_actor(), action(), Refusal::Limit);
    earlier
        .cluster
        .refuse(earlier.actor(ALICE), open(1, action()), Refusal::Limit);

    let mut place = Place::new(needs(1));
    for request in 1..=16 {
        place.ask(ALICE, request, action());
    }
    place
        .cluster
        .refuse(place.actor(ALICE), open(17, action()), Refusal::Limit);
    place.approve(BOB, 1);
    assert!(place.cluster.state.federated_bundle(&partner()).is_some());
}

#[test]
fn only_what_fits_is_kept() {
    let mut cluster = TestCluster::with_governance();
    let large = vec![b' '; BUNDLE_BYTES_MAX + 1];
    let wanted = put("", large, Condition::Unspecified);
    cluster.refuse(local_actor(), wanted, Refusal::Limit);
    let nothing = put("", Vec::new(), Condition::Unspecified);
    cluster.refuse(local_actor(), nothing, Refusal::Invalid);
    let own = Body::PutFederation(PutFederation {
        trust_domain: TRUST_DOMAIN.to_owned(),
        bundle: bundle(None, 2),
        ..PutFederation::default()
    });
    cluster.refuse(local_actor(), own, Refusal::Invalid);
    let named = |n: usize| {
        Body::PutFederation(PutFederation {
            trust_domain: format!("d{n}.test"),
            endpoint: Some(BundleEndpoint {
                url: "https://a.test/".to_owned(),
                spiffe_id: String::new(),
            }),
            ..PutFederation::default()
        })
    };
    for n in 0..FEDERATED_DOMAINS_MAX {
        cluster.apply(local_actor(), named(n));
    }
    assert_eq!(
        cluster.state.federated_domains().len(),
        FEDERATED_DOMAINS_MAX
    );
    let one_more = named(FEDERATED_DOMAINS_MAX);
    cluster.refuse(local_actor(), one_more, Refusal::Limit);
}

#[test]
fn fed_01_others_know_a_new_authority_several_refresh_periods_before_it_signs() {
    let cluster = TestCluster::with_authorities();
    let life = Duration::from_secs(cluster.state.settings().unwrap().ca_ttl_seconds);
    let active = Validity::issued_at(cluster.timestamp(), life);
    let published = successor_preparation_time(active);
    let signs = activation_allowed_at(active);
    let period = cluster.state.trust_bundle().unwrap().refresh_period();
    assert!(signs.since(published) >= period * 3);
}

#[test]
fn a_pin_is_audited_and_ends_when_an_operator_replaces_the_bundle() {
    let mut cluster = TestCluster::with_governance();
    let update = |url, bundle| put(url, bundle, Condition::Unspecified);
    let pin = |cluster: &TestCluster| cluster.state.federated_domain(&partner()).unwrap().pin();
    cluster.accept(local_actor(), update("https://a.test/", bundle(Some(1), 5)));
    let mut announced = fetched(&cluster, Vec::new());
    if let Body::RecordBundleFetch(body) = &mut announced {
        body.pin = Some(vec![7; 32]);
    }
    let applied = cluster.accept(server_actor(1), announced);
    assert_eq!(
        last_leaf(&applied).reason,
        format!("pin {}", "07".repeat(32))
    );
    cluster.accept(local_actor(), update("https://b.test/", Vec::new()));
    assert_eq!(pin(&cluster), Some([7; 32]));
    cluster.accept(local_actor(), update("", bundle(None, 6)));
    assert_eq!(pin(&cluster), None);
}
