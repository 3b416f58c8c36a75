#![allow(clippy::unwrap_used, reason = "tests")]

use super::*;
use crate::testing::{
    at_second, cached_svid, entry, first_update, put_svid, state, test_trust_domain,
};

fn id(text: &str) -> EntryId {
    EntryId::parse(text).unwrap()
}

fn foreign(name: &str) -> BundleChange {
    let bundle = Arc::new(Bundle::empty(TrustDomain::parse(name).unwrap()));
    BundleChange {
        bundle,
        sequence: 1,
    }
}

fn update(index: u64) -> ServerUpdate {
    ServerUpdate {
        position: ServerPosition { epoch: 1, index },
        ..ServerUpdate::default()
    }
}

#[test]
fn the_first_update_must_be_complete_and_bring_the_own_bundle() {
    let mut state = AgentState::new(test_trust_domain());
    assert_eq!(
        state.apply(update(1), at_second(1)),
        Err(UpdateError::FirstUpdateIncomplete)
    );
    let without = ServerUpdate {
        complete: true,
        ..update(1)
    };
    assert_eq!(
        state.apply(without, at_second(1)),
        Err(UpdateError::NoOwnBundle)
    );
    assert_eq!(state.position, None);
    state.apply(first_update(vec![]), at_second(1)).unwrap();
    assert_eq!(
        (state.bundle_sequence, state.last_update_at),
        (1, Some(at_second(1)))
    );
}

#[test]
fn an_older_update_changes_nothing_and_positions_compare_epoch_first() {
    let mut state = state(vec![entry("a", "/a", &["unix:uid:1"])]);
    state.apply(update(5), at_second(2)).unwrap();
    let old = ServerUpdate {
        removed_entries: vec![id("a")],
        ..update(4)
    };
    assert!(matches!(
        state.apply(old, at_second(3)),
        Err(UpdateError::Stale { .. })
    ));
    assert_eq!(
        (state.entries.len(), state.last_update_at),
        (1, Some(at_second(2)))
    );
    state.apply(update(5), at_second(3)).unwrap();
    let restored = ServerUpdate {
        position: ServerPosition { epoch: 2, index: 1 },
        ..ServerUpdate::default()
    };
    state.apply(restored, at_second(4)).unwrap();
    assert!(state.apply(update(1_000), at_second(5)).is_err());
}

#[test]
fn a_complete_update_replaces_everything_and_keeps_what_is_equal() {
    let (a, b) = (
        entry("a", "/a", &["unix:uid:1"]),
        entry("b", "/b", &["unix:uid:1"]),
    );
    let mut state = state(vec![a.clone(), b]);
    put_svid(&mut state, cached_svid(&a, 100, 200, 300));
    let arrival_number = state.entries.get(&id("a")).unwrap().arrival_number;
    let next = ServerUpdate {
        position: ServerPosition { epoch: 1, index: 9 },
        ..first_update(vec![a])
    };
    state.apply(next, at_second(150)).unwrap();
    assert_eq!(state.entries.len(), 1);
    let held = state.entries.get(&id("a")).unwrap();
    assert_eq!(
        (held.arrival_number, held.received_at),
        (arrival_number, at_second(100))
    );
    assert!(state.svids.contains_key(&id("a")));
}

#[test]
fn a_removed_entry_takes_its_svid_along_and_so_does_another_identity() {
    let a = entry("a", "/a", &["unix:uid:1"]);
    let mut state = state(vec![a.clone()]);
    put_svid(&mut state, cached_svid(&a, 100, 200, 300));
    let mut renamed = entry("a", "/renamed", &["unix:uid:1"]);
    renamed.revision = 1;
    state
        .apply(
            ServerUpdate {
                entries: vec![renamed.clone()],
                ..update(2)
            },
            at_second(110),
        )
        .unwrap();
    assert!(state.svids.is_empty());
    put_svid(&mut state, cached_svid(&renamed, 110, 200, 300));
    state
        .apply(
            ServerUpdate {
                removed_entries: vec![id("a")],
                ..update(3)
            },
            at_second(120),
        )
        .unwrap();
    assert!(state.svids.is_empty() && state.entries.is_empty());
}

