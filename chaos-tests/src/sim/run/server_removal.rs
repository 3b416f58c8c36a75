//! Servers that an operator takes out: any of them, under faults, and in the end those whose disk is lost.
//!
//! A server counts as a member until the replicated state removes it, regardless of the response to
//! the operator.
//!
//! Joining servers are handled in `super`.

use mintmark_state::State;
use sha2::{Digest as _, Sha256};

use super::Simulation;
use crate::invariant::InvariantViolation;
use crate::sim::operator::{OperatorOrder, is_compromised};

impl Simulation<'_> {
    /// Returns the order to remove a server, if its node ID is known yet.
    pub(super) fn removal_order(&mut self, name: &str) -> Option<OperatorOrder> {
        let node_id = *self.node_ids.get(name)?;
        self.dismissed.insert(name.to_owned());
        Some(OperatorOrder::RemoveServer(node_id))
    }

    /// Whether a server was taken out, as the state has it that is furthest.
    pub(super) fn has_left(&self, name: &str) -> bool {
        let views = self.views.servers().values();
        let furthest = views.max_by_key(|view| view.position);
        let stays = |id| furthest.is_some_and(|view| view.servers.get(id) == Some(&false));
        self.dismissed.contains(name) && !self.node_ids.get(name).is_some_and(stays)
    }

    /// Whether a removed server may keep running. A compromised server is no longer trusted, so its
    /// peers cannot notify it.
    pub(super) fn may_run_on(&self, name: &str) -> bool {
        let node_id = self.node_ids.get(name);
        node_id.is_some_and(|node_id| is_compromised(*node_id))
    }

    /// Invites a server again if it has not joined yet, and a compromise has voided its token and pin.
    pub(super) fn renew_server_tokens(&mut self) {
        let mut inner = self.world.lock();
        let (current, count) = (inner.oracle.pin.map(hex::encode), inner.server_tokens.len());
        let mut tokens = std::mem::take(&mut inner.server_tokens);
        let newest = inner
            .servers
            .values()
            .max_by_key(|server| server.read(State::last_command_time));
        tokens.retain(|name, (token, pin)| {
            let hash: [u8; 32] = Sha256::digest(token).into();
            let is_void = |state: &State| {
                state.compromise_response().is_some() && state.join_token_by_hash(&hash).is_none()
            };
            self.node_ids.contains_key(name)
                || Some(&*pin) == current.as_ref()
                    && !newest.is_some_and(|server| server.read(is_void))
        });
        inner.server_tokens = tokens;
        let has_voided = inner.server_tokens.len() < count;
        drop(inner);
        if has_voided {
            self.invite_again();
        }
    }

    /// Removes the servers that can never restart, and continues with a smaller cluster.
    pub(super) fn give_up_lost_servers(&mut self) -> Result<(), InvariantViolation> {
        let lost: Vec<String> = self.gone.iter().cloned().collect();
        for name in lost {
            let is_server = name.starts_with("server-") && self.is_gone(&name);
            if is_server
                && !self.has_left(&name)
                && let Some(order) = self.removal_order(&name)
            {
                self.run_order(order)?;
                let healing = self.plan.shape.healing;
                self.until("a lost server is given up", healing, Self::is_healthy)?;
            }
        }
        Ok(())
    }
}
