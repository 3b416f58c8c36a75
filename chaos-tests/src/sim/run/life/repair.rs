//! There is always a way out: an operator who does only what `doctor` and the agents' errors print restores service, and
//! clears every finding.
//!
//! Nothing here knows which step went before.

use std::time::Duration;

use mintmark_doctor::finding::{Finding, Severity};

use super::Checked;
use super::disasters::AUDIT_COPY;
use crate::sim::history::DAY;
use crate::sim::run::{Simulation, agent_names};
use crate::sim::server::{CONFIG_PATH, TRUST_DOMAIN};

const WAY_OUT: &str = "there is always a way out";
const NODES_RETURN: &str = "a node needs a new token only after 30 days";
const REPAIR_LIMIT: Duration = Duration::from_secs(400);
/// How long the operator lets the cluster recover by itself before each run of `doctor`.
const PATIENCE: Duration = Duration::from_secs(10);

impl Simulation<'_> {
    pub(super) fn restore_service(&mut self) -> Checked {
        let deadline = self.sim.elapsed() + REPAIR_LIMIT;
        loop {
            let service = self.wait_for_service()?;
            let server = self.running_server()?;
            let refusal = self.mint_token(&server)?;
            let findings = self.open_findings(&server)?;
            if service.is_ok() && refusal.is_none() && findings.is_empty() {
                let now = self.world.time.now();
                self.life.served_at = agent_names(&self.plan.shape)
                    .into_iter()
                    .map(|name| (name, now))
                    .collect();
                return Ok(());
            }
            if self.sim.elapsed() > deadline {
                let findings: Vec<String> = findings
                    .iter()
                    .map(|one| format!("{}: {}; fix: {}", one.id, one.what, one.fix))
                    .collect();
                let errors = self.world.lock().agent_errors.clone();
                return Err(self.violation(
                    WAY_OUT,
                    format!("{service:?}, {refusal:?}, {findings:?}, {errors:?}"),
                ));
            }
            if refusal.is_none() {
                self.follow_agent_errors()?;
            }
            // Chores wait while nothing is issued. One fix may clear or change the other findings.
            for finding in findings
                .iter()
                .filter(|one| refusal.is_none() || one.severity == Severity::Critical)
            {
                if self.follow(&server, finding)? {
                    break;
                }
            }
            self.run_for(Duration::from_secs(2))?;
        }
    }

    fn wait_for_service(&mut self) -> Checked<Result<(), String>> {
        let deadline = self.sim.elapsed() + PATIENCE;
        loop {
            self.step()?;
            let service = self.is_healthy();
            if service.is_ok() || self.sim.elapsed() > deadline {
                return Ok(service);
            }
        }
    }

    /// Returns the warnings and critical findings, most severe first, except for those that are true and need no repair.
    pub(super) fn open_findings(&mut self, server: &str) -> Checked<Vec<Finding>> {
        let mut findings = self.run_command(server, "mintmark doctor")?.findings;
        let is_node_missed = self
            .life
            .last_departure
            .is_some_and(|at| self.world.time.now().since(at) < DAY);
        findings.retain(|one| match one.id {
            "audit-archive" if !one.commands().is_empty() => true,
            _ if one.severity < Severity::Warning => false,
            // The simulator's own limit, the drawn size, and the random requests and API keys of the approvers.
            "open-files" | "servers" | "requests" | "exposed" => false,
            // The simulated issuer has no public HTTPS name.
            "issuer" => false,
            // These end by themselves, when SVIDs or the stolen intermediate expire.
            "compromise" => !one.what.contains("through its upstream root"),
            "tainted" => !one.fix.starts_with("wait: the cluster withdraws it"),
            // The cluster cannot know yet that these nodes have left.
            "agents" | "rotation" => !is_node_missed || one.severity == Severity::Critical,
            _ => true,
        });
        findings.sort_by_key(|one| std::cmp::Reverse(one.severity));
        let ids: Vec<&str> = findings.iter().map(|one| one.id).collect();
        self.world
            .trace_event(server, &format!("doctor finds {ids:?}"));
        Ok(findings)
    }

    /// Returns false if the fix has nothing that the operator could execute.
    fn follow(&mut self, server: &str, finding: &Finding) -> Checked<bool> {
        if finding
            .fix
            .contains("If the node is retired, run `mintmark agent delete ID`")
        {
            self.delete_retired_nodes()?;
        }
        if let Some((_, rest)) = finding.fix.split_once("set trust_domain_key = \"") {
            return Ok(self.set_pin(&rest[..64]));
        }
        if finding.fix.contains("mintmark backup create") {
            return self.create_backup().map(|()| true);
        }
        // This operator has no other copy of a lost object.
        if let Some((_, rest)) = finding.fix.split_once("accept the loss with `") {
            return self.succeed(rest.split('`').next().unwrap()).map(|_| true);
        }
        let named = finding
            .fix
            .split_once(" # on ")
            .and_then(|(_, rest)| rest.split([',', ' ']).next());
        let server = named
            .filter(|name| name.starts_with("server-"))
            .unwrap_or(server);
        let commands = finding.commands();
        for command in &commands {
            self.execute(server, command)?;
        }
        Ok(!commands.is_empty())
    }

    fn execute(&mut self, server: &str, command: &str) -> Checked {
        let line = command.replace("--audit FILE", &format!("--audit {AUDIT_COPY}"));
        let line = line.replace("/etc/mintmark/server.toml", CONFIG_PATH);
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["mintmark", "cluster", "recover", ..] => {
                // The remark says to stop all servers first, and to rejoin the others afterwards.
                self.discard_servers_except(server);
                self.stop_server(server)?;
                self.run_after_dry_run(server, &line)?;
                self.reboot(server);
                self.resume_in_new_epoch()
            }
            ["mintmark", "cluster", "confirm-restore", ..] => {
                self.run_after_dry_run(server, &line)?;
                self.resume_in_new_epoch()
            }
            // The situation may have changed since `doctor` ran. If not, its finding remains.
            ["mintmark", ..] => self.run_command(server, &line).map(drop),
            // The clocks are right by now, and the servers run.
            ["timedatectl" | "systemctl", ..] => Ok(()),
            _ => Err(self.violation(WAY_OUT, format!("the simulator cannot run `{line}`"))),
        }
    }

    fn delete_retired_nodes(&mut self) -> Checked {
        let mut retired: Vec<String> = self.read_state(|state| {
            state
                .agent_records()
                .filter(|one| !one.banned)
                .map(|one| one.agent_id.clone())
                .collect()
        });
        retired.retain(|id| self.world.lock().machine_of(id).is_none());
        retired.iter().try_for_each(|id| {
            self.succeed(&format!("mintmark agent delete {id}"))
                .map(drop)
        })
    }

    fn set_pin(&mut self, pin: &str) -> bool {
        let pin = hex::decode(pin).unwrap().try_into().unwrap();
        let mut outdated = agent_names(&self.plan.shape);
        outdated.retain(|node| self.world.lock().agent_pins.insert(node.clone(), pin) != Some(pin));
        for node in &outdated {
            self.reboot(node);
        }
        !outdated.is_empty()
    }

    fn follow_agent_errors(&mut self) -> Checked {
        // The advice applies only if the error persists.
        if !self.world.lock().agent_errors.is_empty() {
            self.run_for(Duration::from_secs(2))?;
        }
        let errors = self.world.lock().agent_errors.clone();
        for (node, error) in errors {
            let Some(command) = error
                .split('`')
                .find(|part| part.starts_with("mintmark token create"))
            else {
                continue;
            };
            if self.world.time.now().since(self.life.served_at[&node]) < 29 * DAY {
                return Err(self.violation(NODES_RETURN, format!("{node}: {error}")));
            }
            self.give_token(
                &node,
                &command.replace("NAME", &format!("spiffe://{TRUST_DOMAIN}/node/{node}")),
            )?;
        }
        Ok(())
    }
}
