//! Decides from the operators' orders whether a consumer's credential is withdrawn.

use mintmark_identity::clock::Clock as _;

use crate::oracle::OrderRecord;
use crate::sim::consumers::{ConsumerId, Credential};
use crate::sim::operator::OperatorOrder;
use crate::sim::world::WorldState;

/// Returns true if this order, once committed, takes the credential from the consumer.
pub fn withdraws(
    order: &OperatorOrder,
    consumer: &ConsumerId,
    credential: &Credential,
    world: &WorldState,
) -> bool {
    match (order, credential) {
        (OperatorOrder::Ban { agent } | OperatorOrder::Evict { agent }, _) => {
            world.agent_ids.get(&consumer.machine) == Some(agent)
        }
        (OperatorOrder::DeleteFederation, Credential::ForeignRoot) => true,
        (OperatorOrder::Revoke(revoked), Credential::Authority(id)) => revoked.0 == *id,
        (OperatorOrder::DeleteEntry { .. }, Credential::Authority(_)) => false,
        (OperatorOrder::DeleteEntry { key }, _) => {
            world.oracle.entry_paths.get(key).is_some_and(|path| {
                // The first entry also grants the secret and the federation.
                let needs_first = credential.expiry().is_none();
                path == credential.name()
                    || needs_first
                        && key.starts_with(&consumer.machine)
                        && *path == consumer.first_path()
            })
        }
        _ => false,
    }
}

/// Returns true for an SVID that has expired, or whose authority may be revoked.
pub fn has_lapsed(consumer: &ConsumerId, credential: &Credential, world: &WorldState) -> bool {
    let Credential::Svid {
        not_after, issuer, ..
    } = credential
    else {
        return false;
    };
    *not_after < world.machines[&consumer.machine].clock().now()
        || withdrawals(world)
            .any(|one| matches!(&one.order, OperatorOrder::Revoke(id) if id.0 == *issuer))
}

/// Returns the orders that withdraw anything.
pub fn withdrawals(world: &WorldState) -> impl Iterator<Item = &OrderRecord> {
    use OperatorOrder::{Ban, DeleteEntry, DeleteFederation, Evict, Revoke};
    let orders = world.oracle.record_order.iter();
    orders.filter(|one| {
        matches!(
            one.order,
            Ban { .. } | Evict { .. } | DeleteFederation | Revoke(_) | DeleteEntry { .. }
        )
    })
}
