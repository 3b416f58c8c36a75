//! Fixed claims and subjects are privileges of their entry.

use mintmark_proto::mintmark::raft::v1::actor::Source;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal};
use mintmark_proto::mintmark::state::v1::Entry;
use mintmark_queries::entry_delta::{EntryCursor, entry_delta};
use mintmark_state::changes::{PRIVILEGES, entry_after, values_after};
use mintmark_state::testing::*;

use crate::escalation::world::{Attacker, HONEST_AGENT, OWN_UID, Variant, World};
use crate::privilege::{create, create_token, governed, update};

fn plain() -> Entry {
    entry("shop", "/acme/shop-nodes", "/acme/shop", &["unix:uid:1"])
}

fn with_each_field() -> [Entry; 2] {
    [
        Entry {
            jwt_claims: r#"{"team":"shop"}"#.into(),
            ..plain()
        },
        Entry {
            subject: "O=Shop".into(),
            ..plain()
        },
    ]
}

fn refusal(cluster: &TestCluster, actor: &Actor, body: &Body) -> Refusal {
    let result = cluster.clone().apply(actor.clone(), body.clone()).result;
    result
        .items
        .first()
        .map_or(result.refusal(), |item| item.refusal())
}

#[test]
fn the_fields_need_format_9_and_are_audited() {
    for entry in with_each_field() {
        for body in [create(entry.clone()), update(entry.clone())] {
            assert_eq!(
                refusal(&governed(8), &local_actor(), &body),
                Refusal::Format
            );
        }
        let event = last_leaf(&governed(9).accept(local_actor(), create(entry.clone())));
        assert_eq!(entry_after(&event), Some(entry));
    }
}

#[test]
fn aliases_resources_and_reserved_claims_are_refused() {
    let cluster = governed(9);
    for entry in with_each_field() {
        for invalid in [
            Entry {
                parent_id: spiffe_id_text("/spire/server"),
                ..entry.clone()
            },
            Entry {
                id: "k8s.static.1.east".into(),
                ..entry.clone()
            },
            Entry {
                jwt_claims: r#"{"sub":"x"}"#.into(),
                ..entry
            },
        ] {
            assert_eq!(
                refusal(&cluster, &local_actor(), &create(invalid)),
                Refusal::Invalid
            );
        }
    }
}

#[test]
fn every_route_to_the_fields_needs_an_admin_and_approval() {
    for stored in with_each_field() {
        let mut guarded = World::new(Variant::Plain);
        guarded
            .cluster
            .accept(local_actor(), create(stored.clone()));
        let mut open = guarded.clone();
        open.disable_approvals();
        let (admin, tenant) = (open.actor(Attacker::Admin), open.actor(Attacker::Tenant));
        let (cluster, state) = (&open.cluster, &open.cluster.state);
        let others = [
            tenant.clone(),
            state.limited_actor(server_actor(1), Source::Kubernetes, true),
            state.limited_actor(admin.clone(), Source::Import, true),
        ];
        let moved = Entry {
            selectors: selectors(&[OWN_UID]),
            ..stored.clone()
        };
        let token = create_token(cluster, "one", "/acme/shop-nodes");
        for body in [
            create(Entry {
                id: "copy".into(),
                ..moved.clone()
            }),
            update(moved),
            update(Entry {
                parent_id: spiffe_id_text("/acme/devbox"),
                ..stored
            }),
            update(plain()),
            create(entry(
                "link",
                "/acme/devbox",
                "/acme/shop-nodes",
                &[OWN_UID],
            )),
            token.clone(),
        ] {
            assert_eq!(
                refusal(&guarded.cluster, &admin, &body),
                Refusal::ApprovalNeeded,
                "{body:?}"
            );
            assert_eq!(
                refusal(cluster, &admin, &body),
                Refusal::Unspecified,
                "{body:?}"
            );
            for actor in &others {
                let found = refusal(cluster, actor, &body);
                assert!(
                    matches!(found, Refusal::OutOfRole | Refusal::NotAuthorized),
                    "{found:?}: {actor:?} {body:?}"
                );
            }
        }
        let shown = values_after(&state.changes_of(&admin, &token)[0], PRIVILEGES).concat();
        assert!(
            [r#"claims {"team":"shop"}"#, "subject O=Shop"].contains(&&*shown),
            "{shown}"
        );
        let namesake = create(entry("namesake", "/acme/devbox", "/acme/shop", &[OWN_UID]));
        assert_eq!(refusal(cluster, &tenant, &namesake), Refusal::Unspecified);
    }
}

#[test]
fn a_new_subject_is_also_sent_as_a_removal_for_older_agents() {
    for (changed, removals) in with_each_field().into_iter().zip([0, 1]) {
        let mut cluster = governed(9);
        cluster.create(entry("nodes", HONEST_AGENT, "/acme/shop-nodes", &[OWN_UID]));
        cluster.create(plain());
        let now = cluster.timestamp();
        let cursor = EntryCursor::at(cluster.state.position(), now);
        cluster.accept(local_actor(), update(changed));
        let delta = entry_delta(
            &cluster.state,
            &test_spiffe_id(HONEST_AGENT),
            Some(cursor),
            now,
        );
        assert_eq!((delta.entries.len(), delta.removed.len()), (1, removals));
    }
}
