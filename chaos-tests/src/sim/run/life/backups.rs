//! The operator's copy of the latest backup, which is stored away from the servers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use super::Checked;
use crate::sim::run::{Simulation, server_names};
use crate::sim::server::{BACKUP_DIRECTORY, BACKUP_KEY};

#[derive(Default)]
pub(super) struct StoredBackups {
    /// The content, and the cluster's pin at that time.
    pub(super) latest: (Vec<u8>, String),
    /// The files from the periods with a wrong clock.
    pub(super) misdated: BTreeSet<PathBuf>,
    seen: BTreeSet<PathBuf>,
}

impl Simulation<'_> {
    pub(super) fn create_backup(&mut self) -> Checked {
        let server = self.running_server()?;
        let (file, recipient) = (
            format!("/{}.backup", self.sim.elapsed().as_millis()),
            BACKUP_KEY.recipient(),
        );
        let output = self.succeed_on(
            &server,
            &format!("mintmark backup create {file} --recipient {recipient} -o json"),
        )?;
        self.collect_backups();
        self.life.backups.latest = (
            self.world.machine(&server).read_file(&file),
            output.field("trust_domain_key_pin"),
        );
        Ok(())
    }

    pub(super) fn scheduled_backups(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let servers = server_names(&self.plan.shape).into_iter();
        let files = servers.flat_map(|name| self.world.machine(&name).disk().files());
        files
            .filter(|(path, _)| {
                path.starts_with(BACKUP_DIRECTORY)
                    && path.extension().is_some_and(|end| end == "age")
            })
            .collect()
    }

    /// Takes the newest scheduled backup, even if it was written under a wrong clock.
    pub(super) fn collect_backups(&mut self) {
        let pin = hex::encode(self.world.lock().oracle.pin.unwrap());
        for (path, content) in self.scheduled_backups() {
            if self.life.backups.seen.insert(path) {
                self.life.backups.latest = (content, pin.clone());
            }
        }
    }
}
