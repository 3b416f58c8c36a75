//! Checks that a cluster with twice the CPU of its steady state gets through fleet-wide events without help.
//!
//! The events run first without a quota, for reference, and then in the same order with one. `benches/README.md` lists the criteria.

mod deployment;
mod load;
mod node;
mod observation;
mod outcome;

use std::path::Path;

use anyhow::{Result, ensure};
use clap::ValueEnum as _;

use self::deployment::{Deployment, SERVERS};
use self::observation::{measure_steady_state, observe};
use self::outcome::Outcome;
use crate::fleet::report::{Report, Row};
use crate::fleet::settings::{Event, Scenario, Settings};

/// The default quota, as a multiple of the steady state.
const HEADROOM: f64 = 2.0;

/// An event on unlimited servers.
struct Reference {
    outcome: Outcome,
    /// The steady state of all servers that remain after the event.
    steady_cores: f64,
}

pub async fn run(binary: &Path, settings: &Settings, report: &mut Report) -> Result<()> {
    let mut deployment = Box::pin(Deployment::start(binary, settings)).await?;
    let references = Box::pin(measure_references(&mut deployment, settings, report)).await?;
    let quota = match settings.cpu_quota_percent {
        Some(percent) => percent / 100.0,
        None => HEADROOM * references[0].steady_cores / SERVERS as f64,
    };
    // These events cannot be repeated on the same fleet.
    let needs_new_fleet = [Event::Enrolment, Event::Loss]
        .iter()
        .any(|event| settings.events.contains(event));
    if needs_new_fleet {
        drop(deployment);
        deployment = Box::pin(Deployment::start(binary, settings)).await?;
    }
    for reference in &references {
        let event = reference.outcome.event;
        let steady = reference.steady_cores;
        if settings.events.contains(&event) {
            let outcome = observe(&mut deployment, event, Some(quota), Some(steady)).await?;
            let ratio = outcome.cpu_ratio(&reference.outcome, steady);
            report.add(outcome.to_row(steady).with("cpu_ratio", ratio));
            report.conclude(Scenario::Quota, outcome.check(&reference.outcome, steady));
            ensure!(
                outcome.seconds_to_finish.is_some(),
                "no further event can run"
            );
        } else if needs_new_fleet {
            observe_unlimited(&mut deployment, event, Some(steady)).await?;
        }
    }
    Ok(())
}

/// The first reference is always the enrolment.
async fn measure_references(
    deployment: &mut Deployment,
    settings: &Settings,
    report: &mut Report,
) -> Result<Vec<Reference>> {
    let mut references: Vec<Reference> = Vec::new();
    for &event in Event::value_variants() {
        if event != Event::Enrolment && !settings.events.contains(&event) {
            continue;
        }
        let before = references.last().map(|one| one.steady_cores);
        let outcome = observe_unlimited(deployment, event, before).await?;
        let steady_cores = match before {
            Some(cores) if event != Event::Loss => cores,
            _ => {
                let usage = measure_steady_state(deployment, settings.idle_seconds).await?;
                let busiest = usage
                    .cpu_seconds_by_server()
                    .into_iter()
                    .fold(0.0, f64::max);
                let row = Row::new(Scenario::Quota)
                    .labelled("steady state")
                    .count("agents", deployment.nodes.len())
                    .count("servers", deployment.cluster.servers.len())
                    .with("busiest_cpu_percent", busiest / usage.seconds() * 100.0);
                report.add(row.usage(&usage));
                usage.cpu_seconds() / usage.seconds()
            }
        };
        report.add(outcome.to_row(steady_cores));
        references.push(Reference {
            outcome,
            steady_cores,
        });
    }
    Ok(references)
}

async fn observe_unlimited(
    deployment: &mut Deployment,
    event: Event,
    steady_cores: Option<f64>,
) -> Result<Outcome> {
    let outcome = observe(deployment, event, None, steady_cores).await?;
    ensure!(
        outcome.seconds_to_finish.is_some(),
        "the {event} did not finish even without a quota"
    );
    Ok(outcome)
}
