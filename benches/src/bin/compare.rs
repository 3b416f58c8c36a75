//! Compares builds of `mintmark` on one machine, one after the other: what an SVID costs a server, and what
//! many entries do.
//!
//!     cargo run --release -p benches --bin compare -- ENTRIES BINARY...
//!
//! A binary whose name is `spire-server` is SPIRE's, and measured by the same callers.

#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measuring tool"
)]

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use benches::dev_cluster::DevCluster;
use benches::spire::Spire;
use benches::table::{format_ms, percentile, print_row};
use benches::{issuance, process};

const SPAN: Duration = Duration::from_secs(10);
/// A server goes on working for its SVIDs after it has answered: it indexes its log, and rules read it. That counts too.
const SETTLE_TIME: Duration = Duration::from_secs(6);
/// Entries are created this far apart. Together they cover the five seconds after which SPIRE reads its database again.
const ENTRY_SPACING: Duration = Duration::from_millis(550);
const TIMED_ENTRIES: u32 = 9;
/// Callers at one time, and SVIDs in each of their requests.
const LOADS: [(usize, usize); 3] = [(8, 1), (64, 1), (8, 50)];

#[tokio::main]
async fn main() {
    let mut arguments = std::env::args().skip(1);
    let entries: usize = arguments.next().unwrap().parse().unwrap();
    println!("| What | Figure |\n|--|--|");
    for binary in arguments {
        let (binary, directory) = (PathBuf::from(binary), tempfile::tempdir().unwrap());
        if binary.ends_with("spire-server") {
            let spire = Spire::start(&binary, directory.path()).await;
            issue(&binary, &spire.server, spire.pid()).await;
            continue;
        }
        let cluster = DevCluster::start(&binary, directory.path(), 0).await;
        issue(
            &binary,
            &(&cluster.endpoints).into(),
            cluster.first_server_pid(),
        )
        .await;
        drop(cluster);
        scale(&binary, directory.path(), entries).await;
    }
}

async fn issue(binary: &Path, server: &issuance::SpireApiServer, pid: u32) {
    let name = binary.file_name().unwrap().to_string_lossy();
    let idle = format!("{:.0} MiB", process::resident_mib(pid));
    print_row(&format!("{name}: memory of the idle server"), &idle);
    let delay = format!("p50 {}", format_ms(median_entry_delay(server).await));
    print_row(&format!("{name}: new entry until its first SVID"), &delay);
    for (callers, batch) in LOADS {
        let mut agents = Vec::new();
        for _ in 0..callers {
            agents.push(issuance::LoadAgent::attest(server).await);
        }
        for agent in &mut agents {
            agent.wait_until_ready().await;
        }
        let before = process::cpu_time(pid);
        let (issued, _, mut latencies) = issuance::measure_issuance(&agents, batch, SPAN).await;
        tokio::time::sleep(SETTLE_TIME).await;
        let cpu = process::cpu_time(pid).saturating_sub(before);
        let figure = format!(
            "{:.0} per server CPU-second, p50 {}",
            issued as f64 / cpu.as_secs_f64(),
            format_ms(percentile(&mut latencies, 50.0)),
        );
        print_row(
            &format!("{name}: X.509-SVIDs, batches of {batch}, {callers} agents"),
            &figure,
        );
    }
}

/// How long it takes from the creation of an entry until an agent that keeps asking has an SVID for it.
async fn median_entry_delay(server: &issuance::SpireApiServer) -> Duration {
    let mut agents = tokio::task::JoinSet::new();
    for _ in 0..TIMED_ENTRIES {
        let mut agent = issuance::LoadAgent::attest(server).await;
        let created = Instant::now();
        agents.spawn(async move {
            agent.wait_until_ready().await;
            created.elapsed()
        });
        tokio::time::sleep(ENTRY_SPACING).await;
    }
    percentile(&mut agents.join_all().await, 50.0)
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
