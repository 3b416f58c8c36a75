//! Invites the partner, and after the faults replaces the authorities between its polls.
//!
//! `invariant::partners_know_active_authorities` checks every step in between.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use mintmark_state::State;

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::operator::{OperatorOrder, is_compromised};
use crate::sim::partner::PartnerState;

/// Longer than a rotation that waits for partners.
const ROTATION_LIMIT: Duration = Duration::from_secs(300);

impl Simulation<'_> {
    /// Hands the partner the current bundle, and waits until the cluster knows that it polls.
    pub(super) fn invite_partner(&mut self) -> Result<(), InvariantViolation> {
        if !self.plan.shape.partner {
            return Ok(());
        }
        let bundle = self.read_furthest(State::trust_bundle).flatten();
        let partner = bundle.map(|bundle| PartnerState::invited(bundle, self.sim.elapsed()));
        self.world.lock().partner = partner;
        self.wait_for_poll()?;
        self.until_state("the partner is recorded", |state| {
            state.bundle_pollers(Timestamp::UNIX_EPOCH).next().is_some()
        })
    }

    /// Rotates the authorities, or in odd seeds removes a server, and checks that the partner follows without help.
    pub(super) fn check_partner_follows(&mut self) -> Result<(), InvariantViolation> {
        if !self.plan.shape.partner {
            return Ok(());
        }
        // The faults may have included an emergency, after which operators send a new invitation.
        self.until_state("exposed authorities are replaced", |state| {
            let active = state.active_authority(AuthorityKind::X509);
            active.is_some_and(|one| !one.tainted && !state.may_authority_key_be_exposed(one))
        })?;
        self.invite_partner()?;
        let active = |state: &State| Some(state.active_authority(AuthorityKind::X509)?.id.clone());
        let old = self.read_furthest(active).flatten().unwrap_or_default();
        let (_, servers) = self.members();
        let is_trusted = |name: &&String| {
            self.node_ids
                .get(*name)
                .is_some_and(|id| !is_compromised(*id))
        };
        let removable = servers.iter().find(is_trusted).cloned();
        let removable = removable.filter(|_| self.plan.shape.seed % 2 == 1 && servers.len() > 2);
        match removable.and_then(|name| Some((self.removal_order(&name)?, name))) {
            Some((order, name)) => {
                let other = servers.iter().find(|other| **other != name);
                self.order(other.expect("there are several servers"), order);
            }
            None => drop(self.run_order(OperatorOrder::ReplaceAuthorities)?),
        }
        self.until_state("the old authority leaves the bundle", |state| {
            let bundle = state.trust_bundle();
            bundle.is_some_and(|bundle| bundle.x509.iter().all(|one| one.id() != old))
        })?;
        self.wait_for_poll()
    }

    fn wait_for_poll(&mut self) -> Result<(), InvariantViolation> {
        let since = Some(self.sim.elapsed());
        self.until(
            "the partner fetches the bundle",
            ROTATION_LIMIT,
            |this| match &this.world.lock().partner {
                Some(partner) if partner.fetched_at >= since => Ok(()),
                partner => Err(format!(
                    "{:?}",
                    partner.as_ref().map(|one| &one.trust_problem)
                )),
            },
        )
    }

    pub(super) fn until_state(
        &mut self,
        what: &'static str,
        holds: impl Fn(&State) -> bool,
    ) -> Result<(), InvariantViolation> {
        self.until(what, ROTATION_LIMIT, |this| {
            match this.read_furthest(&holds) {
                Some(true) => Ok(()),
                _ => Err("it did not happen in time".to_owned()),
            }
        })
    }

    fn read_furthest<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        let views = self.views.servers().iter();
        let (name, _) = views.max_by_key(|(_, view)| view.position)?;
        Some(self.world.lock().servers.get(name)?.read(read))
    }
}
