//! Stops, starts and wipes machines, and runs an operator's commands on them.

use std::time::Duration;

use super::Checked;
use crate::sim::faults::stop;
use crate::sim::operator::OperatorOrder;
use crate::sim::partner::PARTNER_MACHINE;
use crate::sim::run::{SETUP_LIMIT, Simulation, agent_names, server_names};
use crate::sim::shell::CommandOutput;

const COMMANDS_WORK: &str = "documented commands succeed";
/// Longer than the response to a compromise.
const COMMAND_LIMIT: Duration = Duration::from_secs(330);

impl Simulation<'_> {
    pub(super) fn run_command(&mut self, machine: &str, line: &str) -> Checked<CommandOutput> {
        // Later words can contain keys, which differ between runs.
        let words: Vec<&str> = line.split(' ').take(3).collect();
        self.world
            .trace_event(machine, &format!("$ {}", words.join(" ")));
        self.world.lock().terminal.input = Some((machine.to_owned(), line.to_owned()));
        let mut output = None;
        self.until(COMMANDS_WORK, COMMAND_LIMIT, |this| {
            output = this.world.lock().terminal.output.take();
            output
                .as_ref()
                .map(drop)
                .ok_or_else(|| format!("`{line}` does not end on {machine}"))
        })?;
        tracing::info!(target: "shell", machine, line, ?output);
        Ok(output.unwrap())
    }

    pub(super) fn succeed_on(&mut self, machine: &str, line: &str) -> Checked<CommandOutput> {
        let output = self.run_command(machine, line)?;
        match &output.error {
            Some(error) => Err(self.violation(
                COMMANDS_WORK,
                format!("`{line:.200}` on {machine}: {error}"),
            )),
            None => Ok(output),
        }
    }

    /// Runs a command on the first server that is up.
    pub(super) fn succeed(&mut self, line: &str) -> Checked<CommandOutput> {
        let machine = self.running_server()?;
        self.succeed_on(&machine, line)
    }

    pub(super) fn running_server(&mut self) -> Checked<String> {
        self.until("a server starts", SETUP_LIMIT, |this| {
            this.views
                .servers()
                .keys()
                .next()
                .map(drop)
                .ok_or_else(|| "none runs".to_owned())
        })?;
        Ok(self.views.servers().keys().next().unwrap().clone())
    }

    pub(super) fn power_off(&mut self, name: &str) {
        stop(name, true, &mut self.sim, &self.world);
        self.ended.remove(name);
        let mut world = self.world.lock();
        world.agent_errors.remove(name);
        world.orders.remove(name);
    }

    pub(super) fn reboot(&mut self, name: &str) {
        self.power_off(name);
        self.gone.remove(name);
        self.world.lock().stopped.remove(name);
        self.sim.bounce(name);
    }

    /// Leaves the machine running, with only a shell.
    pub(super) fn stop_server(&mut self, name: &str) -> Checked {
        self.reboot(name);
        self.world.lock().stopped.insert(name.to_owned());
        self.step()
    }

    pub(super) fn wipe(&mut self, name: &str) {
        self.power_off(name);
        self.world
            .machine(name)
            .disk()
            .set_image(&self.life.blank_disks[name]);
    }

    /// Wipes a server, which then stays out of the cluster until [`Self::rejoin_servers`].
    pub(super) fn discard_server(&mut self, name: &str) {
        self.wipe(name);
        self.dismissed.insert(name.to_owned());
        self.node_ids.remove(name);
        let mut world = self.world.lock();
        world.server_tokens.remove(name);
        world.founder.take_if(|founder| founder == name);
    }

    pub(super) fn discard_servers_except(&mut self, survivor: &str) {
        for name in server_names(&self.plan.shape)
            .iter()
            .filter(|name| *name != survivor)
        {
            self.discard_server(name);
        }
    }

    pub(super) fn rejoin_servers(&mut self) -> Checked {
        let member = self.running_server()?;
        for name in std::mem::take(&mut self.dismissed) {
            self.reboot(&name);
            self.order(&member, OperatorOrder::ServerToken(name));
        }
        self.wait_for_agreement()
    }

    pub(super) fn wait_for_agreement(&mut self) -> Checked {
        self.until("the servers agree", SETUP_LIMIT, |this| {
            let (voters, running) = this.members();
            this.views.check_agreement(&running, voters)
        })
    }

    /// Skips time, while all machines with timers are off.
    pub(super) fn switch_off_for(&mut self, gap: Duration) -> Checked {
        self.begin_outage()?;
        let shape = &self.plan.shape;
        let partner = shape.partner.then(|| PARTNER_MACHINE.to_owned());
        for name in server_names(shape)
            .into_iter()
            .chain(agent_names(shape))
            .chain(partner)
        {
            self.reboot(&name);
        }
        self.world.time.skip(gap);
        Ok(())
    }
}
