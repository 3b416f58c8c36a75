//! Nodes that are switched off: departure, expiry of their records, and gaps in cluster time.

use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{AttestNode, PruneExpired, RaiseFormat, Refusal};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, JoinToken, Snapshot};
use mintmark_queries::renewal_pace::planning_pause;
use mintmark_state::testing::*;
use mintmark_state::{FORMAT_NEWEST, State};
use prost::Message as _;

use crate::agents::{ban, create, join, resume, token};

const DAY: i64 = 24 * HOUR;

fn raise_format(cluster: &mut TestCluster, format: u32) {
    cluster.accept(server_actor(1), Body::RaiseFormat(RaiseFormat { format }));
}

fn cluster_in(format: u32) -> TestCluster {
    let mut cluster = TestCluster::with_authorities();
    raise_format(&mut cluster, format);
    cluster
}

fn skip(cluster: &mut TestCluster, millis: i64) {
    cluster.sleep(millis);
    cluster.accept(server_actor(1), Body::PruneExpired(PruneExpired {}));
}

fn run_days(cluster: &mut TestCluster, days: usize) {
    (0..days).for_each(|_| skip(cluster, DAY));
    assert!(State::decode(&cluster.state.encode()).unwrap() == cluster.state);
}

fn join_with_token(cluster: &mut TestCluster, text: &str) -> String {
    let token = JoinToken {
        alias_spiffe_id: spiffe_id_text(&format!("/node/{text}")),
        expires_at_ms: cluster.now + 1_000 * DAY,
        ..token(cluster, text)
    };
    cluster.accept(local_actor(), create(token, None));
    cluster.accept(
        unidentified_actor(),
        Body::AttestNode(join(cluster, text, "key")),
    );
    token_agent(text)
}

fn has_record(cluster: &TestCluster, path: &str) -> bool {
    cluster.state.agent_record(&test_spiffe_id(path)).is_some()
}

fn can_resume(cluster: &TestCluster, path: &str) -> bool {
    let applied = cluster
        .clone()
        .apply(unidentified_actor(), resume(path, "key", ""));
    applied.result.refusal() == Refusal::Unspecified
}

#[test]
fn a_node_stops_counting_when_its_svid_expires_and_counts_again_when_it_returns() {
    let mut cluster = cluster_in(8);
    cluster.accept(
        server_actor(1),
        cluster.prepare("x1", AuthorityKind::X509, 2),
    );
    cluster.accept(server_actor(1), publish_authority("x1"));
    let check = |cluster: &TestCluster, present: usize| {
        let state = &cluster.state;
        assert_eq!(state.present_agent_count().streaming, present);
        assert_eq!(state.departed_agent_count().all, 1 - present);
        assert_eq!(state.streaming_agent_count(), 1);
        assert_eq!(
            state.agents_to_wait_for(cluster.timestamp()).count(),
            present
        );
        assert_eq!(planning_pause(state).is_zero(), present == 0);
    };
    skip(&mut cluster, HOUR - 1);
    check(&cluster, 1);
    skip(&mut cluster, 2);
    check(&cluster, 0);
    cluster.join("/spire/agent/test/a", &["node:a"]);
    check(&cluster, 1);
}

#[test]
fn daily_turnover_levels_off_and_leaves_nothing_for_a_restore_to_replay() {
    let mut cluster = cluster_in(FORMAT_NEWEST);
    let sizes = [0, 1].map(|period| {
        for day in 0..40 {
            join_with_token(&mut cluster, &format!("t{period}-{day}"));
            skip(&mut cluster, DAY);
        }
        let state = &cluster.state;
        (
            state.agent_records().len(),
            state.entry_count(),
            state.join_token_count(),
        )
    });
    assert_eq!(sizes, [(32, 32, 33); 2]);
    let first = cluster.leaves.len();
    run_days(&mut cluster, 33);
    assert_eq!(cluster.state.agent_records().len(), 0);
    assert_eq!(cluster.state.eviction_count(), 0);
    let events = cluster.decoded_leaves().split_off(first);
    let events = events.iter().map(|leaf| (&*leaf.action, &*leaf.reason));
    assert!(events.eq([("agent.expire", ""), ("entry.delete", "expired")].repeat(32)));
}

