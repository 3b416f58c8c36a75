//! The disks of all servers are full, and the operator has no other file to remove.

use chaos_tests::real_processes::cluster::WAIT_MAX;
use chaos_tests::real_processes::fault::require;
use chaos_tests::real_processes::fault::small_disk::SmallDisk;
use chaos_tests::real_processes::wait::wait_until;
use mintmark_runtime::disk::{Disk as _, OsDisk};
use mintmark_tlog::leaf_hash;
use serde_json::json;

use super::{Operator, SERVERS, lines};

const MEGABYTES: u64 = 128;

/// Appends three tiles of large events that do not compress well.
fn grow_audit_log(operator: &mut Operator) {
    let entry = |number: u32| {
        let parts = (0..24).flat_map(|part| leaf_hash(format!("{number} {part}").as_bytes()));
        let path: String = parts.map(|byte| char::from(b'a' + byte % 26)).collect();
        json!({
            "spiffe_id": format!("spiffe://site.test/{path}"),
            "parent_id": "spiffe://site.test/no-node",
            "selectors": ["unix:uid:4242"],
        })
    };
    for start in (0..768).step_by(128) {
        let entries = json!({"entries": Vec::from_iter((start..start + 128).map(entry))});
        let file = operator.cluster.directory().join("entries.json");
        std::fs::write(file, entries.to_string()).unwrap();
        operator.types("mintmark entry create --file entries.json", "server-1");
    }
}

/// Starts a cluster with a large log, stops its servers, and moves each one's data to a small disk.
fn stopped_on_small_disks() -> (Operator, Vec<SmallDisk>) {
    let disks = SERVERS.iter().map(|_| SmallDisk::create(MEGABYTES));
    let disks: Vec<_> = require(disks.collect());
    let mut operator = Operator::new();
    grow_audit_log(&mut operator);
    for (server, disk) in SERVERS.iter().zip(&disks) {
        operator.cluster.stop(server);
        let data = operator.path("data", server);
        std::os::unix::fs::symlink(disk.move_folder_here(&data, "data"), &data).unwrap();
    }
    operator
        .placeholder_values
        .insert("30d".into(), "1s".into());
    (operator, disks)
}

#[test]
fn servers_whose_disks_are_all_full_come_back_on_the_same_disks() {
    let (mut operator, disks) = stopped_on_small_disks();
    for disk in &disks {
        // A stand-in, because a server writes its index only after 65,536 events.
        std::fs::write(disk.root().join("data/search.redb"), vec![1; 12 << 20]).unwrap();
        disk.fill();
    }
    let leaf_bytes = |disk: &SmallDisk| {
        OsDisk
            .allocated_bytes(&disk.root().join("data/raft/leaves.redb"))
            .unwrap()
    };
    let before: Vec<u64> = disks.iter().map(leaf_bytes).collect();
    for line in lines("full-disk.md") {
        let is_for_each = line.machines == [3];
        for server in SERVERS.iter().take(if is_for_each { 3 } else { 1 }) {
            operator.does(&line.text, server);
        }
    }
    for (disk, before) in disks.iter().zip(before) {
        let has_shrunk = || (leaf_bytes(disk) < before / 2).then_some(());
        wait_until("the audit log shrinks", WAIT_MAX, has_shrunk);
    }
    operator.wait_until_recovered("server-1", 3);
    operator.types("mintmark audit verify", "server-3");
}

#[test]
fn servers_reserve_disk_space_for_operator_commands() {
    let (mut operator, disks) = stopped_on_small_disks();
    SERVERS.iter().for_each(|server| operator.starts(server));
    operator.wait_until_recovered("server-1", 3);
    for disk in &disks {
        let space = OsDisk.space(&disk.root()).unwrap();
        let length = space.free_bytes - space.total_bytes / 110;
        let fill = format!("fallocate -l {length} {}/filler", disk.root().display());
        operator.types(&fill, "server-1");
    }
    for server in SERVERS {
        wait_until("issuance is paused", WAIT_MAX, || {
            let log = operator.cluster.log_of(server);
            log.contains("the data disk is full").then_some(())
        });
    }
    let served = operator.cluster.fetch_svids().unwrap().len();
    let entry = operator.cluster.create_own_entry(Some("server-1")).unwrap();
    assert!(
        operator
            .advice("disk-space", "server-1")
            .starts_with("free some space")
    );
    assert!(operator.cluster.fetch_svids().unwrap_or_default().len() <= served);
    disks.iter().for_each(SmallDisk::free_blocks);
    operator.cluster.wait_until_entry_served(&entry);
    operator.wait_until_recovered("server-1", 3);
}
