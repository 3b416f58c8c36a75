//! The witness and the federation partner, which must follow the cluster through its whole life.

use std::time::Duration;

use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_state::State;

use super::Checked;
use crate::sim::history::Feature;
use crate::sim::partner::PARTNER_MACHINE;
use crate::sim::run::Simulation;
use crate::sim::server::TRUST_DOMAIN;
use crate::sim::witness::WITNESS_MACHINE;

const PARTNER_FOLLOWS: &str = "a partner needs a new invitation only after a compromise";
const REFRESH_ATTEMPTS: u32 = 5;

impl Simulation<'_> {
    pub(super) fn add_witness(&mut self) -> Checked {
        self.send_log_key()?;
        let Some(policy) = self.world.lock().witness.policy.clone() else {
            return Ok(());
        };
        let server = self.running_server()?;
        self.world.machine(&server).write_file("/witnesses", policy);
        self.succeed("mintmark cluster witnesses --policy /witnesses")?;
        self.run_for(Duration::from_secs(3))?;
        self.succeed("mintmark cluster witnesses --mode strict")
            .map(drop)
    }

    pub(super) fn send_log_key(&mut self) -> Checked {
        if !self.plan.shape.has(Feature::Witness) {
            return Ok(());
        }
        let key = self
            .succeed("mintmark cluster witnesses -o json")?
            .field("log_vkey");
        self.world.lock().witness.log_key = Some(key);
        self.reboot(WITNESS_MACHINE);
        self.run_for(Duration::from_millis(100))
    }

    pub(super) fn send_invitation(&mut self) -> Checked {
        if self.plan.shape.partner {
            let invitation = self.succeed("mintmark federation invite")?.stdout;
            self.world
                .machine(PARTNER_MACHINE)
                .write_file("/invitation", invitation);
            self.succeed_on(
                PARTNER_MACHINE,
                &format!("mintmark federation create {TRUST_DOMAIN} --invitation /invitation"),
            )?;
        }
        Ok(())
    }

    pub(super) fn renew_federation(&mut self) -> Checked {
        if self.plan.shape.partner {
            self.succeed_on(
                PARTNER_MACHINE,
                &format!("mintmark federation delete {TRUST_DOMAIN}"),
            )?;
        }
        self.send_invitation()
    }

    pub(super) fn check_outsiders(&mut self) -> Checked {
        if self.plan.shape.has(Feature::Witness) {
            let size = self.read_state(State::audit_size);
            self.until_state("the witness cosigns", |state| {
                state
                    .published_checkpoint()
                    .is_some_and(|one| one.size >= size)
            })?;
        }
        if !self.plan.shape.partner {
            return Ok(());
        }
        let mut error = None;
        for _ in 0..REFRESH_ATTEMPTS {
            // This only brings the next poll forward.
            error = self
                .run_command(
                    PARTNER_MACHINE,
                    &format!("mintmark federation refresh {TRUST_DOMAIN}"),
                )?
                .error;
            if error.is_none() && self.does_partner_trust_active_root() {
                return Ok(());
            }
            self.run_for(Duration::from_secs(3))?;
        }
        Err(self.violation(
            PARTNER_FOLLOWS,
            format!("it lacks the active root: {error:?}"),
        ))
    }

    fn does_partner_trust_active_root(&self) -> bool {
        let active = self
            .read_state(|state| state.active_authority(AuthorityKind::X509).cloned())
            .unwrap();
        let root = active.upstream_chain.last().unwrap_or(&active.certificate);
        let partner = self.world.lock().partner_server.clone().unwrap();
        partner.read(|state| {
            let bundle = state.federated_bundle(&TrustDomain::parse(TRUST_DOMAIN).unwrap());
            bundle.is_some_and(|bundle| bundle.x509.iter().any(|one| one.certificate == *root))
        })
    }
}
