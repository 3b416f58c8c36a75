//! Lost, stolen, reverted and misdated servers, and the runbooks that follow. `repair` does whatever `doctor` asks after that.

use std::time::Duration;

use mintmark_state::{ISSUANCE_CLOCK_SKEW_MAX, State};
use rand::Rng as _;

use super::Checked;
use crate::sim::archive::{BUCKET_URL, BUNDLE_WIDTH};
use crate::sim::history::DAY;
use crate::sim::operator::OperatorOrder;
use crate::sim::run::{Simulation, server_names};
use crate::sim::server::{BACKUP_KEY, CONFIG_PATH, SINK_PATH};

const DRY_RUN_PREDICTS: &str = "a dry run that passes is followed by a real run that passes";
const KEEPS_BACKUPS: &str = "a wrong clock costs no good backup";
/// Where the operator puts a copy of a sink's file.
pub(super) const AUDIT_COPY: &str = "/audit-copy.jsonl";

impl Simulation<'_> {
    fn draw_server(&mut self, among: u32) -> String {
        format!("server-{}", self.life.draws.gen_range(1..=among))
    }

    fn authority_ids(&self) -> Vec<String> {
        self.read_state(|state| state.all_authorities().map(|one| one.id.clone()).collect())
    }

    fn draw_voter(&mut self) -> String {
        self.draw_server(self.plan.shape.servers - self.plan.shape.non_voters)
    }

    /// Returns the node ID of a server that has been lost.
    fn lose_any_server(&mut self) -> Checked<u64> {
        let name = self.draw_server(self.plan.shape.servers);
        let node_id = self.node_ids[&name];
        self.discard_server(&name);
        // Time for an election.
        self.run_for(Duration::from_secs(5))?;
        Ok(node_id)
    }

    pub(super) fn replace_server(&mut self) -> Checked {
        let node_id = self.lose_any_server()?;
        self.succeed(&format!("mintmark cluster remove {node_id}"))?;
        self.rejoin_servers()
    }

    pub(super) fn respond_to_compromise(&mut self) -> Checked {
        let stolen = self.authority_ids();
        let node_id = if self.plan.shape.servers == 1 {
            self.restore()?;
            self.finish_step()?;
            // The restored cluster no longer lists the stolen server.
            1
        } else {
            self.lose_any_server()?
        };
        self.succeed(&format!(
            "mintmark cluster remove {node_id} --compromised --wait"
        ))?;
        self.life.revoked.authorities.extend(stolen);
        let pin = self.read_state(|state| state.trust_domain_key().unwrap().spki_sha256.clone());
        self.world.lock().oracle.pin = pin.try_into().ok();
        self.rejoin_servers()?;
        self.renew_federation()?;
        self.create_backup()
    }

    pub(super) fn recover(&mut self) -> Checked {
        self.begin_outage()?;
        let survivor = self.draw_voter();
        self.discard_servers_except(&survivor);
        self.stop_server(&survivor)?;
        self.run_after_dry_run(
            &survivor,
            &format!("mintmark cluster recover --config {CONFIG_PATH} --accept-lost-denials"),
        )?;
        self.reboot(&survivor);
        self.resume_in_new_epoch()
    }

    pub(super) fn restore(&mut self) -> Checked {
        self.ban_and_replace_node()?;
        self.restore_service()?;
        let uses_archive = self.plan.shape.archive.is_some() && self.life.draws.r#gen();
        if uses_archive {
            // The runbook accepts the loss of what is not archived yet.
            let size = self.read_state(State::audit_size);
            self.until_state("events are archived", |state| {
                state.audit_storage().archived >= size
            })?;
        }
        self.begin_outage()?;
        let (name, copy) = (self.draw_voter(), self.world.lock().oracle.audit_copy());
        self.discard_servers_except("");
        self.dismissed.remove(&name);
        self.world.lock().founder = Some(name.clone());
        self.stop_server(&name)?;
        let (machine, (backup, pin)) =
            (self.world.machine(&name), self.life.backups.latest.clone());
        machine.write_file("/cluster.age", backup);
        machine.write_file("/backup.key", BACKUP_KEY.to_secret_text().as_str());
        machine.write_file(AUDIT_COPY, copy);
        let files = format!("/cluster.age --key-file /backup.key --config {CONFIG_PATH}");
        let restore = format!("mintmark backup restore {files} --pin {pin} --audit");
        let audit = if uses_archive && !self.lacks_needed_object(&name, &restore)? {
            BUCKET_URL
        } else {
            AUDIT_COPY
        };
        self.run_after_dry_run(&name, &format!("{restore} {audit}"))?;
        self.reboot(&name);
        self.resume_in_new_epoch()?;
        self.create_backup()
    }

    /// Returns true if the restore asks for another copy of the log, because it needs an object that the archive has lost.
    fn lacks_needed_object(&mut self, machine: &str, restore: &str) -> Checked<bool> {
        if self.world.lock().oracle.lost_bundles.is_empty() {
            return Ok(false);
        }
        let error = self
            .run_command(machine, &format!("{restore} {BUCKET_URL} --dry-run"))?
            .error;
        Ok(error.is_some_and(|error| error.contains("is missing from the audit archive")))
    }

    /// Runs a command that starts an epoch.
    pub(super) fn run_after_dry_run(&mut self, machine: &str, line: &str) -> Checked {
        self.succeed_on(machine, &format!("{line} --dry-run"))?;
        if let Some(error) = self.run_command(machine, line)?.error {
            return Err(self.violation(DRY_RUN_PREDICTS, error));
        }
        self.begin_epoch();
        Ok(())
    }

    /// The last steps of the runbooks for a restore and a recovery.
    pub(super) fn resume_in_new_epoch(&mut self) -> Checked {
        self.wait_for_agreement()?;
        self.send_log_key()?;
        self.apply_entries()?;
        self.rejoin_servers()
    }

    /// The operator learns of it only from `doctor`.
    pub(super) fn revert_disks(&mut self) -> Checked {
        // An SVID from the first seconds of an epoch could also be one that the restore lost.
        self.run_for(ISSUANCE_CLOCK_SKEW_MAX)?;
        let servers = server_names(&self.plan.shape);
        let snapshots: Vec<_> = servers
            .iter()
            .map(|name| self.world.machine(name).disk().image())
            .collect();
        self.ban_and_replace_node()?;
        self.restore_service()?;
        self.begin_outage()?;
        let copy = self.world.machine(&servers[0]).read_file(SINK_PATH);
        for (name, snapshot) in servers.iter().zip(&snapshots) {
            self.reboot(name);
            self.world.machine(name).disk().set_image(snapshot);
        }
        self.world.lock().oracle.reverted_disks += 1;
        self.begin_epoch();
        self.until_state("reverted disks are noticed", |state| {
            state.issuance_hold().is_some()
        })?;
        for name in &servers {
            self.world.machine(name).write_file(AUDIT_COPY, &copy);
        }
        Ok(())
    }

    pub(super) fn boot_servers_with_clock(&mut self, error_ms: i64) -> Checked {
        self.begin_outage()?;
        if error_ms > 0 {
            let ids = self.authority_ids();
            self.world.lock().oracle.expired_early.extend(ids);
        }
        let before = self.scheduled_backups();
        self.reboot_servers_with_skew(error_ms)?;
        let written = self.scheduled_backups().into_keys();
        self.life
            .backups
            .misdated
            .extend(written.filter(|one| !before.contains_key(one)));
        let misdated = &self.life.backups.misdated;
        let newest_good = before.into_keys().rfind(|one| !misdated.contains(one));
        self.reboot_servers_with_skew(0)?;
        let mut left = self.scheduled_backups().into_keys();
        let newest_left = left.rfind(|one| !self.life.backups.misdated.contains(one));
        if newest_left < newest_good {
            return Err(self.violation(KEEPS_BACKUPS, format!("{newest_good:?} was deleted")));
        }
        Ok(())
    }

    fn reboot_servers_with_skew(&mut self, skew_ms: i64) -> Checked {
        for name in server_names(&self.plan.shape) {
            self.world.machine(&name).clock().set_skew(skew_ms);
            self.reboot(&name);
        }
        self.run_for(Duration::from_secs(15))
    }

    pub(super) fn lose_object(&mut self) -> Checked {
        let index = self.read_state(State::audit_size) / BUNDLE_WIDTH as u64;
        self.run_order(OperatorOrder::AddEvents(BUNDLE_WIDTH))?;
        self.switch_off_for(2 * DAY)?;
        self.restore_service()?;
        self.until_state("servers release events while the archive works", |state| {
            state.audit_storage().released > index * BUNDLE_WIDTH as u64
        })?;
        self.check_and_forget_calls()?;
        let mut world = self.world.lock();
        world.bucket.as_ref().unwrap().lose_bundle(index);
        world.oracle.lost_bundles.insert(index);
        Ok(())
    }
}
