//! Guarantee 1: no consumer uses a credential after the deadline for its acknowledged withdrawal.
//!
//! The deadlines and their extensions are those in `docs/guarantees.md`.

use std::time::Duration;

use super::withdrawals::{has_lapsed, withdrawals, withdraws};
use super::{Invariant, InvariantInput, Scope};
use crate::oracle::OperatorAnswer;
use crate::sim::consumers::{ConsumerId, ConsumerKind, Credential};
use crate::sim::operator::OperatorOrder;
use crate::sim::world::WorldState;

const HEALTHY_LIMIT: Duration = Duration::from_secs(1);
/// How long after the last fault a cluster counts as healthy.
const SETTLING_TIME: Duration = Duration::from_secs(5);
/// How long a stream holds back a withdrawal while one of its SVIDs is being replaced.
const HOLD_LIMIT: Duration = Duration::from_millis(500);

pub struct WithdrawalsReachEveryConsumer;

impl Invariant for WithdrawalsReachEveryConsumer {
    fn scope(&self) -> Scope {
        Scope::Service
    }

    fn name(&self) -> &'static str {
        "a withdrawal reaches every consumer"
    }

    fn after_step(&mut self, input: InvariantInput<'_>) -> Result<(), String> {
        let InvariantInput { at, world, .. } = input;
        if world.truth.sampled_at != at {
            return Ok(());
        }
        let now = world.time.origin().saturating_add(at);
        for record in withdrawals(world) {
            let Some((done_at, OperatorAnswer::Done)) = record.answered else {
                continue;
            };
            for (consumer, held) in &world.oracle.consumers {
                let mut usable = held
                    .iter()
                    .filter(|one| one.expiry().is_none_or(|expiry| now <= expiry));
                if let Some(kept) =
                    usable.find(|one| withdraws(&record.order, consumer, one, world))
                    && deadline(world, consumer, kept, &record.order, done_at)
                        .is_some_and(|deadline| at > deadline)
                {
                    return Err(format!(
                        "{consumer} still uses {} after {:?} at {done_at:?}",
                        kept.name(),
                        record.order
                    ));
                }
            }
        }
        Ok(())
    }
}

fn deadline(
    world: &WorldState,
    consumer: &ConsumerId,
    kept: &Credential,
    order: &OperatorOrder,
    done_at: Duration,
) -> Option<Duration> {
    let (truth, node) = (&world.truth, &consumer.machine);
    let connected_since = truth.nodes.get(node)?.connected_since?;
    let deadline = match truth.healthy_since {
        Some(since) if since.max(connected_since) + SETTLING_TIME <= done_at => {
            done_at + HEALTHY_LIMIT
        }
        _ => truth.failover_deadline(node, done_at)?,
    };
    let mut held = world.oracle.consumers[consumer].iter();
    if matches!(order, OperatorOrder::Ban { .. })
        || !held.any(|one| has_lapsed(consumer, one, world))
    {
        return Some(deadline);
    }
    match consumer.kind {
        // These streams can deliver a bundle only together with an SVID.
        ConsumerKind::WorkloadApi | ConsumerKind::Broker if kept.expiry().is_none() => {
            Some(truth.issuance_deadline(node, done_at)? + HOLD_LIMIT)
        }
        ConsumerKind::Envoy(_) => Some(deadline),
        _ => Some(deadline + HOLD_LIMIT),
    }
}
