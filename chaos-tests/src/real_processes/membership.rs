//! Adding servers to a cluster and reading its members.

use serde_json::Value;

use crate::real_processes::cluster::DaemonCluster;
use crate::real_processes::init_cluster;
use crate::real_processes::machine::Machine;

pub const VOTER: &str = "server-1";

pub fn machine(cluster: &DaemonCluster, name: &str) -> Machine {
    Machine::at(&init_cluster::machine_folder(cluster, name))
}

pub fn status(cluster: &DaemonCluster, server: &str) -> Value {
    cluster.run_json_until_success(Some(server), &["cluster", "status"])
}

/// One field of every member, as the voter reports it.
pub fn of_members(cluster: &DaemonCluster, field: &str) -> Value {
    let status = status(cluster, VOTER);
    let members = status["members"].as_array().unwrap().iter();
    members.map(|member| member[field].clone()).collect()
}

pub fn join(cluster: &mut DaemonCluster, name: &str, flags: &[&str]) {
    let token =
        cluster.run_json_until_success(Some(VOTER), &[&["token", "server"], flags].concat());
    init_cluster::run_join_line(cluster, name, token["command"].as_str().unwrap());
    cluster.start(name);
    cluster.wait_until_issuing(Some(name));
}
