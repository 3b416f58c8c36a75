//! The witness, the federation partner and the verifier of tokens, which must follow the cluster through its whole life.

use std::time::Duration;

use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_state::State;

use super::Checked;
use crate::sim::history::Feature;
use crate::sim::partner::PARTNER_MACHINE;
use crate::sim::run::{SETUP_LIMIT, Simulation};
use crate::sim::server::TRUST_DOMAIN;
use crate::sim::witness::WITNESS_MACHINE;

const PARTNER_FOLLOWS: &str = "a partner needs a new invitation only after a compromise";
const JWT_ACTIVATION_LIMIT: Duration = Duration::from_secs(330);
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

    /// Presents a fresh token to the verifier. Returns the error if the server issues none.
    pub(super) fn mint_token(&mut self, server: &str) -> Checked<Option<String>> {
        let mint = format!(
            "mintmark jwt mint --spiffe-id spiffe://{TRUST_DOMAIN}/probe --audience probe -o json"
        );
        let output = self.run_command(server, &mint)?;
        if output.error.is_none() {
            let (token, now) = (output.field("token"), self.world.time.now());
            self.world.lock().verifier.record_token(&token, now);
        }
        Ok(output.error)
    }

    /// Makes sure that the verifier enters the next step with a fresh key set and a token.
    pub(super) fn check_verifier(&mut self) -> Checked {
        if !self.plan.shape.has(Feature::Verifier) {
            return Ok(());
        }
        // Service can be restored before a stolen key has been replaced.
        let is_emergency = self.read_state(|state| {
            let active = state.active_authority(AuthorityKind::Jwt);
            active.is_some_and(|key| state.needs_emergency_replacement(key))
        });
        if is_emergency {
            return Ok(());
        }
        self.world.lock().verifier.resume(self.world.time.now());
        if self.world.lock().verifier.tokens.is_empty() {
            // Any earlier, a backdated token would seem to be from the emergency.
            self.run_for(SVID_BACKDATE + Duration::from_secs(1))?;
            let server = self.running_server()?;
            self.mint_token(&server)?;
        }
        self.until("the key set can be cached", SETUP_LIMIT, |this| {
            let until = this.world.lock().verifier.key_sets.values().max().copied();
            (until > Some(this.world.time.now()))
                .then_some(())
                .ok_or_else(|| format!("the last one was fresh until {until:?}"))
        })
    }

    /// Presents tokens until the new JWT key signs, unless it waits longer for a partner.
    pub(super) fn follow_jwt_rotation(&mut self) -> Checked {
        if !self.plan.shape.has(Feature::Verifier) || self.plan.shape.partner {
            return Ok(());
        }
        let deadline = self.sim.elapsed() + JWT_ACTIVATION_LIMIT;
        loop {
            let is_pending = self.read_state(|state| {
                let active = state.active_authority(AuthorityKind::Jwt);
                active.is_none_or(|key| state.should_replace_authority(key))
            });
            let server = self.running_server()?;
            self.mint_token(&server)?;
            self.run_for(Duration::from_secs(5))?;
            if !is_pending {
                return Ok(());
            }
            if self.sim.elapsed() > deadline {
                let seen = "the old key still signs".to_owned();
                return Err(self.violation("a JWT key waits only for caches", seen));
            }
        }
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
