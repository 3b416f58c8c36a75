//! The fault-free migrations of a run that turns `--pq full` on and off. Each must reach every server and workload.

use std::time::Duration;

use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_state::State;

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::agent::UID_BASE;
use crate::sim::operator::OperatorOrder;
use crate::sim::post_quantum::{STRICT_USER, key_types};

const COMPLETES: &str = "a change of the post-quantum setting reaches every server and workload";
const MIGRATION_LIMIT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

impl Simulation<'_> {
    /// In one run of three, the faults start after the first migration.
    pub(super) fn migrate_before_faults(&mut self) -> Result<(), InvariantViolation> {
        if self.plan.shape.post_quantum && self.plan.shape.seed.is_multiple_of(3) {
            self.migrate_completely()?;
        }
        Ok(())
    }

    /// Ends with a complete migration, so that the remaining phases run under it.
    pub(super) fn check_migrations(&mut self) -> Result<(), InvariantViolation> {
        if !self.plan.shape.post_quantum {
            return Ok(());
        }
        self.migrate(PqMode::Off)?;
        self.migrate_completely()
    }

    /// Includes the last step, which servers accept only once every agent has an ML-DSA key.
    fn migrate_completely(&mut self) -> Result<(), InvariantViolation> {
        self.migrate(PqMode::Full)?;
        // Nothing heals the winner of a race, which may have stopped and left a classical key on record.
        if self.plan.shape.racers > 0 {
            return Ok(());
        }
        let mut next_attempt = Duration::ZERO;
        self.until(COMPLETES, MIGRATION_LIMIT, |this| {
            let name = this.members().1[0].clone();
            let is_done = this
                .world
                .lock()
                .servers
                .get(&name)
                .is_some_and(|server| server.read(State::requires_post_quantum));
            if is_done {
                return this.heals();
            }
            if this.sim.elapsed() >= next_attempt {
                next_attempt = this.sim.elapsed() + RETRY_INTERVAL;
                this.order(&name, OperatorOrder::RequirePostQuantum);
            }
            Err(format!("{name} still accepts classical callers"))
        })
    }

    /// Tells the oracle which authority each ML-DSA root belongs to.
    pub(super) fn note_post_quantum_roots(&self) {
        let roots = &mut self.world.lock().oracle.post_quantum_roots;
        for authority in self.views.changed().flat_map(|(_, view)| &view.authorities) {
            let root = &authority.post_quantum_certificate;
            if !root.is_empty() && !roots.values().any(|id| *id == authority.id) {
                let key_id = Certificate::parse(root).unwrap().content.subject_key_id;
                roots.insert(hex::encode(key_id.unwrap()), authority.id.clone());
            }
        }
    }

    pub(super) fn migrate(&mut self, mode: PqMode) -> Result<(), InvariantViolation> {
        let mut next_attempt = Duration::ZERO;
        self.until(COMPLETES, MIGRATION_LIMIT, |this| {
            let progress = this
                .have_servers_migrated(mode)
                .and_then(|()| this.have_workloads_migrated(mode == PqMode::Full));
            if progress.is_err() && this.sim.elapsed() >= next_attempt {
                next_attempt = this.sim.elapsed() + RETRY_INTERVAL;
                this.order(&this.members().1[0], OperatorOrder::Migrate(mode));
            }
            this.heals().and(progress)
        })
    }

    fn have_servers_migrated(&self, mode: PqMode) -> Result<(), String> {
        for name in self.members().1 {
            let is_done = self.world.lock().servers.get(&name).is_some_and(|server| {
                server.read(|state| {
                    state
                        .settings()
                        .is_some_and(|settings| settings.pq() == mode)
                        && state.peer_key_step(server.node_id()).is_none()
                })
            });
            if !is_done {
                return Err(format!("{name} has no peer key for {mode:?}"));
            }
        }
        Ok(())
    }

    fn have_workloads_migrated(&self, is_full: bool) -> Result<(), String> {
        let world = self.world.lock();
        for (machine, user, key_type) in key_types(is_full) {
            let held = world
                .oracle
                .held
                .get(&(machine.to_owned(), UID_BASE + user));
            let is_done = held.and_then(|held| held.first()).is_some_and(|first| {
                let svid = first.verified.as_ref().ok();
                let algorithm =
                    svid.and_then(|svid| KeyAlgorithm::from_issuer_spki(&svid.public_key_spki));
                algorithm == Some(key_type.algorithm())
                    && first.has_classical_root != (is_full && user == STRICT_USER)
            });
            if !is_done && !world.banned.contains(machine) {
                return Err(format!(
                    "user {user} of {machine} lacks its {key_type} SVID or the matching roots"
                ));
            }
        }
        Ok(())
    }
}
