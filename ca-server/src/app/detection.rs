//! Starts the job that runs detection rules over the audit log.
//!
//! Unreadable rules are reported to operators, and the remaining rules still run.

use std::path::Path;
use std::sync::Arc;

use ca_server_api::Components;
use mintmark_audit::detection::{DETECTION_PERIOD, DetectionJob};
use mintmark_events::detection::builtin::read_rules;
use mintmark_runtime::job_failures::ServerJob;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

/// Starts the job, with custom rules from `folder`.
pub fn start_detection(server: &Components, folder: Option<&Path>, tasks: &Tasks) {
    let (rules, mut problems) = read_rules(&*server.host.disk, folder);
    for problem in &problems {
        tracing::error!(problem, "cannot load the custom detection rules");
    }
    for warning in rules.iter().flat_map(|rule| &rule.warnings) {
        tracing::warn!(warning, "part of a detection rule can never match");
        problems.push(warning.clone());
    }
    if !problems.is_empty() {
        let why = problems.join("; ");
        server
            .job_failures
            .record_failure(ServerJob::DetectionRules, why);
    }
    let job = DetectionJob {
        consensus: server.consensus.clone(),
        leaves: Arc::clone(&server.audit.reader().leaves),
        rules,
        metrics: server.metrics.detection.clone(),
    };
    let stop = tasks.cancellation_token();
    tasks.spawn_supervised("detection", move || {
        job.run(PeriodicSchedule::new(
            DETECTION_PERIOD,
            LoopWaker::new(),
            stop,
        ))
    });
}