fn anchor() -> BundleCertificate {
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let key = rcgen::KeyPair::generate().unwrap();
    BundleCertificate::parse(params.self_signed(&key).unwrap().der()).unwrap()
}

#[test]
fn an_authority_that_leaves_the_bundle_takes_its_svids_along_in_the_same_step() {
    let entries = ["a", "b", "c"].map(|name| entry(name, "/one", &["unix:uid:1"]));
    let mut state = state(entries.to_vec());
    let (leaves, stays) = (anchor(), anchor());
    let own = |index, x509: &[&BundleCertificate]| {
        let mut bundle = Bundle::empty(test_trust_domain());
        bundle.x509 = x509.iter().copied().cloned().collect();
        ServerUpdate {
            bundles: vec![BundleChange {
                bundle: Arc::new(bundle),
                sequence: index,
            }],
            ..update(index)
        }
    };
    state
        .apply(own(2, &[&leaves, &stays]), at_second(110))
        .unwrap();
    for (entry, anchor_id) in entries.iter().zip([leaves.id(), stays.id(), "unknown"]) {
        let anchor_id = anchor_id.to_owned();
        let svid = cached_svid(entry, 100, 200, 300);
        put_svid(&mut state, CachedSvid { anchor_id, ..svid });
    }
    state.apply(update(3), at_second(120)).unwrap();
    assert_eq!(state.svids.len(), 3, "the bundle is the same");
    assert!(state.has_anchor(leaves.id()) && !state.has_anchor("unknown"));
    state.apply(own(4, &[&stays]), at_second(130)).unwrap();
    assert!(state.has_anchor(stays.id()) && !state.has_anchor(leaves.id()));
    assert_eq!(
        state.svids.keys().cloned().collect::<Vec<_>>(),
        [id("b"), id("c")]
    );
}

#[test]
fn tokens_of_a_key_that_left_the_bundle_are_over_and_those_of_an_unknown_one_are_not() {
    let mut state = state(vec![]);
    let own = |index, kids: &[&str]| {
        let mut bundle = Bundle::empty(test_trust_domain());
        let keys = kids.iter().map(|kid| {
            let key = rcgen::KeyPair::generate().unwrap();
            JwtAuthority::parse(kid, &rcgen::PublicKeyData::subject_public_key_info(&key)).unwrap()
        });
        bundle.jwt = keys.collect();
        ServerUpdate {
            bundles: vec![BundleChange {
                bundle: Arc::new(bundle),
                sequence: index,
            }],
            ..update(index)
        }
    };
    let withdrawn =
        |state: &AgentState| ["old", "new"].map(|kid| state.is_jwt_authority_withdrawn(kid));
    state.apply(own(2, &["old"]), at_second(110)).unwrap();
    assert_eq!(withdrawn(&state), [false, false]);
    state
        .apply(own(3, &["old", "new"]), at_second(120))
        .unwrap();
    assert_eq!(withdrawn(&state), [false, false]);
    state.apply(own(4, &["new"]), at_second(130)).unwrap();
    state.apply(update(5), at_second(140)).unwrap();
    assert_eq!(withdrawn(&state), [true, false]);
    state.apply(own(6, &["old"]), at_second(150)).unwrap();
    assert_eq!(withdrawn(&state), [false, true]);
}

