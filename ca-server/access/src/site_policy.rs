//! The site policy's input and evaluator, which the server shares with `mintmark policy`.

pub use mintmark_events::site_policy::*;

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1::command::Body;
    use mintmark_proto::mintmark::raft::v1::{UpdateEntries, update_entries};
    use mintmark_state::changes::ChangeAssembler;
    use mintmark_state::testing::{TestCluster, admin_actor, entry, leaves, spiffe_id_text};

    use super::*;

    #[test]
    fn the_policy_sees_the_old_entry_and_its_descendants_live_and_in_a_dry_run() {
        let mut cluster = TestCluster::with_governance();
        let mut admin = entry("ops", "/node", "/ops", &["unix:uid:1"]);
        admin.admin = true;
        cluster.create(admin);
        cluster.create(entry("db", "/vm", "/payments/db", &["unix:uid:2"]));
        cluster.create(entry("api", "/node", "/payments/api", &["unix:uid:3"]));
        let mut moved = entry("api", "/node", "/vm", &["unix:uid:3"]);
        moved.dns_names = (0..60).map(|n| format!("host{n}.example.org")).collect();
        let body = Body::UpdateEntries(UpdateEntries {
            updates: vec![update_entries::Update {
                entry: Some(moved.clone()),
                expected_revision: 0,
            }],
        });
        let actor = admin_actor("/ops");
        let changes = cluster.state.changes_of(&actor, &body);
        let live = PolicyEvent::new(&changes[0], &actor.spiffe_id, cluster.timestamp());
        assert_eq!(live.entry.as_ref().unwrap().dns_names, moved.dns_names);
        let old = live.old_entry.as_ref().unwrap();
        assert_eq!(old.spiffe_id, spiffe_id_text("/payments/api"));
        assert_eq!(live.leads_to, ["/vm", "/payments/db"].map(spiffe_id_text));

        let logged = leaves(&cluster.accept(actor, body));
        assert!(logged.len() > 1, "the names do not fit into one leaf");
        let mut assembler = ChangeAssembler::default();
        let events = logged.into_iter().flat_map(|leaf| assembler.push(leaf));
        let tried: Vec<_> = events.map(|leaf| PolicyEvent::from_leaf(&leaf)).collect();
        assert_eq!(tried, [Some(live)]);
    }
}