#[test]
fn bans_and_protections_against_a_second_join_never_expire() {
    let mut cluster = cluster_in(FORMAT_NEWEST);
    let [banned, vm, once] =
        ["test/a", "aws_iid/vm", "test/once"].map(|name| format!("/spire/agent/{name}"));
    let single_use = |cluster: &TestCluster, path: &str, key: &str| AttestNode {
        can_reattest: false,
        instance: if path == vm { "aws_iid:1/i-1" } else { "" }.to_owned(),
        ..cluster.attest(path, &[], key)
    };
    for path in [&vm, &once] {
        cluster.accept(
            unidentified_actor(),
            Body::AttestNode(single_use(&cluster, path, "key")),
        );
    }
    let node = join_with_token(&mut cluster, "t");
    cluster.accept(local_actor(), ban(&banned));
    run_days(&mut cluster, 33);
    assert!(!has_record(&cluster, &vm) && !has_record(&cluster, &node));
    for (body, reason) in [
        (cluster.attest(&banned, &[], "other"), "banned"),
        (single_use(&cluster, &vm, "other"), "readmit"),
        (single_use(&cluster, &once, "other"), "attested"),
        (join(&cluster, "t", "key"), "token"),
    ] {
        let result = cluster
            .apply(unidentified_actor(), Body::AttestNode(body))
            .result;
        assert!(result.detail.contains(reason), "{result:?}");
    }
}

#[test]
fn an_old_disk_snapshot_does_not_revive_a_banned_agent() {
    let mut snapshot = cluster_in(FORMAT_NEWEST);
    let node = join_with_token(&mut snapshot, "t");
    // The snapshot has no trace of a later ban, and starts without a new epoch.
    skip(&mut snapshot, 29 * DAY);
    assert!(can_resume(&snapshot, &node));
    skip(&mut snapshot, 2 * DAY);
    assert!(has_record(&snapshot, &node) && !can_resume(&snapshot, &node));
}

#[test]
fn a_gap_in_cluster_time_counts_as_one_day_towards_expiry() {
    let mut cluster = cluster_in(FORMAT_NEWEST);
    let node = join_with_token(&mut cluster, "t");
    for gap in [400 * DAY, 3 * DAY] {
        run_days(&mut cluster, 14);
        skip(&mut cluster, gap);
    }
    run_days(&mut cluster, 2);
    assert!(!can_resume(&cluster, &node) && has_record(&cluster, &node));
    run_days(&mut cluster, 1);
    assert!(!has_record(&cluster, &node));
}

#[test]
fn an_old_backup_keeps_its_records_but_does_not_revive_their_keys() {
    let mut cluster = cluster_in(FORMAT_NEWEST);
    let node = join_with_token(&mut cluster, "t");
    cluster.sleep(100 * DAY);
    cluster.accept(local_actor(), Body::BeginEpoch(next_epoch(&cluster.state)));
    run_days(&mut cluster, 1);
    assert!(has_record(&cluster, &node) && !can_resume(&cluster, &node));
}

#[test]
fn records_expire_only_a_full_period_after_the_upgrade() {
    let mut cluster = cluster_in(8);
    let node = join_with_token(&mut cluster, "t");
    skip(&mut cluster, 400 * DAY);
    assert!(!can_resume(&cluster, &node));
    run_days(&mut cluster, 40);
    raise_format(&mut cluster, FORMAT_NEWEST);
    run_days(&mut cluster, 31);
    assert!(has_record(&cluster, &node));
    run_days(&mut cluster, 1);
    assert!(!has_record(&cluster, &node));
}

#[test]
fn a_node_keeps_its_remaining_days_when_a_jump_is_undone() {
    let mut cluster = cluster_in(FORMAT_NEWEST);
    let node = join_with_token(&mut cluster, "t");
    run_days(&mut cluster, 30);
    let true_time = cluster.now;
    skip(&mut cluster, 365 * DAY);
    let mut snapshot = Snapshot::decode(&*cluster.state.encode()).unwrap();
    (snapshot.command_time_ms, cluster.now) = (true_time, true_time);
    cluster.state = State::decode(&snapshot.encode_to_vec()).unwrap();
    assert!(can_resume(&cluster, &node));
    run_days(&mut cluster, 3);
    assert!(!has_record(&cluster, &node));
}