#[test]
fn an_answer_for_an_entry_that_was_replaced_or_to_a_denied_agent_is_dropped() {
    let a = entry("a", "/a", &["unix:uid:1"]);
    let mut state = state(vec![a.clone()]);
    let asked_at = state.entries.get(&id("a")).unwrap().arrival_number;
    state
        .apply(
            ServerUpdate {
                removed_entries: vec![id("a")],
                ..update(2)
            },
            at_second(110),
        )
        .unwrap();
    state
        .apply(
            ServerUpdate {
                entries: vec![a.clone()],
                ..update(3)
            },
            at_second(120),
        )
        .unwrap();
    let late = Arc::new(cached_svid(&a, 100, 200, 300));
    assert!(
        !state.put_svid(Arc::clone(&late), asked_at),
        "the same id, but another arrival"
    );
    let now_at = state.entries.get(&id("a")).unwrap().arrival_number;
    assert!(state.put_svid(Arc::clone(&late), now_at));
    state.deny(AgentDenial::Banned);
    assert!(!state.put_svid(late, now_at));
    assert!(state.svids.is_empty() && state.entries.is_empty());
    assert!(state.identities(&a.selectors, at_second(150)).is_empty());
}

#[test]
fn wla_n4_foreign_bundles_reach_only_who_federates_and_the_own_is_not_foreign() {
    let mut federating = entry("a", "/a", &["unix:uid:1"]);
    let partner = TrustDomain::parse("partner.test").unwrap();
    let unknown = TrustDomain::parse("unknown.test").unwrap();
    federating.federates_with = [partner.clone(), unknown, test_trust_domain()].into();
    let plain = entry("b", "/b", &["unix:uid:2"]);
    let mut state = state(vec![federating.clone(), plain.clone()]);
    let bundles = vec![foreign("partner.test"), foreign("other.test")];
    state
        .apply(
            ServerUpdate {
                bundles,
                ..update(2)
            },
            at_second(110),
        )
        .unwrap();
    let seen = |entry: &RegistrationEntry| {
        let identities = state.identities(&entry.selectors, at_second(120));
        state
            .federated_bundles(&identities)
            .into_keys()
            .collect::<Vec<_>>()
    };
    assert_eq!(seen(&federating), std::slice::from_ref(&partner));
    assert_eq!(seen(&plain), []);
    let gone = ServerUpdate {
        removed_bundles: vec![partner],
        ..update(3)
    };
    state.apply(gone, at_second(130)).unwrap();
    assert_eq!(state.bundles.len(), 2);
    let own_gone = ServerUpdate {
        removed_bundles: vec![test_trust_domain()],
        ..update(4)
    };
    assert_eq!(
        state.apply(own_gone, at_second(140)),
        Err(UpdateError::NoOwnBundle)
    );
}

#[test]
fn a_taint_keeps_the_time_at_which_it_was_first_heard_of() {
    let mut state = state(vec![]);
    let tainted_authorities = |ids: &[&str]| ids.iter().map(|id| (*id).to_owned()).collect();
    state
        .apply(
            ServerUpdate {
                tainted_authorities: tainted_authorities(&["x"]),
                ..update(2)
            },
            at_second(10),
        )
        .unwrap();
    state
        .apply(
            ServerUpdate {
                tainted_authorities: tainted_authorities(&["x", "y"]),
                ..update(3)
            },
            at_second(20),
        )
        .unwrap();
    let known: Vec<(&str, Timestamp)> = state
        .tainted_authorities
        .iter()
        .map(|(id, at)| (id.as_str(), *at))
        .collect();
    assert_eq!(known, [("x", at_second(10)), ("y", at_second(20))]);
    state.apply(update(4), at_second(30)).unwrap();
    assert!(
        state.tainted_authorities.is_empty(),
        "the list is complete each time"
    );
}

#[test]
fn an_expired_svid_is_not_shown() {
    let a = entry("a", "/a", &["unix:uid:1"]);
    let mut state = state(vec![a.clone()]);
    put_svid(&mut state, cached_svid(&a, 100, 200, 300));
    let shown = |now: i64| {
        state
            .identities(&a.selectors, at_second(now))
            .remove(0)
            .svid
            .is_some()
    };
    assert!(shown(300));
    assert!(!shown(301));
}
