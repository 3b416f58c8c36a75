//! From the releases to the present build, and one step back: a cluster under load.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "tests"
)]

mod archive;
mod every_command;
mod every_event;
mod mixed_fleet;
mod token_calls;

use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use chaos_tests::real_processes::cluster::{DaemonCluster, WAIT_MAX};
use chaos_tests::real_processes::{binary, release, wait};
use mintmark_state::FORMAT_NEWEST;
use serde_json::Value;

const SERVERS: [&str; 3] = ["server-1", "server-2", "server-3"];

/// A background client that creates entries continuously.
struct Load {
    stop: Arc<AtomicBool>,
    pause: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Vec<String>>,
}

impl Load {
    fn start(cluster: &DaemonCluster) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let ends = Arc::clone(&stop);
        let pause = Arc::new(AtomicBool::new(false));
        let pauses = Arc::clone(&pause);
        let domain = cluster.endpoints().trust_domain.clone();
        let parent = cluster.endpoints().node_alias();
        let directory = cluster.directory().to_owned();
        let thread = std::thread::spawn(move || {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                if ends.load(Ordering::Relaxed) {
                    break;
                }
                if pauses.load(Ordering::Relaxed) {
                    std::thread::sleep(std::time::Duration::from_millis(50));
                    continue;
                }
                let id = format!("load-{number}");
                let created = Command::new(binary::mintmark_binary())
                    .args(["entry", "create", "--entry-id", &id, "--parent-id", &parent])
                    .args(["--spiffe-id", &format!("spiffe://{domain}/load/{number}")])
                    .args(["--selector", "unix:uid:4243"])
                    .env("MINTMARK_DIR", &directory)
                    .stdin(Stdio::null())
                    .output()
                    .unwrap();
                if created.status.success() {
                    acknowledged.push(id);
                }
                std::thread::sleep(std::time::Duration::from_millis(50));
            }
            acknowledged
        });
        Self {
            stop,
            pause,
            thread,
        }
    }

    /// Pauses the load and checks the cluster, because servers cannot be compared while their logs
    /// grow.
    fn check_in_between(&self, cluster: &mut DaemonCluster) {
        self.pause.store(true, Ordering::Relaxed);
        cluster.check_guarantees(&SERVERS);
        self.pause.store(false, Ordering::Relaxed);
    }

    /// Ends it; the entries that were acknowledged.
    fn end(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().unwrap()
    }
}

/// Puts another binary in the place of a daemon's, as an operator does.
fn replace(cluster: &mut DaemonCluster, name: &str, binary: &Path) {
    cluster.stop(name);
    cluster.set_daemon_binary(name, binary);
    cluster.start(name);
    if name == "agent" {
        return;
    }
    wait::wait_until("the server is back", WAIT_MAX, || {
        let status = cluster.run_json_on(Some(name), &["cluster", "status"])?;
        let members = status["members"].as_array()?;
        let all_answer = members.iter().all(|one| one["silent"] == false);
        all_answer.then_some(())
    });
}

fn format_of(cluster: &DaemonCluster, server: &str) -> Value {
    cluster.run_json_until_success(Some(server), &["cluster", "status"])["format"].clone()
}

#[test]
fn a_cluster_is_upgraded_under_load_and_goes_back_one_step() {
    upgrade_under_load(&release::RELEASE_0_1);
}

#[test]
fn a_cluster_of_release_0_2_is_upgraded_under_load_and_goes_back_one_step() {
    upgrade_under_load(&release::RELEASE_0_2);
}

#[test]
fn a_cluster_of_release_0_5_is_upgraded_under_load_and_goes_back_one_step() {
    upgrade_under_load(&release::RELEASE_0_5);
}

#[test]
fn a_cluster_of_release_0_6_is_upgraded_under_load_and_goes_back_one_step() {
    upgrade_under_load(&release::RELEASE_0_6);
}

/// Appends enough audit events to fill a block, and enough log entries for a checkpoint.
fn fill_a_block(cluster: &mut DaemonCluster, round: u32) {
    let (domain, parent) = (
        &cluster.endpoints().trust_domain,
        cluster.endpoints().node_alias(),
    );
    let entry = |number| {
        serde_json::json!({
            "spiffe_id": format!("spiffe://{domain}/bulk/{round}/{number}"),
            "parent_id": parent,
            "selectors": ["unix:uid:4243"],
        })
    };
    let entries: Vec<Value> = (0..520).map(entry).collect();
    let file = cluster.directory().join("entries.json");
    std::fs::write(&file, serde_json::json!({ "entries": entries }).to_string()).unwrap();
    cluster.run_json_until_success(None, &["entry", "create", "--file", file.to_str().unwrap()]);
    for _ in 0..2 * SNAPSHOT_ENTRIES {
        cluster.append_log_entry(None);
    }
}

const SNAPSHOT_ENTRIES: u32 = 20;

/// Whether a server has a table of compressed blocks.
fn has_blocks(cluster: &DaemonCluster, server: &str) -> bool {
    let file = format!("data/{server}/raft/leaves.redb");
    let bytes = std::fs::read(cluster.directory().join(file)).unwrap();
    bytes.windows(6).any(|name| name == b"blocks")
}

