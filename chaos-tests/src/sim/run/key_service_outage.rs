//! After the faults, both key services fail for longer than the intermediate CA lasts, and a server restarts meanwhile.
//!
//! That server stays sealed and replicates. The others issue until the intermediate expires and report the failure, and
//! no server floods a service with requests. When the services return, the cluster recovers without an operator.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::AuthorityState::{Active, Prepared, Published};

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::faults;
use crate::sim::key_services::{KEY_SERVICE_MACHINES, KeyServiceFault, RECOVERY_LIMIT};

const STAYS_SEALED: &str =
    "a server that restarts without its key services stays sealed and replicates";
const KEEPS_ISSUING: &str = "issuance continues until the intermediate expires";
const REPORTS: &str = "servers report a failing upstream";
const RECOVERS: &str = "servers recover when their key services return";
const BOUNDED: &str = "requests to key services are bounded";

const SEALED: &str = "mintmark_vault_sealed";
const UPSTREAM_FAILING: &str = "mintmark_upstream_failing_since_timestamp_seconds";
/// Longer than the interval at which servers sample their gauges.
const SAMPLE_TIME: Duration = Duration::from_secs(3);
/// Time for a restart, an election and the agents' move to another server.
const RESTART_LIMIT: Duration = Duration::from_secs(20);
/// Workloads restart now and then, and a new process has to fetch its first SVID.
const FIRST_SVID_LIMIT: Duration = Duration::from_secs(2);
/// Longer than [`FIRST_SVID_LIMIT`], so that no wait outlasts the intermediate.
const EXPIRY_MARGIN: Duration = Duration::from_secs(3);

