//! Reading the logs of daemons.

use std::time::Duration;

use serde_json::Value;

use crate::real_processes::cluster::DaemonCluster;

pub const PATIENCE: Duration = Duration::from_secs(90);
/// Levels of lines that an operator sees.
const LEVELS: [&str; 3] = ["INFO", "WARN", "ERROR"];

/// The lines for operators that have all of these words.
pub fn lines<'l>(log: &'l str, words: &[&str]) -> Vec<&'l str> {
    let is_told = |line: &&str| {
        let line: Value = serde_json::from_str(line).unwrap_or_default();
        LEVELS.iter().any(|level| line["level"] == *level)
    };
    let has_all = |line: &&str| words.iter().all(|word| line.contains(word));
    log.lines().filter(has_all).filter(is_told).collect()
}

/// Has every daemon write JSON.
pub fn in_json(cluster: &DaemonCluster, servers: usize) {
    for number in 1..=servers {
        cluster.edit_config(&format!("server-{number}"), |text| {
            text.replace("[log]\n", "[log]\nformat = \"json\"\n")
        });
    }
    cluster.edit_config("agent", |text| {
        format!("{text}\n[log]\nformat = \"json\"\n")
    });
}
