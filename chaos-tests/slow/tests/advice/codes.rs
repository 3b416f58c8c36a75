//! Commands that are refused until the one was run that their next step names.

use std::path::Path;

use chaos_tests::real_processes::init_cluster;
use chaos_tests::real_processes::machine::Machine;
use serde_json::Value;

use crate::advice::{machine, next_commands};

fn json(machine: &Machine, line: &str) -> Value {
    serde_json::from_str(&machine.runs(&format!("{line} -o json"))).unwrap()
}

fn authorities_are_replaced(server: &Machine) {
    let status = "mintmark authority rotate --status";
    let rotate = next_commands(server, status, "MM-3542").remove(0);
    let abort = "mintmark authority rotate --abort";
    assert_eq!(next_commands(server, abort, "MM-1218")[0], rotate);
    server.runs(&rotate);
    server.runs(status);
    let other = "mintmark authority rotate --kind jwt";
    for command in next_commands(server, other, "MM-1217") {
        server.runs(&command);
    }
    server.runs(other);
}

fn entries_are_as_in_a_file(server: &Machine, folder: &Path) {
    server.runs("mintmark entry list -o yaml >entries.yaml");
    std::fs::write(folder.join("none.yaml"), "entries: []\n").unwrap();
    let prune = "mintmark entry apply --prune -f none.yaml";
    let delete = next_commands(server, prune, "MM-3208").remove(0);
    let entries = json(server, "mintmark entry list");
    server.runs(&delete.replace("ID", entries[0]["id"].as_str().unwrap()));
    let diff = "mintmark entry diff -f entries.yaml";
    let apply = next_commands(server, diff, "MM-3209").remove(0);
    server.runs(&apply.replace("FILE", "entries.yaml"));
    server.runs(diff);
}

fn a_back_up_has_its_own_key(server: &Machine) {
    let create = "mintmark backup create cluster.age --recipient";
    let keygen = next_commands(server, &format!("{create} age1x"), "MM-3556").remove(0);
    let recipient = server.runs(&format!("{} -o name", keygen.replace("FILE", "key.txt")));
    server.runs(&format!("{create} {recipient}"));
    let verify = "mintmark backup verify cluster.age --key-file";
    let named = next_commands(server, &format!("{verify} server.toml"), "MM-3551").remove(0);
    assert_eq!(named, keygen);
    server.runs(&format!("{verify} key.txt"));
}

fn the_log_is_verified_with_its_key(server: &Machine) {
    let wrong = "mintmark audit verify --vkey key";
    let verify = next_commands(server, wrong, "MM-3503").remove(0);
    let key = json(server, &verify)["vkey"].clone();
    server.runs(&format!("{verify} --vkey '{}'", key.as_str().unwrap()));
    let export = "mintmark audit export case.tar --since 1h --until 2h";
    let copy = next_commands(server, export, "MM-3532").remove(0);
    server.runs(&copy.replace("DIR", "log"));
}

#[test]
fn what_has_to_be_done_first_is_named() {
    let mut cluster = init_cluster::start_cluster(&["server-1"]);
    let server = machine(&cluster, "server-1");
    // Without the agent, a replacement does not end.
    cluster.kill("agent");
    authorities_are_replaced(&server);
    entries_are_as_in_a_file(&server, &init_cluster::machine_folder(&cluster, "server-1"));
    a_back_up_has_its_own_key(&server);
    the_log_is_verified_with_its_key(&server);

    let grant = "mintmark grant create --who oidc:group:ops --role security";
    let enable = next_commands(&server, grant, "MM-1343").remove(0);
    server.runs(&enable.replace("SELECTOR", "oidc:group:admins"));
    server.runs(grant);
}