#[test]
fn format_6_is_used_only_after_the_way_back_to_release_0_3_is_closed() {
    let old = release::RELEASE_0_3.binary();
    let (new, servers) = (binary::mintmark_binary(), ["server-1", "server-2"]);
    let mut cluster = DaemonCluster::create(old, &["--servers", "2"]);
    for name in servers {
        cluster.edit_config(name, |text| {
            format!("{text}\n[raft]\nsnapshot_entries = {SNAPSHOT_ENTRIES}\n")
        });
        cluster.start(name);
    }
    cluster.wait_until_issuing(Some("server-1"));
    cluster.set_command_binary(new);
    replace(&mut cluster, "server-1", new);
    let commit = |cluster: &DaemonCluster, server| {
        let status = cluster.run_json_until_success(Some(server), &["cluster", "status"]);
        status["commit"]["result"].clone()
    };
    wait::wait_until("the old server accepts the probe", WAIT_MAX, || {
        (commit(&cluster, "server-1") == "committed").then_some(())
    });
    assert_eq!(commit(&cluster, "server-2"), "not_tested");
    let non_voter = ["token", "server", "--non-voter"];
    for server in servers {
        let socket = cluster.directory().join(format!("admin/{server}.sock"));
        let mut command = Command::new(new);
        let refused = command.args(non_voter).arg("--server-socket").arg(socket);
        let refused = refused.output().unwrap();
        let said = String::from_utf8_lossy(&refused.stderr);
        assert!(
            said.contains("MM-1219") && refused.stdout.is_empty(),
            "{said}"
        );
    }

    fill_a_block(&mut cluster, 1);
    replace(&mut cluster, "server-1", old);
    cluster.check_guarantees(&servers);
    assert!(!has_blocks(&cluster, "server-1"));

    for name in servers {
        replace(&mut cluster, name, new);
    }
    cluster.run_json_until_success(None, &["cluster", "finish-upgrade"]);
    assert_eq!(
        cluster.run_json_until_success(None, &non_voter)["non_voter"],
        true
    );
    fill_a_block(&mut cluster, 2);
    fill_a_block(&mut cluster, 3);
    cluster.stop("server-1");
    assert!(has_blocks(&cluster, "server-1"));
    cluster.set_daemon_binary("server-1", old);
    cluster.start("server-1");
    cluster.wait_until_daemon_ends("server-1", |_| {});
    cluster.set_daemon_binary("server-1", new);
    cluster.start("server-1");
    cluster.check_guarantees(&servers);
    assert!(!cluster.log_of("server-1").contains("damaged on this disk"));
}

fn upgrade_under_load(from: &release::Release) {
    let (old, new) = (from.binary(), binary::mintmark_binary());
    let changes_format = from.format < FORMAT_NEWEST;
    let mut cluster = DaemonCluster::create(old, &["--servers", "3"]);
    for name in SERVERS.into_iter().chain(["agent"]) {
        cluster.start(name);
    }
    cluster.start_workload();
    cluster.check_guarantees(&SERVERS);
    // Commands of the new release work with servers of the old one.
    cluster.set_command_binary(new);
    // A server of release 0.1 has no search index.
    let asked = ["audit", "list", "--action", "entry.create", "--latest", "1"];
    let found = cluster.run_json_until_success(Some("server-3"), &asked);
    assert_eq!(found["action"], "entry.create");
    let load = Load::start(&cluster);

    // An agent of the new release works with servers of the old one.
    replace(&mut cluster, "agent", new);
    load.check_in_between(&mut cluster);
    replace(&mut cluster, "agent", old);
    replace(&mut cluster, "server-1", new);
    load.check_in_between(&mut cluster);
    replace(&mut cluster, "server-2", new);
    load.check_in_between(&mut cluster);
    // One server still runs the old release, so nothing may be written that it does not know.
    let early = cluster.run_json_on(Some("server-1"), &["cluster", "finish-upgrade"]);
    assert_eq!(early.is_none(), changes_format, "{early:?}");
    replace(&mut cluster, "server-2", old);
    load.check_in_between(&mut cluster);
    for name in ["server-2", "server-3", "agent"] {
        replace(&mut cluster, name, new);
    }
    load.check_in_between(&mut cluster);
    assert_eq!(
        format_of(&cluster, "server-3"),
        from.format,
        "there is still a way back"
    );

    let finished = cluster.run_json_until_success(Some("server-1"), &["cluster", "finish-upgrade"]);
    assert_eq!(finished["format"], FORMAT_NEWEST);
    for server in SERVERS {
        wait::wait_until("every server has the new format", WAIT_MAX, || {
            (format_of(&cluster, server) == FORMAT_NEWEST).then_some(())
        });
    }
    let acknowledged = load.end();
    assert!(acknowledged.len() > 10, "{acknowledged:?}");
    cluster.check_guarantees(&SERVERS);
    let listed = cluster.run_json_until_success(None, &["entry", "list"]);
    let listed = listed.as_array().unwrap();
    for id in &acknowledged {
        assert!(
            listed.iter().any(|entry| entry["id"] == id.as_str()),
            "{id}"
        );
    }

    // With a newer format, the old release refuses to start, reports why, and causes no damage.
    cluster.stop("server-3");
    cluster.set_daemon_binary("server-3", old);
    cluster.start("server-3");
    if changes_format {
        cluster.wait_until_daemon_ends("server-3", |_| {});
        let said = cluster.log_of("server-3");
        assert!(said.contains("newer version"), "{said}");
        cluster.set_daemon_binary("server-3", new);
        cluster.start("server-3");
    }
    cluster.check_guarantees(&SERVERS);
    let said = cluster.log_of("agent");
    assert!(!said.contains("not in the audit log"), "{said}");
}
