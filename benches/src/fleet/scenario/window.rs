//! A cluster that archives its audit log and keeps a short window: its costs after two and ten windows of constant load.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep};

use super::soak::backup_recipient;
use crate::cluster::{Cluster, Server};
use crate::fleet::open_loop::{arrivals, open_loop};
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Scenario, Settings};
use crate::issuance::{DEADLINE, IDENTITIES, LoadAgent};
use crate::process;

const FIRST_COMPARED: u32 = 2;
const BATCH: usize = 10;
const MIB: f64 = 1024.0 * 1024.0;

type Figures = Vec<(&'static str, f64)>;

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let mut cluster = Cluster::new(binary)?;
    let archive = cluster.directory().join("archive");
    std::fs::create_dir(&archive)?;
    // With the default intervals, the Raft log and the unarchived events would each outweigh so short a window.
    cluster.extra_config = format!(
        "[raft]\nsnapshot_entries = 200\n[audit.archive]\nurl = \"file://{}\"\ninterval = \"2s\"",
        archive.display()
    );
    let recipient = backup_recipient(&cluster).await?;
    cluster.add_voters(settings.servers.into()).await?;
    let agents = LoadAgent::attest_many(&cluster.endpoints(), IDENTITIES).await?;
    // This server has the same history but no agents, so it can restart without interrupting the load.
    cluster.add_server(&["--non-voter"]).await?;
    let keep = format!("--audit-keep-local={}s", settings.window_seconds);
    // The state lists the serial of every unexpired SVID, so it grows for one TTL, which must not outlast the window.
    let ttl = format!("--x509-svid-ttl={}s", settings.window_seconds);
    // The setting is refused until the cluster has written to its archive.
    let deadline = Instant::now() + DEADLINE;
    while let Err(error) = cluster.command(&["cluster", "settings", &keep, &ttl]).await {
        ensure!(Instant::now() < deadline, error);
        sleep(Duration::from_millis(500)).await;
    }

    let window = Duration::from_secs(settings.window_seconds);
    let (rate, span) = (
        settings.window_rate / BATCH as f64,
        window * (settings.windows + 1),
    );
    let load = open_loop(arrivals(rate, span), rate, DEADLINE, move |number| {
        let agent = agents[number % agents.len()].clone();
        async move { Ok(agent.issue(BATCH).await?) }
    });
    let observing = observe(&mut cluster, window, settings.windows, &recipient, report);
    let (latencies, ()) = tokio::try_join!(async { Ok(load.await) }, observing)?;

    let (issued, seconds) = (
        latencies.successes() as f64 * BATCH as f64,
        span.as_secs_f64(),
    );
    let (objects, bytes) = disk_usage(&archive);
    let requests = cluster.metric("audit_archive_requests_total").await;
    let row = Row::new(Scenario::Window)
        .with("svids_per_second", issued / seconds)
        .with("archive_objects_per_second", objects / seconds)
        .with("archive_requests_per_second", requests / seconds)
        .with("archive_bytes_per_svid", bytes / issued);
    report.add(row.latencies("request", &latencies));
    let local = local_events(&cluster).await?;
    ensure!(
        local < issued / 2.0,
        "{local} of {issued} events are still local"
    );
    Ok(())
}

async fn observe(
    cluster: &mut Cluster,
    window: Duration,
    windows: u32,
    recipient: &str,
    report: &mut Report,
) -> Result<()> {
    let (started, mut compared) = (Instant::now(), Vec::new());
    let spare = cluster.servers.len() - 1;
    for number in 1..=windows {
        let mut figures = peak_usage(cluster, started + window * number).await?;
        if [FIRST_COMPARED, windows].contains(&number) {
            figures.push(("backup_mib", backup_bytes(cluster, recipient).await? / MIB));
            figures.push((
                "start_seconds",
                time_restart(&mut cluster.servers[spare]).await?,
            ));
            figures.push(("join_seconds", time_join(cluster).await?));
            compared.push(figures.clone());
        }
        let mut row = Row::new(Scenario::Window).with("windows", f64::from(number));
        for (name, value) in figures {
            row = row.with(name, value);
        }
        report.add(row);
    }
    let mut ratios = Row::new(Scenario::Window);
    for ((name, first), (_, last)) in compared[0].iter().zip(&compared[1]) {
        ratios = ratios.with(&format!("{name}_ratio"), last / first);
    }
    report.add(ratios);
    Ok(())
}

/// The first server's peaks until `end`. Space is released in steps, so a single reading would depend on its timing.
async fn peak_usage(cluster: &Cluster, end: Instant) -> Result<Figures> {
    let data = cluster.directory().join("server-1/data");
    let [mut events, mut disk, mut memory] = [0.0_f64; 3];
    loop {
        events = events.max(local_events(cluster).await?);
        disk = disk.max(disk_usage(&data).1 / MIB);
        memory = memory.max(process::resident_mib(cluster.servers[0].daemon.pid()));
        if Instant::now() >= end {
            return Ok(vec![
                ("local_events", events),
                ("disk_mib", disk),
                ("rss_mib", memory),
            ]);
        }
        sleep(Duration::from_millis(500)).await;
    }
}

async fn local_events(cluster: &Cluster) -> Result<f64> {
    let events = cluster.servers[0].metrics().await.get("audit_local_events");
    events.context("the metric audit_local_events is missing")
}

/// The number of files under `path`, and their allocated bytes. Skips files that are deleted meanwhile.
fn disk_usage(path: &Path) -> (f64, f64) {
    let Ok(entries) = std::fs::read_dir(path) else {
        return path
            .metadata()
            .map_or((0.0, 0.0), |file| (1.0, file.blocks() as f64 * 512.0));
    };
    let parts = entries.flatten().map(|entry| disk_usage(&entry.path()));
    parts.fold((0.0, 0.0), |sum, part| (sum.0 + part.0, sum.1 + part.1))
}

async fn backup_bytes(cluster: &Cluster, recipient: &str) -> Result<f64> {
    let file = cluster.directory().join("backup.age").display().to_string();
    let create = ["backup", "create", &file, "--recipient", recipient];
    cluster.command(&create).await?;
    let bytes = std::fs::metadata(&file)?.len();
    std::fs::remove_file(file)?;
    Ok(bytes as f64)
}

async fn time_restart(server: &mut Server) -> Result<f64> {
    let started = Instant::now();
    server.daemon.restart()?;
    server.wait_until_issuing().await?;
    Ok(started.elapsed().as_secs_f64())
}

/// The server stays in the cluster, because its removal would rotate the CA.
async fn time_join(cluster: &mut Cluster) -> Result<f64> {
    let started = Instant::now();
    cluster.add_server(&["--non-voter"]).await?;
    Ok(started.elapsed().as_secs_f64())
}
