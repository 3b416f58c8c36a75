//! Plans the runs that turn `--pq full` on and off.

use std::time::Duration;

use mintmark_proto::mintmark::state::v1::PqMode;
use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::{FaultTarget, OperatorAction, PlannedFault, PlannedFaultKind, RunParameters};

const MIGRATION_STREAM: u64 = 0x7958;
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

pub(super) fn extend_shape(shape: &mut RunParameters) {
    if shape.post_quantum {
        // With people, the setting would need their approval.
        (shape.people, shape.agents, shape.workloads) = (0, 2, 2);
    }
}

/// Adds migrations in alternating directions, each with a crash during the renewal of the peer keys.
pub(super) fn extend_chaos(
    shape: &RunParameters,
    faults: &mut Vec<PlannedFault>,
    planned_actions: &mut Vec<(Duration, u32, OperatorAction)>,
) {
    if !shape.post_quantum {
        return;
    }
    for (_, _, action) in planned_actions.iter_mut() {
        if let OperatorAction::CreateEntry { user, .. } | OperatorAction::CreateKeyed { user, .. } =
            action
        {
            *user = 0;
        }
    }
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ MIGRATION_STREAM << 48);
    let (mut at, mut mode) = (Duration::ZERO, PqMode::Full);
    while at < shape.chaos {
        faults.push(PlannedFault {
            at: at + Duration::from_millis(draws.gen_range(0..3_000)),
            duration: Duration::from_millis(draws.gen_range(100..6_000)),
            fault: PlannedFaultKind::CrashInWrite {
                who: FaultTarget::Server(draws.gen_range(1..=shape.servers)),
                effects: draws.gen_range(1..60),
            },
        });
        for _ in 0..draws.gen_range(1..8) {
            planned_actions.push((
                at,
                draws.gen_range(1..=shape.servers),
                OperatorAction::Migrate(mode),
            ));
            at += RETRY_INTERVAL;
        }
        mode = match mode {
            PqMode::Full if draws.gen_ratio(1, 3) => PqMode::Hybrid,
            PqMode::Full => PqMode::Off,
            _ => PqMode::Full,
        };
    }
    faults.sort_by_key(|planned| planned.at);
    planned_actions.sort_by_key(|(at, _, _)| *at);
}
