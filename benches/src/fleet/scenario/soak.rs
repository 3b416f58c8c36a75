//! Compresses days into minutes with short TTLs, and checks that memory, file descriptors and latency stay flat.
//!
//! Workload and agent SVIDs are renewed, the CAs rotate, entries come and go, and the servers take snapshots and backups
//! and export their audit log.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::new_entry;
use crate::TRUST_DOMAIN;
use crate::admin::entry;
use crate::cluster::Cluster;
use crate::fleet::agent_process::AgentProcess;
use crate::fleet::agents::Fleet;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::fleet::usage::Sample;
use crate::fleet::verdict::{Tolerance, all_pass, check_flat};
use crate::process;

const SAMPLES: u32 = 12;
const NEW_ENTRY_RATE: f64 = 5.0;
const WARM_UP_BATCH: usize = 500;

const MEMORY: Tolerance = Tolerance {
    relative: 0.1,
    absolute: 2.0,
};
const DESCRIPTORS: Tolerance = Tolerance {
    relative: 0.1,
    absolute: 8.0,
};
/// Wide, because other work on the machine affects latency.
const LATENCY: Tolerance = Tolerance {
    relative: 1.0,
    absolute: 50.0,
};
const SERIES: [(&str, Tolerance); 6] = [
    ("server_rss_mib", MEMORY),
    ("server_descriptors", DESCRIPTORS),
    ("agent_rss_mib", MEMORY),
    ("agent_descriptors", DESCRIPTORS),
    ("new_entry_p50_ms", LATENCY),
    ("renewal_p50_ms", LATENCY),
];

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let mut cluster = Cluster::new(binary)?;
    cluster.extra_config = short_lifetimes(&cluster).await?;
    cluster.add_voters(settings.servers.into()).await?;
    fill_caches(&cluster, settings.soak_warm_up_events).await?;
    let mut fleet = Fleet::new(cluster, settings).await;
    fleet.enrol(settings.agents[0]).await?;
    let (cluster, admin) = (&fleet.cluster, fleet.cluster.admin());
    let agent = AgentProcess::start(cluster).await?;
    let first_bundle = admin.status().await?.bundle_sequence;
    let interval = Duration::from_secs(settings.soak_seconds) / SAMPLES;
    let (mut samples, mut failures) = (Vec::new(), 0);
    for number in 1..=SAMPLES {
        let changes = new_entry::measure(admin, &agent.handle, NEW_ENTRY_RATE, interval);
        let ((created, deleted), memory) = tokio::join!(changes, least_memory(cluster, interval));
        let (renewals, servers) = (fleet.background.take(), Sample::take(cluster).await);
        failures += created.failures() + deleted.failures() + renewals.failures();
        let positive = |value: f64| (value > 0.0).then_some(value);
        let sample = [
            positive(memory),
            positive(servers.descriptors() as f64),
            positive(process::resident_mib(agent.daemon.pid())),
            positive(process::open_descriptors(agent.daemon.pid()) as f64),
            created.quantile_ms(0.5),
            renewals.quantile_ms(0.5),
        ];
        let mut row =
            Row::new(Scenario::Soak).with("at_seconds", (interval * number).as_secs_f64());
        for ((name, _), value) in SERIES.iter().zip(sample) {
            row = row.with(name, value);
        }
        let row = row.errors("create", &created).errors("delete", &deleted);
        report.add(row.errors("renewal", &renewals));
        samples.push(sample);
    }
    let mut checks = Vec::new();
    for (column, (name, tolerance)) in SERIES.into_iter().enumerate() {
        let series: Vec<_> = samples.iter().map(|sample| sample[column]).collect();
        checks.push((name.to_owned(), check_flat(&series, tolerance)));
    }
    all_pass(checks)?;
    ensure!(failures == 0, "{failures} changes or renewals failed");
    let status = admin.status().await?;
    ensure!(status.bundle_sequence > first_bundle, "no CA was rotated");
    ensure!(status.backed_up_at_ms > 0, "no backup was made");
    Ok(())
}

/// Fills the page caches, the change log and the open search segment. They are bounded, but would take an hour to fill at
/// this load, and look like a leak meanwhile.
async fn fill_caches(cluster: &Cluster, events: usize) -> Result<()> {
    let parent = format!("spiffe://{TRUST_DOMAIN}/no-node");
    for batch in 0..events.div_ceil(2 * WARM_UP_BATCH) {
        let unused = |number| {
            let id = format!("spiffe://{TRUST_DOMAIN}/warm-up/{batch}/{number}");
            entry(&id, &parent, "unix:uid:4242")
        };
        let entries: Vec<_> = (0..WARM_UP_BATCH).map(unused).collect();
        let ids = cluster.admin().create_entries(&entries).await?;
        cluster.admin().delete_entries(&ids).await?;
    }
    Ok(())
}

/// The sum of each server's least memory during `span`. A single reading may or may not include a backup's buffers.
async fn least_memory(cluster: &Cluster, span: Duration) -> f64 {
    let mut least = vec![f64::INFINITY; cluster.servers.len()];
    for _ in 0..span.as_secs().max(1) {
        tokio::time::sleep(span.min(Duration::from_secs(1))).await;
        for (least, server) in least.iter_mut().zip(&cluster.servers) {
            *least = least.min(process::resident_mib(server.daemon.pid()));
        }
    }
    least.iter().sum()
}

/// Generates a backup key. Call it before the cluster has servers.
pub(super) async fn backup_recipient(cluster: &Cluster) -> Result<String> {
    let key = cluster.directory().join("backup.key").display().to_string();
    let output = cluster.command(&["backup", "keygen", &key]).await?;
    let mut words = output.split(|letter: char| !letter.is_ascii_alphanumeric());
    let recipient = words.find(|word| word.starts_with("age1"));
    let recipient = recipient.context("keygen printed no public key")?;
    Ok(recipient.to_owned())
}

async fn short_lifetimes(cluster: &Cluster) -> Result<String> {
    let recipient = backup_recipient(cluster).await?;
    Ok(format!(
        r#"[ttl]
ca = "60s"
x509_svid = "10s"
jwt_svid = "10s"
[raft]
snapshot_entries = 200
[backup]
dir = "{{dir}}/backups"
recipients = ["{recipient}"]
every = "30s"
keep = 2
[[audit.file]]
path = "{{dir}}/audit.jsonl"
"#
    ))
}
