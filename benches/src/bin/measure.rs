//! Measures a development cluster and prints a Markdown table for `docs/performance.md`.
//!
//!     cargo run --release -p benches --bin measure

#![allow(
    clippy::print_stdout,
    clippy::unwrap_used,
    clippy::cast_precision_loss,
    clippy::disallowed_methods,
    reason = "a measuring tool"
)]

use std::time::Duration;

use benches::table::{format_ms, percentile, print_row};
use benches::{issuance, latency, process, raw_signatures};
use chaos_tests::real_processes::dev::DevCluster;

const STARTS: usize = 7;
const SPAN: Duration = Duration::from_secs(10);
/// Concurrent callers.
const AGENTS: usize = 8;

fn main() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    println!("| What | Figure |\n|--|--|");
    for (name, arguments) in [
        ("one server", &[][..]),
        ("three servers", &["--servers", "3"]),
        ("one server, hybrid", &["--pq", "hybrid"]),
    ] {
        let mut starts: Vec<Duration> = (0..STARTS)
            .map(|_| latency::first_svid_ready(arguments))
            .collect();
        let (low, high) = (percentile(&mut starts, 0.0), percentile(&mut starts, 100.0));
        let figure = format!(
            "{} ({} to {}, {STARTS} runs)",
            format_ms(percentile(&mut starts, 50.0)),
            format_ms(low),
            format_ms(high)
        );
        print_row(
            &format!("`mintmark dev` to first SVID, {name}, median"),
            &figure,
        );
    }
    for pq in ["off", "hybrid"] {
        runtime.block_on(cluster(pq));
    }
}

async fn cluster(pq: &str) {
    let dev = DevCluster::start(&["--pq", pq, "--x509-ttl", "10m"]);
    let endpoints = dev.endpoints();
    let server = u32::try_from(endpoints.servers[0].pid).unwrap();
    let label = if pq == "off" { "" } else { " (hybrid)" };
    if pq == "off" {
        print_row(
            "resident memory of the server, idle",
            &format!("{:.0} MiB", process::resident_mib(server)),
        );
    }
    let limit = raw_signatures::svids_per_cpu_second(pq == "hybrid");
    print_row(
        &format!("bare verify + sign + verify, per CPU-second{label}"),
        &format!("{limit:.0}"),
    );
    let servers = [(&endpoints).into()];
    let agents = issuance::LoadAgent::attest_many(&servers, issuance::IDENTITIES);
    let agents = agents.await.unwrap();
    for batch in [1, 50] {
        let before = process::cpu_time(server);
        let issuance::Throughput {
            issued,
            wall,
            mut latencies,
            ..
        } = issuance::measure_issuance(&agents, AGENTS, batch, SPAN).await;
        let cpu = process::cpu_time(server).saturating_sub(before);
        let per_cpu = issued as f64 / cpu.as_secs_f64();
        let figure = format!(
            "{per_cpu:.0} per server CPU-second ({:.0} % of bare), {:.0}/s wall, p50 {}, p99 {}",
            per_cpu / limit * 100.0,
            issued as f64 / wall.as_secs_f64(),
            format_ms(percentile(&mut latencies, 50.0)),
            format_ms(percentile(&mut latencies, 99.0)),
        );
        print_row(
            &format!("X.509-SVIDs, batches of {batch}, {AGENTS} agents{label}"),
            &figure,
        );
    }
    print_row(
        &format!("resident memory of the server after the load{label}"),
        &format!("{:.0} MiB", process::resident_mib(server)),
    );
}
