//! A server that joins, is removed, or comes back late; it or the one that leads is killed meanwhile.

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::kill_moment::KillMoment;
use chaos_tests::real_processes::wait;

use crate::kills::{SERVER, appears};

const SECOND: &str = "server-2";
const MOVED: KillMoment = KillMoment::Says("membership changed");
/// Entries after which a member that was away can only be helped by a snapshot.
const AWAY: u32 = 45;

/// Makes the first server's cluster again and invites the second.
fn anew(cluster: &mut DaemonCluster) {
    cluster.kill_all();
    cluster.clear_ledger();
    for server in [SERVER, SECOND] {
        cluster.delete_data(server);
    }
    for copy in ["audit.jsonl", "audit.jsonl.cursor"] {
        let _ = std::fs::remove_file(cluster.directory().join(copy));
    }
    cluster.start(SERVER);
    let token = cluster.run_json_until_success(Some(SERVER), &["token", "server"]);
    let file = cluster.directory().join("config/server-2.token");
    std::fs::write(file, token["token"].as_str().unwrap()).unwrap();
    cluster.edit_config(SECOND, |text| {
        let pin = token["pin"].as_str().unwrap();
        let lines = text.lines().map(|line| {
            if line.starts_with("pin = ") {
                format!("pin = \"{pin}\"\n")
            } else {
                format!("{line}\n")
            }
        });
        lines.collect()
    });
}

/// How many servers there are by one of them, and how many of them vote.
fn members(cluster: &DaemonCluster, of: &str) -> Option<(usize, usize)> {
    let status = cluster.run_json_on(Some(of), &["cluster", "status"])?;
    let members = status["members"].as_array()?;
    let voters = members.iter().filter(|one| one["voter"] == true).count();
    Some((members.len(), voters))
}

fn both_vote(cluster: &DaemonCluster) {
    wait::wait_until("both servers vote, and no other", WAIT_MAX, || {
        let (members, voters) = members(cluster, SECOND)?;
        assert!(members <= 2, "admitted once");
        (voters == 2).then_some(())
    });
}

#[test]
fn a_server_whose_admission_is_interrupted_is_admitted_once() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "2"]);
    for moment in [
        appears("data/server-2/server.json"),
        KillMoment::Says("admitted to the cluster"),
        appears("data/server-2/raft/log.redb"),
    ] {
        anew(&mut cluster);
        cluster.start_until(SECOND, &moment);
        cluster.start(SECOND);
        both_vote(&cluster);
        cluster.check_guarantees(&[SERVER, SECOND]);
    }
    // The one that lets it in dies when it is a member, and when it votes.
    anew(&mut cluster);
    cluster.start(SECOND);
    for _ in 0..2 {
        cluster.kill_at(SERVER, &MOVED, |_| {});
        cluster.start(SERVER);
    }
    both_vote(&cluster);
    cluster.check_guarantees(&[SERVER, SECOND]);
}

#[test]
fn a_server_whose_removal_is_interrupted_leaves() {
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "2"]);
    anew(&mut cluster);
    cluster.start(SECOND);
    both_vote(&cluster);
    // The first one leads, for nobody else was there when the cluster was made.
    // Not `MOVED`: the status shows the promotion before the leader logs it.
    cluster.kill_at(SERVER, &KillMoment::Says("Remove(2)"), |cluster| {
        let _ = cluster.run_json_on(Some(SERVER), &["cluster", "remove", "2"]);
    });
    cluster.start(SERVER);
    wait::wait_until("the second server has left", WAIT_MAX, || {
        (members(&cluster, SERVER)? == (1, 1)).then_some(())
    });
    let status = cluster.wait_until_daemon_ends(SECOND, |_| {});
    assert_eq!(status.code(), Some(78), "{}", cluster.log_of(SECOND));
    cluster.check_guarantees(&[SERVER]);
}

#[test]
fn a_member_that_is_killed_while_it_takes_over_a_snapshot_catches_up() {
    const SERVERS: [&str; 3] = [SERVER, SECOND, "server-3"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &["--servers", "3"]);
    for server in SERVERS {
        let often = "\n[raft]\nsnapshot_entries = 20\n";
        cluster.edit_config(server, |text| text + often);
        cluster.start(server);
    }
    cluster.check_guarantees(&SERVERS);
    for file in ["state.redb", "leaves.redb"] {
        let leader = cluster.wait_for_leader(&SERVERS);
        let late = SERVERS.into_iter().find(|server| *server != leader);
        let late = late.expect("two others");
        cluster.kill(late);
        for _ in 0..AWAY {
            cluster.append_log_entry(Some(&leader));
        }
        let taken_over = KillMoment::Changes(format!("data/{late}/raft/{file}"));
        cluster.start_until(late, &taken_over);
        cluster.wait_until_issuing(Some(&leader));
        cluster.start(late);
        cluster.check_guarantees(&SERVERS);
    }
}
