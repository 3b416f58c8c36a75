//! Compares the findings of `mintmark doctor` on each running server with what is really broken.

use std::thread::sleep;
use std::time::{Duration, Instant};

use chaos_tests::real_processes::machine::Machine;
use serde::Deserialize;

use super::report::Report;
use super::site::{HostName, SERVERS, Site};

/// How long `doctor` may take to notice a failure or a recovery.
const DELAY_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// Findings about the test's setup and machine, which are independent of the faults. They are reported, but not judged.
const ENVIRONMENTAL: [&str; 5] = ["backup", "disk", "disk-space", "open-files", "sync"];

#[derive(Debug, Deserialize)]
struct Finding {
    id: String,
    about: String,
    severity: String,
    what: String,
    fix: Option<String>,
}

impl Finding {
    fn names(&self, host: HostName) -> bool {
        self.about.contains(host) || self.what.contains(host)
    }
}

fn in_parallel<T: Send>(
    servers: &[HostName],
    task: impl Fn(HostName) -> T + Sync,
) -> Vec<(HostName, T)> {
    std::thread::scope(|scope| {
        let task = &task;
        let threads: Vec<_> = servers
            .iter()
            .map(|&server| scope.spawn(move || (server, task(server))))
            .collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect()
    })
}

/// Returns each server's warnings and critical findings, and its note about offline nodes.
fn examine(
    site: &Site,
    servers: &[HostName],
    report: &mut Report,
) -> Vec<(HostName, Vec<Finding>)> {
    let mut results = in_parallel(servers, |server| {
        let mut doctor = site.cli(server);
        doctor
            .args(["doctor", "-o", "json", "--config"])
            .arg(site.path(&format!("config/{server}.toml")));
        let output = doctor.output().unwrap();
        serde_json::from_slice::<Vec<Finding>>(&output.stdout)
            .unwrap_or_else(|_| panic!("doctor on {server}: {output:?}"))
    });
    for (_, findings) in &mut results {
        findings.retain(|one| {
            matches!(
                (one.severity.as_str(), one.id.as_str()),
                ("warning" | "critical", _) | ("info", "agents")
            )
        });
        let environmental = findings.extract_if(.., |one| ENVIRONMENTAL.contains(&one.id.as_str()));
        report
            .environmental_findings
            .extend(environmental.map(|one| one.id));
    }
    results
}

/// Requires a finding for each server that is `down`, or that fails to issue throughout the allowed delay.
pub fn check_failing_servers(site: &Site, down: &[HostName], report: &mut Report) {
    let failing_among = |servers: &[HostName]| -> Vec<HostName> {
        let results = in_parallel(servers, |server| site.can_issue(server));
        results
            .into_iter()
            .filter_map(|(server, issues)| (!issues).then_some(server))
            .collect()
    };
    let running = Vec::from_iter(SERVERS.into_iter().filter(|server| !down.contains(server)));
    let deadline = Instant::now() + DELAY_MAX;
    let mut failing = running.clone();
    while Instant::now() < deadline {
        failing = failing_among(&failing);
        sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now())));
    }
    let results = examine(site, &running, report);
    // A server may have recovered just before `doctor` ran.
    let failing = [&failing_among(&failing), down].concat();
    for (server, findings) in results {
        // A server that is cut off cannot know the state of the others.
        if failing.contains(&server) {
            require(
                server,
                server,
                &findings,
                |one| one.severity == "critical" || one.names(server),
                report,
            );
            continue;
        }
        for subject in &failing {
            require(server, subject, &findings, |one| one.names(subject), report);
        }
    }
}

/// Requires a finding for a node whose SVIDs have expired.
pub fn check_unserved_node(site: &Site, node: HostName, report: &mut Report) {
    sleep(DELAY_MAX);
    for (server, findings) in examine(site, &SERVERS, report) {
        require(server, node, &findings, |one| one.names(node), report);
    }
}

fn require(
    server: HostName,
    subject: HostName,
    findings: &[Finding],
    matches: impl Fn(&Finding) -> bool,
    report: &mut Report,
) {
    let is_missing = !findings.iter().any(matches);
    report.missing_findings.add(is_missing);
    if is_missing {
        report.add_violation(&format!(
            "doctor on {server} misses the failure of {subject}: {findings:?}"
        ));
    }
}

/// Follows the advice to create the founding marker, which a manually configured first server lacks after the upgrade.
pub fn create_founding_marker(site: &Site, report: &mut Report) {
    let results = examine(site, &SERVERS[..1], report);
    let findings = results.into_iter().flat_map(|(_, findings)| findings);
    for finding in findings.filter(|one| one.id == "founding") {
        Machine::at(site.cluster.directory()).runs(&finding.fix.unwrap());
    }
}

/// Requires all findings to disappear.
pub fn check_recovered(site: &Site, report: &mut Report) {
    let deadline = Instant::now() + DELAY_MAX;
    let results = loop {
        let is_last = Instant::now() >= deadline;
        let results = examine(site, &SERVERS, report);
        if is_last || results.iter().all(|(_, findings)| findings.is_empty()) {
            break results;
        }
        sleep(POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now())));
    };
    for (server, findings) in results {
        report.false_findings.add(!findings.is_empty());
        if !findings.is_empty() {
            report.add_violation(&format!(
                "doctor on {server} has findings after recovery: {findings:?}"
            ));
        }
    }
}
