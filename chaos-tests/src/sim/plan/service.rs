//! Plans the non-voters, faults and withdrawals that test the guarantees of service.
//!
//! They are drawn from separate random streams, so they do not change a seed's other draws.

use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};

use super::{FaultTarget, OperatorAction, PlannedFault, PlannedFaultKind, RunParameters};
use crate::sim::local_faults::AttestorFault;

const SHAPE_STREAM: u64 = 0x75a9;
const FAULT_STREAM: u64 = 0x75fa;
/// Long enough for an agent's own SVID not to be renewed during a long outage.
const LONG_AGENT_TTL_SECONDS: u64 = 300;

/// Adds non-voters and a long outage to some runs.
pub(super) fn extend_shape(shape: &mut RunParameters) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ SHAPE_STREAM << 48);
    match shape.servers {
        3 if draws.gen_ratio(1, 6) => (shape.servers, shape.non_voters) = (4, 1),
        5 if draws.gen_ratio(1, 2) => shape.non_voters = 2,
        _ => {}
    }
    // These runs already end with a long wait.
    if shape.evicts
        || shape.partner
        || shape.key_services
        || shape.archive.is_some()
        || !draws.gen_ratio(1, 3)
    {
        return;
    }
    shape.long_outage = Some(match draws.gen_range(0..8) {
        0 => PlannedFaultKind::Crash(FaultTarget::Agent(1)),
        1..=2 => PlannedFaultKind::CutFromPeers(FaultTarget::AllServers),
        3 => attestor_fault(shape, &mut draws),
        _ => partial_partition(shape, &mut draws),
    });
    // Each renewal makes an agent reconnect, which hides its failure to notice a stale or recovered server.
    if shape.conditions.is_none() && draws.gen_ratio(2, 3) {
        shape.agent_ttl_seconds = Some(LONG_AGENT_TTL_SECONDS);
        shape.ca_ttl_seconds = 6 * LONG_AGENT_TTL_SECONDS;
    }
}

fn partial_partition(shape: &RunParameters, draws: &mut SmallRng) -> PlannedFaultKind {
    let server = FaultTarget::Server(draws.gen_range(1..=shape.servers));
    match draws.gen_range(0..3) {
        0 => PlannedFaultKind::CutFromPeers(server),
        1 => PlannedFaultKind::CutFromLeader(server),
        _ => PlannedFaultKind::CannotDialLeader(server),
    }
}

fn attestor_fault(shape: &RunParameters, draws: &mut SmallRng) -> PlannedFaultKind {
    let faults = [
        AttestorFault::Stalled,
        AttestorFault::Down,
        AttestorFault::UserDatabase,
    ];
    PlannedFaultKind::Attestor {
        who: FaultTarget::Agent(draws.gen_range(1..=shape.agents)),
        fault: faults[draws.gen_range(0..faults.len())],
    }
}

/// Adds an attestor fault to every run, and a partial partition, an offline node and a deleted federation to some.
pub(super) fn extend_chaos(
    shape: &RunParameters,
    faults: &mut Vec<PlannedFault>,
    actions: &mut Vec<(Duration, u32, OperatorAction)>,
) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ FAULT_STREAM << 48);
    let chaos_ms = u64::try_from(shape.chaos.as_millis()).unwrap_or(u64::MAX);
    let moment = |draws: &mut SmallRng| Duration::from_millis(draws.gen_range(0..chaos_ms));
    let length = |draws: &mut SmallRng| Duration::from_millis(draws.gen_range(2_000..15_000));
    let mut add = |at, duration, fault| {
        faults.push(PlannedFault {
            at,
            duration,
            fault,
        })
    };
    add(
        moment(&mut draws),
        length(&mut draws),
        attestor_fault(shape, &mut draws),
    );
    if draws.gen_ratio(1, 2) {
        add(
            moment(&mut draws),
            length(&mut draws),
            partial_partition(shape, &mut draws),
        );
    }
    if draws.gen_ratio(1, 6) {
        let node = FaultTarget::Agent(draws.gen_range(1..=shape.agents));
        add(
            moment(&mut draws),
            shape.chaos,
            PlannedFaultKind::Crash(node),
        );
    }
    if draws.gen_ratio(1, 2) {
        actions.push((
            moment(&mut draws),
            draws.gen_range(1..=shape.servers),
            OperatorAction::DeleteFederation,
        ));
    }
    faults.sort_by_key(|planned| planned.at);
    actions.sort_by_key(|(at, _, _)| *at);
}
