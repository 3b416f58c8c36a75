//! The fleet benchmark. See `benches/README.md`.

#![allow(
    clippy::disallowed_methods,
    reason = "a measuring tool stands outside the product"
)]

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use benches::fleet::report::Report;
use benches::fleet::scenario::day::workload;
use benches::fleet::settings::Settings;
use benches::fleet::{plot, runner};
use clap::Parser;
use mintmark_identity::clock::SystemClock;
use mintmark_runtime::telemetry::{LogFormat, init_logging};

/// Measure servers with thousands of agents
#[derive(Parser)]
enum Command {
    /// Run scenarios against each target in turn
    Run {
        /// Builds of Mintmark, or SPIRE's server if the file is named spire-server
        #[arg(required = true, value_name = "[LABEL=]BINARY")]
        targets: Vec<String>,
        /// Run all targets this many times, alternately, and print the median and range of each figure
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
        rounds: u8,
        /// Also write the results to this file
        #[arg(long, value_name = "FILE")]
        json: Option<PathBuf>,
        /// Abort a scenario after this time. Scenarios that share a fleet count as one, and day adds its planned duration
        #[arg(long, default_value_t = 1800)]
        limit_seconds: u64,
        /// Log filter for the embedded agents, such as `node_agent=debug`
        #[arg(long, default_value = "off")]
        log: String,
        #[command(flatten)]
        settings: Box<Settings>,
    },
    /// Plot the results of idle and shared-entries as SVG
    Plot {
        /// Files from `run --json`
        #[arg(required = true)]
        results: Vec<PathBuf>,
        /// Directory for the plots
        #[arg(long)]
        out: PathBuf,
    },
    /// Run as a pod of the day scenario
    #[command(hide = true)]
    Workload {
        agent_directory: PathBuf,
        spiffe_id: String,
    },
}

fn main() -> Result<()> {
    match Command::parse() {
        Command::Run {
            targets,
            rounds,
            json,
            limit_seconds,
            log,
            settings,
        } => {
            settings.validate()?;
            init_logging(LogFormat::Text, &log, Arc::new(SystemClock))?;
            mintmark_runtime::hardening::raise_open_files_limit();
            let (mut report, limit) = (Report::new(json), Duration::from_secs(limit_seconds));
            let split = targets
                .iter()
                .map(|one| one.split_once('=').unwrap_or((one, one)));
            let mut targets = Vec::from_iter(split);
            let labels = Vec::from_iter(targets.iter().map(|(label, _)| *label));
            for round in 1..=rounds {
                for (label, binary) in &targets {
                    report.start_run(label, round);
                    runner::run(Path::new(binary), &settings, limit, &mut report)?;
                }
                // A machine that slows down during a round must not favour the same target each time.
                targets.rotate_left(1);
            }
            if rounds > 1 {
                report.print_summary(&labels);
            }
            ensure!(
                report.failures == 0,
                "failed scenarios: {}",
                report.failures
            );
            Ok(())
        }
        Command::Workload {
            agent_directory,
            spiffe_id,
        } => workload::run(&agent_directory, &spiffe_id),
        Command::Plot { results, out } => {
            let mut rows = Vec::new();
            for path in results {
                let text = std::fs::read(&path);
                let text = text.with_context(|| format!("cannot read {}", path.display()))?;
                rows.extend(serde_json::from_slice::<Vec<serde_json::Value>>(&text)?);
            }
            plot::write(&rows, &out)
        }
    }
}
