//! Starts the job that runs detection rules over the audit log.
//!
//! Unreadable rules are reported to operators, and the remaining rules still run.

use std::path::Path;
use std::sync::Arc;

use mintmark_audit::detection::builtin::builtin_rules;
use mintmark_audit::detection::job::{DETECTION_PERIOD, DetectionJob};
use mintmark_audit::detection::rule::{DetectionRule, parse_rules};
use mintmark_runtime::disk::Disk;
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};

use crate::job_failures::ServerJob;
use crate::server_context::ServerContext;

/// Starts the job, with custom rules from `folder`.
pub fn start_detection(context: &ServerContext, folder: Option<&Path>, tasks: &Tasks) {
    let (rules, problems) = read_rules(&*context.host.disk, folder);
    for problem in &problems {
        tracing::error!(problem, "detection rules of the site are not used");
    }
    if !problems.is_empty() {
        let why = problems.join("; ");
        context
            .job_failures
            .record_failure(ServerJob::DetectionRules, why);
    }
    let job = DetectionJob {
        consensus: context.consensus.clone(),
        leaves: Arc::clone(&context.audit.reader().leaves),
        rules,
        metrics: context.metrics.detection.clone(),
    };
    let (waker, token) = (LoopWaker::new(), tasks.cancellation_token());
    let schedule = PeriodicSchedule::new(DETECTION_PERIOD, waker, token);
    tasks.spawn("detection", job.run(schedule));
}

/// Returns the built-in and custom rules, and any load errors. A custom rule replaces a built-in one of the same name.
pub fn read_rules(disk: &dyn Disk, folder: Option<&Path>) -> (Vec<DetectionRule>, Vec<String>) {
    let mut problems = Vec::new();
    let mut rules = builtin_rules().unwrap_or_else(|error| {
        problems.push(error.to_string());
        Vec::new()
    });
    let Some(folder) = folder else {
        return (rules, problems);
    };
    let mut names = disk.list(folder).unwrap_or_else(|error| {
        problems.push(format!("{}: {error}", folder.display()));
        Vec::new()
    });
    names.sort();
    for name in names.iter().filter(|name| is_rule_file(name)) {
        let read = disk.read(&folder.join(name)).map_err(|e| e.to_string());
        let parsed =
            read.and_then(|content| parse_rules(name, &content).map_err(|e| e.to_string()));
        match parsed {
            Ok(new) => {
                rules.retain(|old| new.iter().all(|one| one.name != old.name));
                rules.extend(new);
            }
            Err(problem) => problems.push(problem),
        }
    }
    (rules, problems)
}

fn is_rule_file(name: &str) -> bool {
    let extension = Path::new(name).extension();
    extension.is_some_and(|one| one.eq_ignore_ascii_case("yaml") || one.eq_ignore_ascii_case("yml"))
}
