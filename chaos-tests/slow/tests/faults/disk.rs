//! The disk of one server is full: an ext4 file system of its own, to the last block.

use std::process::Command;
use std::time::Instant;

use chaos_tests::real_processes::binary;
use chaos_tests::real_processes::cluster::DaemonCluster;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::fault::small_disk::SmallDisk;
use serde_json::Value;

use crate::faults::stopping::{it_stops_and_the_others_go_on, pick};
use crate::faults::{AGENT, SERVERS};

/// Room for the data of a test, many times over.
pub const MEGABYTES: u64 = 16;
/// `EX_CANTCREAT`, the exit code of a server whose disk has no room for its first file.
const NO_ROOM: i32 = 73;

/// Moves the `data` or `keys` of a daemon that does not run to a disk of its own.
pub fn move_folder(cluster: &DaemonCluster, name: &str, kind: &str, disk: &SmallDisk) {
    let before = cluster.directory().join(kind).join(name);
    let after = disk.move_folder_here(&before, kind);
    let quoted = |path: &std::path::Path| format!("{kind}_dir = \"{}\"", path.display());
    cluster.edit_config(name, |text| {
        assert!(text.contains(&quoted(&before)), "{text}");
        text.replace(&quoted(&before), &quoted(&after))
    });
}

/// Checks that `mintmark doctor` on the server's machine first reports why the server cannot run,
/// and how to recover.
fn says_that_the_disk_is_full(cluster: &DaemonCluster, server: &str) {
    let config = cluster.directory().join(format!("config/{server}.toml"));
    let output = Command::new(binary::mintmark_binary())
        .args(["doctor", "-o", "json", "--config"])
        .arg(&config)
        .output();
    let findings: Vec<Value> = serde_json::from_slice(&output.unwrap().stdout).unwrap();
    let first = &findings[0];
    assert_eq!(
        (&first["id"], &first["severity"]),
        (&"disk-space".into(), &"critical".into())
    );
    let fix = first["fix"].as_str().unwrap();
    let start = format!("then mintmark server run --config {}", config.display());
    assert!(
        fix.starts_with("free some space") && fix.ends_with(&start),
        "{first}"
    );
}

#[test]
fn a_server_whose_disk_is_full_stops_and_comes_back_with_everything() {
    let disks = SERVERS.map(|_| SmallDisk::create(MEGABYTES));
    let disks = disks.into_iter().collect::<Result<Vec<_>, _>>();
    let disks = require(disks);
    let arguments = ["--servers", "3", "--x509-ttl", "60s"];
    let mut cluster = DaemonCluster::create(binary::mintmark_binary(), &arguments);
    for (name, disk) in SERVERS.iter().zip(&disks) {
        move_folder(&cluster, name, "data", disk);
        cluster.start(name);
    }
    cluster.start(AGENT);
    cluster.start_workload();
    cluster.check_guarantees(&SERVERS);
    for leads in [false, true] {
        let begin = Instant::now();
        let victim = pick(&cluster, leads);
        let index = SERVERS.iter().position(|name| *name == victim).unwrap();
        disks[index].fill();
        it_stops_and_the_others_go_on(&mut cluster, victim, "No space left on device");
        // Fill the space that the databases released when they were closed.
        disks[index].fill();
        cluster.start(victim);
        let status = cluster.wait_until_daemon_ends(victim, |_| {});
        assert_eq!(status.code(), Some(NO_ROOM), "{}", cluster.log_of(victim));
        says_that_the_disk_is_full(&cluster, victim);
        disks[index].free_blocks();
        cluster.start(victim);
        cluster.check_guarantees(&SERVERS);
        eprintln!(
            "{victim} had a full disk, leader: {leads}: {:.1?}",
            begin.elapsed()
        );
    }
}
