//! A partner that only polls has every X.509 authority before it signs, and can always authenticate the endpoint.
//!
//! The guarantee ends, until the next invitation, when an operator taints an authority or removes a compromised server,
//! or when two consecutive fetches fail.

use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};

use super::{Invariant, InvariantInput};
use crate::sim::operator::{OperatorOrder, is_compromised};

pub struct PartnersKnowActiveAuthorities;

impl Invariant for PartnersKnowActiveAuthorities {
    fn name(&self) -> &'static str {
        "partners know active authorities"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let Some(partner) = &input.world.partner else {
            return Ok(());
        };
        let orders = input.world.oracle.record_order.iter().rev();
        let mut orders = orders.take_while(|one| one.invoked >= partner.invited_at);
        let had_emergency = orders.any(|one| match one.order {
            OperatorOrder::Taint(_) => true,
            OperatorOrder::RemoveServer(node_id) => is_compromised(node_id),
            _ => false,
        });
        if had_emergency || partner.longest_failure_run >= 2 {
            return Ok(());
        }
        if let Some(problem) = &partner.trust_problem {
            return Err(format!("the partner is cut off: {problem}"));
        }
        let views = input.servers.servers().iter();
        let Some((name, furthest)) = views.max_by_key(|(_, view)| view.position) else {
            return Ok(());
        };
        let is_unknown = |one: &Authority| {
            one.kind() == AuthorityKind::X509
                && one.state() == AuthorityState::Active
                && partner.bundle.x509.iter().all(|known| known.id() != one.id)
        };
        // After a crash, even the furthest server may be behind the partner's bundle.
        let is_current = Some(furthest.bundle_sequence) >= partner.bundle.sequence;
        match is_current && furthest.authorities.iter().any(is_unknown) {
            true => Err(format!(
                "{name} signs with an authority that the partner lacks"
            )),
            false => Ok(()),
        }
    }
}
