//! Applies one fault for longer than `doctor` may overlook it, and checks that no finding outlasts the recovery.
//!
//! No other fault affects the servers, so that a finding about another cannot hide a missing one.

use std::time::Duration;

use mintmark_doctor::finding::Finding;

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::ground_truth::FINDING_LIMIT;
use crate::sim::operator::OperatorOrder;
use crate::sim::plan::{FaultTarget, PlannedFaultKind};
use crate::sim::situations::LONG_OUTAGE;

const CLEARS: &str = "doctor finds nothing after recovery";
/// Time to notice the outage, run `doctor`, and confirm that the outage continues.
const MARGIN: Duration = Duration::from_secs(15);
/// A finding about overload stays for a minute.
const OVERLOAD_LIMIT: Duration = Duration::from_secs(70);
/// Long enough for an agent to use its connection, and so run into a new firewall rule.
const STEERING_TIME: Duration = Duration::from_secs(8);
const DOCTOR_INTERVAL: Duration = Duration::from_secs(3);

impl Simulation<'_> {
    pub(super) fn run_long_outage(&mut self) -> Result<(), InvariantViolation> {
        let shape = &self.plan.shape;
        let Some(fault) = &shape.long_outage else {
            return Ok(());
        };
        let length = match fault {
            // The outage of a node starts when its SVIDs expire.
            PlannedFaultKind::Crash(_) => {
                FINDING_LIMIT + DOCTOR_INTERVAL + Duration::from_secs(shape.svid_ttl_seconds)
            }
            _ => FINDING_LIMIT + MARGIN,
        };
        self.steer_agent(fault)?;
        self.begin_fault(fault, length);
        // The ban comes before the agent can have left a server that was cut off. Another agent must remain.
        if let Some((name, agent)) = self
            .last_unbanned_agent()
            .filter(|(name, _)| name != "agent-1")
            && let Some(leader) = super::leader(&self.views)
        {
            self.world.lock().banned.insert(name);
            self.order(&leader, OperatorOrder::Ban { agent });
        }
        let began = self.sim.elapsed();
        self.run_for(length)?;
        let reports = self
            .world
            .lock()
            .oracle
            .doctor_reports
            .values()
            .filter(|one| one.started_at > began)
            .count();
        self.situations.add(LONG_OUTAGE, reports as u64);
        self.faults
            .end_due(self.sim.elapsed(), &mut self.sim, &self.world);
        self.until("everything heals", shape.healing, Self::heals)?;
        self.faults.end_all(&mut self.sim, &self.world);
        Ok(())
    }

    /// Moves an agent to a server that the fault will cut off, which chance alone would rarely do.
    fn steer_agent(&mut self, fault: &PlannedFaultKind) -> Result<(), InvariantViolation> {
        use PlannedFaultKind::{CutFromLeader, CutFromPeers, ReachesOnly};
        let (agent, server, length) = match *fault {
            // This agent cannot switch servers, so it must notice that its own has recovered.
            CutFromPeers(FaultTarget::AllServers) => (1, 1, Duration::MAX),
            CutFromPeers(FaultTarget::Server(server))
            | CutFromLeader(FaultTarget::Server(server)) => {
                (self.plan.shape.agents, server, STEERING_TIME)
            }
            _ => return Ok(()),
        };
        if !self.has_left(&format!("server-{server}")) {
            self.begin_fault(
                &ReachesOnly {
                    who: FaultTarget::Agent(agent),
                    server,
                },
                length,
            );
            self.run_for(STEERING_TIME)?;
            self.faults
                .end_due(self.sim.elapsed(), &mut self.sim, &self.world);
        }
        Ok(())
    }

    pub(super) fn begin_fault(&mut self, fault: &PlannedFaultKind, length: Duration) {
        let until = self.sim.elapsed().saturating_add(length);
        self.faults
            .begin(fault, until, &mut self.sim, &self.world, &self.views);
    }

    pub(super) fn check_findings_clear(&mut self) -> Result<(), InvariantViolation> {
        // Without this, the deadlines that start when a server issues would never apply.
        self.until(
            "every server issues after recovery",
            FINDING_LIMIT,
            |this| {
                let world = this.world.lock();
                let failing = world
                    .truth
                    .servers
                    .iter()
                    .find(|(_, one)| one.issuing_since.is_none());
                failing.map_or(Ok(()), |(name, _)| Err(format!("{name} does not")))
            },
        )?;
        self.wait_until_clear(FINDING_LIMIT, |one| one.id != "overload")?;
        self.wait_until_clear(OVERLOAD_LIMIT, |_| true)
    }

    fn wait_until_clear(
        &mut self,
        limit: Duration,
        counts: fn(&Finding) -> bool,
    ) -> Result<(), InvariantViolation> {
        let (since, (_, servers)) = (self.sim.elapsed(), self.members());
        self.world.lock().doctor_requested_at = None;
        // The replacement of a compromised server's keys rightly remains a finding for minutes, and the simulated operators
        // never rotate the secrets and API keys that it exposed.
        let was_compromised = self.dismissed.iter().any(|name| self.may_run_on(name));
        let counts = |one: &Finding| {
            counts(one) && !(was_compromised && (one.id == "compromise" || one.id == "exposed"))
        };
        // Nor do they withdraw a pending request whose object has changed.
        let counts = |one: &Finding| counts(one) && one.id != "requests";
        self.until(CLEARS, limit, |this| {
            this.renew_pins();
            let (now, mut world) = (this.sim.elapsed(), this.world.lock());
            if world
                .doctor_requested_at
                .is_none_or(|at| now >= at + DOCTOR_INTERVAL)
            {
                world.doctor_requested_at = Some(now);
            }
            servers.iter().try_for_each(|name| {
                let report = world
                    .oracle
                    .doctor_reports
                    .get(name)
                    .filter(|report| report.started_at >= since);
                let report = report.ok_or_else(|| format!("doctor does not finish on {name}"))?;
                report
                    .findings
                    .iter()
                    .find(|one| counts(one))
                    .map_or(Ok(()), |one| {
                        Err(format!(
                            "{name} reports {} about {}: {}",
                            one.id, one.about, one.what
                        ))
                    })
            })
        })
    }
}
