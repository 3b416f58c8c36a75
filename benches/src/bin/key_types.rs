//! Measures the cost of an X.509-SVID for each key type, and prints a Markdown table for `docs/performance.md`.
//!
//!     cargo run --release -p benches --bin key_types -- [SECONDS]
//!
//! Set `TESTED_BINARY` to measure another build of the server.

#![allow(
    clippy::print_stdout,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a measuring tool"
)]

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use benches::issuance::{IDENTITIES, LoadAgent, measure_issuance, new_csr};
use benches::process::cpu_time;
use chaos_tests::real_processes::dev::DevCluster;
use mintmark_identity::entry::KeyType;
use mintmark_identity::pem;

const CALLERS: usize = 8;
/// The server indexes its audit log in this time after a load.
const SETTLING_TIME: Duration = Duration::from_secs(6);

#[tokio::main]
async fn main() -> Result<()> {
    let seconds = std::env::args().nth(1).map_or(Ok(5), |text| text.parse())?;
    let span = Duration::from_secs(seconds);
    println!(
        "| Key type | `pq` | Server CPU, one per request | In batches of 50 | Agent CPU for the key and CSR | Certificate |"
    );
    println!("|--|--|--|--|--|--|");
    let classical = [KeyType::EcP256, KeyType::EcP384, KeyType::Rsa2048];
    for (pq, key_types) in [
        ("off", &classical[..]),
        ("full", &[KeyType::EcP256, KeyType::MlDsa65]),
    ] {
        for &key_type in key_types {
            let dev = DevCluster::start(&["--pq", pq, "--x509-svid-ttl", "10m"]);
            let server = Box::pin(server_costs(&dev, key_type, span)).await?;
            let (agent, bytes) = (
                agent_cost(key_type, span)?,
                certificate_bytes(&dev, key_type)?,
            );
            println!("| `{key_type}` | `{pq}` | {server} | {agent} | {bytes} bytes |");
        }
    }
    Ok(())
}

fn each(total: Duration, count: usize) -> String {
    format!("{:.2} ms", total.as_secs_f64() * 1e3 / count as f64)
}

async fn server_costs(dev: &DevCluster, key_type: KeyType, span: Duration) -> Result<String> {
    let endpoints = dev.endpoints();
    let server = u32::try_from(endpoints.servers[0].pid)?;
    let agents = LoadAgent::attest_many_with(&[(&endpoints).into()], IDENTITIES, key_type).await?;
    let mut costs = Vec::new();
    for batch in [1, 50] {
        let before = cpu_time(server);
        let load = measure_issuance(&agents, CALLERS, batch, span).await;
        ensure!(
            load.issued > 0,
            "no {key_type} SVID was issued: {:?}",
            load.failures.first()
        );
        tokio::time::sleep(SETTLING_TIME).await;
        let cost = each(cpu_time(server) - before, load.issued);
        costs.push(match load.failures.len() {
            0 => cost,
            failed => format!("{cost} (failed requests: {failed})"),
        });
    }
    Ok(costs.join(" | "))
}

fn agent_cost(key_type: KeyType, span: Duration) -> Result<String> {
    let (started, before, mut count) = (Instant::now(), cpu_time(std::process::id()), 0);
    while started.elapsed() < span {
        new_csr(key_type)?;
        count += 1;
    }
    Ok(each(cpu_time(std::process::id()) - before, count))
}

fn certificate_bytes(dev: &DevCluster, key_type: KeyType) -> Result<usize> {
    let (id, files) = (
        dev.endpoints().workload_spiffe_id,
        dev.directory().join("minted"),
    );
    let mut mint = dev.command(&[
        "x509",
        "mint",
        "--spiffe-id",
        &id,
        "--key-type",
        key_type.as_str(),
    ]);
    let output = mint.arg("--write").arg(&files).output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(pem::parse_certificates(&std::fs::read(files.join("svid.pem"))?)?[0].len())
}
