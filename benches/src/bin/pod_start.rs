//! The agent's CPU time and the time to the first SVID when many pods start at once.

#![allow(
    clippy::print_stdout,
    clippy::large_futures,
    reason = "a measuring tool"
)]

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;

use anyhow::Result;
use benches::pod_start::{TABLE_HEADER, measure, pod::run_workload};
use clap::Parser;

/// Start many pods at once, and measure their agent. Requires root and cgroup v2
#[derive(Parser)]
struct Arguments {
    /// Paths of `mintmark`, or of a `spire-server` with `spire-agent` beside it
    #[arg(required_unless_present = "workload")]
    binaries: Vec<PathBuf>,
    #[arg(long, default_value = "100")]
    pods: NonZeroUsize,
    #[arg(long, default_value = "10")]
    rounds: NonZeroU32,
    /// Run as a pod's process, with this agent socket
    #[arg(long, hide = true)]
    workload: Option<PathBuf>,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(socket) = &arguments.workload {
        return run_workload(socket).await;
    }
    println!("{TABLE_HEADER}");
    for binary in &arguments.binaries {
        measure(binary, arguments.pods.get(), arguments.rounds.get()).await?;
    }
    Ok(())
}
