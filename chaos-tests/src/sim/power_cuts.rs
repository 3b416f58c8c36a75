//! A life of a trust domain in which the power of one machine goes at each of its effects in turn.
//!
//! The script covers everything that a machine writes or sends: a cluster is created, grows,
//! shrinks and elects leaders; authorities rotate; agents attest, renew and are banned. Power fails
//! at the effect with a given number, and again during recovery.
//!
//! `run` executes the script, and the invariants are in `crate::invariant`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::disk::MachineEffects;
use super::plan::{
    FaultTarget, OperatorAction, PlannedFault, PlannedFaultKind, RunParameters, SimulationPlan,
};

/// Where the power goes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PowerCut {
    pub machine: String,
    pub effect: u64,
}

impl fmt::Display for PowerCut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.machine, self.effect)
    }
}

impl FromStr for PowerCut {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text.split_once(':');
        let parts = parts.and_then(|(machine, effect)| Some((machine, effect.parse().ok()?)));
        let (machine, effect) = parts.ok_or("is not MACHINE:NUMBER, such as server-1:400")?;
        Ok(Self {
            machine: machine.to_owned(),
            effect,
        })
    }
}

const SEED: u64 = 1;
/// The situations that the script covers, as counted by `situations`.
pub const SITUATIONS: [&str; 8] = [
    "an agent is banned",
    "an authority is made on demand",
    "an entry is changed",
    "an entry is deleted",
    "another server leads",
    "one more server votes",
    "a server is removed",
    "a snapshot is made",
];

/// The script, in which no power goes yet.
#[must_use]
pub fn power_cut_script() -> SimulationPlan {
    let at = Duration::from_millis;
    let (entry, change) = (
        || OperatorAction::CreateEntry { agent: 1, user: 0 },
        OperatorAction::UpdateEntry { ttl_seconds: 6 },
    );
    let planned_actions = [
        (0, 1, OperatorAction::Rotate),
        (300, 2, entry()),
        (600, 3, entry()),
        (1_000, 2, OperatorAction::Grow),
        (2_000, 3, change),
        (2_500, 2, OperatorAction::DeleteEntry),
        (4_000, 3, OperatorAction::Ban { agent: 2 }),
        (6_000, 1, OperatorAction::Shrink { server: 2 }),
        (8_000, 3, entry()),
        (9_000, 1, OperatorAction::DeleteEntry),
    ];
    let restart = PlannedFault {
        at: at(5_000),
        duration: at(100),
        fault: PlannedFaultKind::Restart(FaultTarget::Leader),
    };
    SimulationPlan {
        shape: RunParameters {
            seed: SEED,
            servers: 3,
            non_voters: 0,
            spares: 1,
            agents: 2,
            workloads: 1,
            racers: 0,
            people: 0,
            secrets: false,
            withdraws: false,
            evicts: false,
            partner: false,
            key_services: false,
            upstream: false,
            history: None,
            archive: None,
            archive_outage: None,
            ca_ttl_seconds: 48,
            svid_ttl_seconds: 8,
            agent_ttl_seconds: None,
            long_outage: None,
            hybrid: false,
            post_quantum: false,
            snapshot_entries: 20,
            latency_max_ms: 5,
            conditions: None,
            chaos: at(16_000),
            healing: Duration::from_secs(60),
        },
        faults: [restart].into(),
        operator_actions: planned_actions
            .into_iter()
            .map(|(millis, server, action)| (at(millis), server, action))
            .collect(),
        power_cut: None,
    }
}

/// Chooses power cuts from the machines' effects in a fault-free run. Every kind of effect is
/// covered, and frequent kinds get more cuts. `most` limits the total, and `is_wanted` the kinds.
#[must_use]
pub fn plan_power_cuts(
    effects: &BTreeMap<String, MachineEffects>,
    most: usize,
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<PowerCut> {
    let mut cuts = Vec::new();
    for (machine, effects) in effects {
        for (_, numbers) in effects.kinds().filter(|(kind, _)| is_wanted(kind)) {
            let times = numbers.len().isqrt();
            cuts.extend(spread(numbers, times).map(|effect| PowerCut {
                machine: machine.clone(),
                effect: *effect,
            }));
        }
    }
    let chosen = spread(&cuts, most.min(cuts.len()));
    chosen.cloned().collect()
}

/// Returns true if this kind of effect writes to the archive, or to a store from which events are released.
#[must_use]
pub fn affects_audit_storage(kind: &str) -> bool {
    [
        "archive",
        "leaves.redb",
        "hashes.redb",
        "search.redb",
        "state.redb",
    ]
    .iter()
    .any(|part| kind.contains(part))
}

/// So many of them, at equal distances.
fn spread<T>(all: &[T], times: usize) -> impl Iterator<Item = &T> {
    (0..times).filter_map(move |n| all.get((2 * n + 1) * all.len() / (2 * times)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_power_cut_is_read_as_it_is_written() {
        let cut: PowerCut = "server-1:400".parse().unwrap();
        assert_eq!((&*cut.machine, cut.effect), ("server-1", 400));
        assert_eq!(cut.to_string().parse(), Ok(cut));
        assert!("server-1".parse::<PowerCut>().is_err());
    }

    #[test]
    fn samples_are_evenly_spaced() {
        let all: Vec<usize> = (0..100).collect();
        assert_eq!(spread(&all, 4).collect::<Vec<_>>(), [&12, &37, &62, &87]);
        assert_eq!(spread(&all, 100).count(), 100);
        assert_eq!(spread(&all[..1], 1).collect::<Vec<_>>(), [&0]);
        assert_eq!(spread(&all, 0).count(), 0);
    }
}
