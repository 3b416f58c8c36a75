//! Samples the memory, file descriptors and disk use of each daemon after the upgrade.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::site::{HostName, Site, all_hosts};

const MIB: f64 = 1024.0 * 1024.0;

struct Sample {
    pid: u32,
    /// Anonymous memory, which excludes the pages of the binary.
    memory_mib: f64,
    descriptors: usize,
    disk_mib: f64,
}

#[derive(Default)]
pub struct Growth(BTreeMap<HostName, Vec<Sample>>);

impl Growth {
    pub fn sample(&mut self, site: &Site) {
        for host in all_hosts() {
            let pid = site.cluster.pid(host);
            let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
            let mut words = status
                .split_whitespace()
                .skip_while(|word| *word != "RssAnon:");
            self.0.entry(host).or_default().push(Sample {
                pid,
                memory_mib: words.nth(1).unwrap().parse::<f64>().unwrap() / 1024.0,
                descriptors: std::fs::read_dir(format!("/proc/{pid}/fd"))
                    .unwrap()
                    .count(),
                disk_mib: allocated_bytes(&site.path(&format!("data/{host}"))) as f64 / MIB,
            });
        }
    }

    pub fn table(&self) -> String {
        let mut table = "| Daemon | Restarts | Anonymous memory, MiB | File descriptors | Disk, MiB |\n|--|--|--|--|--|\n".to_owned();
        for (host, samples) in &self.0 {
            let restarts = samples
                .windows(2)
                .filter(|pair| pair[0].pid != pair[1].pid)
                .count();
            let shown = [0, samples.len() / 2, samples.len() - 1].map(|index| &samples[index]);
            let memory = shown.map(|one| format!("{:.1}", one.memory_mib)).join(", ");
            let descriptors = shown.map(|one| one.descriptors.to_string()).join(", ");
            let disk = shown.map(|one| format!("{:.2}", one.disk_mib)).join(", ");
            table += &format!("| {host} | {restarts} | {memory} | {descriptors} | {disk} |\n");
        }
        table
    }
}

/// Ignores files that the daemon removes during the scan.
fn allocated_bytes(path: &Path) -> u64 {
    let own = path
        .metadata()
        .map_or(0, |metadata| metadata.blocks() * 512);
    let children = std::fs::read_dir(path).into_iter().flatten().flatten();
    own + children
        .map(|child| allocated_bytes(&child.path()))
        .sum::<u64>()
}
