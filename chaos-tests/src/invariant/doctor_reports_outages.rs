//! Guarantee 3: once a server has not issued or a node has had no valid SVID for 30 s, `doctor` reports it on every
//! running server. `crate::sim::run` checks that the findings clear.

use mintmark_doctor::finding::{Finding, Severity};

use super::{Invariant, InvariantInput, Scope};

pub struct DoctorReportsOutages;

impl Invariant for DoctorReportsOutages {
    fn scope(&self) -> Scope {
        Scope::Service
    }

    fn name(&self) -> &'static str {
        "doctor reports every outage"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let world = input.world;
        for (machine, outage) in world.truth.outages() {
            let name = world.agent_ids.get(machine).unwrap_or(machine);
            // A critical finding, such as a lost quorum, explains any outage. Requests that time out because of one
            // also count as overload, which does not.
            let is_relevant = |one: &Finding| {
                one.severity == Severity::Critical
                    || one.about == *name
                    || one.what.contains(name.as_str())
            };
            for (server, report) in &world.oracle.doctor_reports {
                let is_within =
                    outage.due_at <= report.started_at && report.finished_at <= outage.confirmed_at;
                if is_within
                    && !report
                        .findings
                        .iter()
                        .filter(|one| one.id != "overload")
                        .any(is_relevant)
                {
                    return Err(format!(
                        "{machine} has been out of service since {:?}, but {server} reports {:?}",
                        outage.since, report.findings
                    ));
                }
            }
        }
        Ok(())
    }
}
