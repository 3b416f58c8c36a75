//! Compares the issuance throughput of servers on one machine, one after the other. See `benches/README.md`.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measuring tool"
)]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use benches::cluster::Cluster;
use benches::dev_cluster::DevCluster;
use benches::issuance::{IDENTITIES, LoadAgent, measure_issuance};
use benches::table::{format_ms, percentile, print_row};
use benches::{process, spire};
use clap::Parser;

/// A server indexes its audit log and runs detection rules after it has responded. That CPU time counts too.
const SETTLE_TIME: Duration = Duration::from_secs(6);

/// Measure X.509-SVIDs per server CPU-second and per wall-clock second
#[derive(Parser)]
struct Arguments {
    /// Builds of Mintmark, or SPIRE's server if the file is named spire-server
    #[arg(required = true)]
    binaries: Vec<PathBuf>,
    /// Skip the measurement of memory and start time with many entries
    #[arg(long)]
    quick: bool,
    /// Number of entries for that measurement
    #[arg(long, default_value_t = 140_000)]
    entries: usize,
    /// Duration of each load
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Loads, as concurrent callers x SVIDs in each request
    #[arg(long, value_delimiter = ',', value_parser = parse_load, default_value = "1x1,8x1,64x1,8x50")]
    loads: Vec<(usize, usize)>,
}

fn parse_load(text: &str) -> Result<(usize, usize)> {
    let (callers, batch) = text.split_once('x').context("expected CALLERSxBATCH")?;
    Ok((callers.parse()?, batch.parse()?))
}

#[tokio::main]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    println!("| What | Figure |\n|--|--|");
    for binary in &arguments.binaries {
        issue(binary, &arguments).await?;
        if !arguments.quick && !spire::is_spire(binary) {
            scale(binary, tempfile::tempdir()?.path(), arguments.entries).await;
        }
    }
    Ok(())
}

async fn issue(binary: &Path, arguments: &Arguments) -> Result<()> {
    let name = binary.display();
    let cluster = Cluster::start(binary, 1).await?;
    let pid = cluster.servers[0].daemon.pid();
    let idle = format!("{:.0} MiB", process::resident_mib(pid));
    print_row(&format!("{name}: memory of the idle server"), &idle);
    let agents = LoadAgent::attest_many(&cluster.endpoints(), IDENTITIES).await?;
    eprintln!("load starts on process {pid}");
    let span = Duration::from_secs(arguments.seconds);
    for &(callers, batch) in &arguments.loads {
        let before = process::cpu_time(pid);
        let mut run = measure_issuance(&agents, callers, batch, span).await;
        tokio::time::sleep(SETTLE_TIME).await;
        let cpu = process::cpu_time(pid).saturating_sub(before);
        let mut figure = format!(
            "{:.0} per server CPU-second, {:.0} per second",
            run.issued as f64 / cpu.as_secs_f64(),
            run.issued as f64 / run.wall.as_secs_f64(),
        );
        if !run.latencies.is_empty() {
            let [p50, p99] = [50.0, 99.0].map(|p| format_ms(percentile(&mut run.latencies, p)));
            figure += &format!(", p50 {p50}, p99 {p99}");
        }
        if let Some(first) = run.failures.first() {
            let count = run.failures.len();
            figure += &format!(", {count} requests FAILED, first: {}", first.message());
        }
        let what = format!("{name}: X.509-SVIDs, callers {callers}, batch size {batch}");
        print_row(&what, &figure);
    }
    Ok(())
}

async fn scale(binary: &Path, directory: &Path, entries: usize) {
    let cluster = DevCluster::start(binary, directory, 0).await;
    let idle = process::resident_mib(cluster.first_server_pid());
    let known = cluster.entry_count().await.unwrap();
    cluster.create_entries(entries).await;
    let kib = |now: f64| format!("{:.2} KiB", (now - idle) * 1024.0 / entries as f64);
    let figure = kib(process::resident_mib(cluster.first_server_pid()));
    cluster.print_row(
        &format!("memory for each of {entries} new entries"),
        &figure,
    );
    drop(cluster);
    let began = Instant::now();
    let cluster = DevCluster::start(binary, directory, known + entries).await;
    cluster.print_row("start with them", &format_ms(began.elapsed()));
    let figure = kib(process::resident_mib(cluster.first_server_pid()));
    cluster.print_row("memory for each entry after that", &figure);
}