impl Simulation<'_> {
    pub(super) fn check_key_service_outage(&mut self) -> Result<(), InvariantViolation> {
        let Some(services) = self.world.lock().key_services.clone() else {
            return Ok(());
        };
        let seed = usize::try_from(self.plan.shape.seed).unwrap_or(0);
        let outages = [
            KeyServiceFault::Unavailable,
            KeyServiceFault::WrongCredentials,
            KeyServiceFault::Slow(Duration::from_secs(20)),
            KeyServiceFault::KeyDisabled,
        ];
        let outage = outages[seed % outages.len()];
        self.world
            .trace_event("driver", &format!("both key services fail: {outage:?}"));
        let (began, requests_before) = (self.sim.elapsed(), services.requests());
        for name in KEY_SERVICE_MACHINES {
            services.set_faults(name, [outage]);
        }
        let (_, servers) = self.members();
        let restarted = &servers[seed % servers.len()];
        self.restart_sealed(restarted)?;
        self.issue_until_expiry()?;
        self.until(REPORTS, RESTART_LIMIT, |this| {
            let failing = this.servers_reporting(UPSTREAM_FAILING);
            (!failing.is_empty())
                .then_some(())
                .ok_or_else(|| "none does".to_owned())
        })?;
        self.require_sealed(restarted)
            .map_err(|seen| self.violation(STAYS_SEALED, seen))?;
        // The sealed server backs off from two copies, the leader from the root key, and each follower tries once.
        // The sealed server also backs off from renewing its three or four tokens.
        let lasted = self.sim.elapsed().saturating_sub(began);
        self.limit_requests(
            services.requests() - requests_before,
            70 + lasted.as_secs() / 3,
        )?;

        // The sealed server needs only one of its copies.
        let [with_root, other] = KEY_SERVICE_MACHINES;
        self.world
            .trace_event("driver", "the key service with the root returns");
        services.set_faults(with_root, []);
        self.wait_for_key_services()?;
        services.set_faults(other, []);
        self.check_total_requests(services.requests())
    }

    /// Waits until no server is sealed or reports a failing upstream, and every workload has a valid SVID.
    pub(super) fn wait_for_key_services(&mut self) -> Result<(), InvariantViolation> {
        if !self.plan.shape.key_services {
            return Ok(());
        }
        let deadline = self.sim.elapsed() + RECOVERY_LIMIT;
        loop {
            self.run_for(SAMPLE_TIME)?;
            let trouble = [SEALED, UPSTREAM_FAILING].into_iter().find_map(|gauge| {
                let server = self.servers_reporting(gauge).pop()?;
                Some(format!("{server} reports {gauge}"))
            });
            match trouble {
                None => break,
                Some(seen) if self.sim.elapsed() >= deadline => {
                    return Err(self.violation(RECOVERS, seen));
                }
                Some(_) => {}
            }
        }
        let left = deadline.saturating_sub(self.sim.elapsed());
        self.until(RECOVERS, left, Self::heals)
    }

    fn restart_sealed(&mut self, name: &str) -> Result<(), InvariantViolation> {
        faults::stop(name, false, &mut self.sim, &self.world);
        self.sim.bounce(name);
        self.until(STAYS_SEALED, RESTART_LIMIT, |this| {
            let (members, running) = this.members();
            this.views.check_agreement(&running, members)?;
            this.require_sealed(name)
        })
    }

    fn require_sealed(&self, name: &str) -> Result<(), String> {
        match self.servers_reporting(SEALED) {
            sealed if sealed == [name] => Ok(()),
            sealed => Err(format!("{name} restarted, and {sealed:?} are sealed")),
        }
    }

    /// Requires a valid SVID for every workload, until the intermediate expires.
    fn issue_until_expiry(&mut self) -> Result<(), InvariantViolation> {
        let time_left = |this: &Self| this.last_expiry().since(this.world.time.now());
        // The shortest SVIDs may not outlast the restart.
        self.until(KEEPS_ISSUING, RESTART_LIMIT, |this| this.have_valid_svids())?;
        while time_left(self) > EXPIRY_MARGIN {
            self.until(KEEPS_ISSUING, FIRST_SVID_LIMIT, |this| {
                this.have_valid_svids()
            })?;
        }
        self.world.trace_event("driver", "the intermediate expires");
        self.run_for(EXPIRY_MARGIN + SAMPLE_TIME)
    }

    /// Returns when the last X.509 authority expires that signs, or can do so without the upstream.
    fn last_expiry(&self) -> Timestamp {
        let usable = self.x509_authorities();
        let usable = usable
            .filter(|one| !one.tainted && [Prepared, Published, Active].contains(&one.state()));
        Timestamp::from_unix_millis(usable.map(|one| one.not_after_ms).max().unwrap_or(0))
    }

    /// Allows requests for each start of a server and each authority, and retries. Workloads renew far more often.
    fn check_total_requests(&self, requests: u64) -> Result<(), InvariantViolation> {
        let inner = self.world.lock();
        let servers = inner
            .machines
            .values()
            .filter(|one| one.name().starts_with("server-"));
        let starts: u64 = servers.map(|machine| machine.start_count()).sum();
        drop(inner);
        let authorities = self.x509_authorities().count() as u64;
        self.limit_requests(
            requests,
            16 * starts + 4 * authorities + 70 + self.sim.elapsed().as_secs() / 3,
        )
    }

    fn limit_requests(&self, requests: u64, limit: u64) -> Result<(), InvariantViolation> {
        // For `doctor`, a server tests its tokens, both copies of its KEK, and the upstream.
        let limit = limit + 12 * self.world.lock().unseal_checks;
        let seen = format!("{requests} requests to key services, of at most {limit}");
        self.world.trace_event("driver", &seen);
        match requests <= limit {
            true => Ok(()),
            false => Err(self.violation(BOUNDED, seen)),
        }
    }

    /// Returns the running servers on which a sample of this gauge is not zero.
    fn servers_reporting(&self, gauge: &str) -> Vec<String> {
        let inner = self.world.lock();
        let reports = |name: &&String| {
            let text = inner.server_metrics[*name].prometheus_text().unwrap();
            let mut samples = text.lines().filter(|line| line.starts_with(gauge));
            samples.any(|line| !line.ends_with(" 0"))
        };
        inner.servers.keys().filter(reports).cloned().collect()
    }
}
