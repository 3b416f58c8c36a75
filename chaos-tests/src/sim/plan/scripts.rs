//! Plans for situations that histories rarely reach.

use std::time::Duration;

use super::FaultTarget::{Agent, AllServers, Server};
use super::PlannedFaultKind::{
    Archive, Attestor, CutFromPeers, Isolate, ReachesOnly, Restart, SlowDisk,
};
use super::{OperatorAction, PlannedFault, PlannedFaultKind, SimulationPlan};
use crate::sim::archive::{ArchiveFault, ArchiveKind, Victim};
use crate::sim::history::History;
use crate::sim::local_faults::AttestorFault;
use crate::sim::power_cuts::power_cut_script;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Script {
    /// A history of more than ten years, with every feature and every step.
    TenYears,
    /// A history with a constant load and a new node each day, in which nothing may grow.
    SteadyMonths,
    /// Random faults in a new cluster whose SVIDs last seconds.
    Faults,
    /// Likewise, with a partner that only polls.
    PartnerFaults,
    /// Likewise, with failing key services.
    KeyServiceFaults,
    /// Likewise, with a failing bucket.
    ArchiveFaults,
    /// Likewise, while `--pq full` is turned on and off.
    PostQuantumFaults,
    /// An agent restarts, and reaches only a server that is behind its cache.
    StaleServer,
    /// The quorum returns long after the SVIDs expired, and the agents cannot switch servers.
    QuorumReturns,
    /// An operator tries to revoke a tainted authority while an offline node delays its successor.
    EarlyRevocation,
    /// A workload attestor is down for several renewals.
    AttestorOutage,
    /// Entries are deleted while their SVIDs are being reissued.
    RacingDeletions,
    /// Servers release audit events while their write-once bucket fails in every way, and another server joins.
    FailingBucket,
    /// A single server releases audit events to a directory on its own disk, which is down for a while.
    ArchiveDirectory,
}

impl Script {
    pub fn plan(self, seed: u64) -> SimulationPlan {
        let only = |agent, server| ReachesOnly {
            who: Agent(agent),
            server,
        };
        let (faults, actions) = match self {
            Self::TenYears => return History::ten_years(seed).plan(seed),
            Self::SteadyMonths => return History::steady_months().plan(seed),
            Self::Faults
            | Self::PartnerFaults
            | Self::KeyServiceFaults
            | Self::ArchiveFaults
            | Self::PostQuantumFaults => {
                return SimulationPlan::random_faults(self, seed);
            }
            Self::StaleServer => (
                vec![
                    (0, 14, CutFromPeers(Server(3))),
                    (8, 14, only(1, 3)),
                    (8, 9, Restart(Agent(1))),
                ],
                vec![(1, 1, OperatorAction::CreateEntry { agent: 1, user: 0 })],
            ),
            Self::QuorumReturns => (
                vec![
                    (0, 85, only(1, 1)),
                    (0, 85, only(2, 2)),
                    (8, 70, CutFromPeers(AllServers)),
                ],
                vec![],
            ),
            Self::EarlyRevocation => (
                vec![(0, 4, Isolate(Server(3))), (0, 4, Isolate(Agent(2)))],
                vec![
                    (1, 1, OperatorAction::Taint { old: false }),
                    (2, 1, OperatorAction::Revoke),
                ],
            ),
            Self::AttestorOutage => {
                let (who, fault) = (Agent(1), AttestorFault::Down);
                (vec![(0, 20, Attestor { who, fault })], vec![])
            }
            Self::RacingDeletions => {
                let (who, max_ms) = (AllServers, 100);
                (
                    vec![(0, 24, SlowDisk { who, max_ms })],
                    (0..24).step_by(3).flat_map(racing_deletion).collect(),
                )
            }
            Self::FailingBucket => (bucket_faults(), vec![(30, 1, OperatorAction::Grow)]),
            Self::ArchiveDirectory => (
                vec![
                    (6, 9, Archive(ArchiveFault::Down)),
                    (24, 25, Restart(Server(1))),
                ],
                vec![],
            ),
        };
        let mut plan = scripted_plan(seed, faults, actions);
        let shape = &mut plan.shape;
        match self {
            // The server's own SVID must outlast the partition.
            Self::StaleServer => shape.svid_ttl_seconds = 60,
            Self::FailingBucket => {
                (shape.archive, shape.spares) = (Some(ArchiveKind::WriteOnceBucket), 1)
            }
            Self::ArchiveDirectory => {
                (shape.archive, shape.servers) = (Some(ArchiveKind::Directory), 1)
            }
            _ => {}
        }
        plan
    }
}

/// The first two last until their objects are due for release.
fn bucket_faults() -> Vec<(u64, u64, PlannedFaultKind)> {
    let faults = [
        (0, 20, ArchiveFault::Lost(Victim::Recent)),
        (0, 24, ArchiveFault::Altered(Victim::Recent)),
        (30, 34, ArchiveFault::Slow(Duration::from_secs(1))),
        (34, 38, ArchiveFault::DropsWrites),
        (38, 44, ArchiveFault::Full),
        (44, 52, ArchiveFault::Down),
    ];
    faults
        .map(|(start, end, fault)| (start, end, Archive(fault)))
        .into()
}

/// The update makes the agent request an SVID just as the deletion is committed.
fn racing_deletion(at: u64) -> [(u64, u32, OperatorAction); 3] {
    [
        (at, 1, OperatorAction::CreateEntry { agent: 1, user: 0 }),
        (at + 2, 1, OperatorAction::UpdateEntry { ttl_seconds: 6 }),
        (at + 2, 2, OperatorAction::DeleteEntry),
    ]
}

/// Times are in seconds. A fault has a start and an end, and an action has a time and a server.
fn scripted_plan(
    seed: u64,
    faults: Vec<(u64, u64, PlannedFaultKind)>,
    actions: Vec<(u64, u32, OperatorAction)>,
) -> SimulationPlan {
    let seconds = Duration::from_secs;
    let mut shape = power_cut_script().shape;
    (shape.seed, shape.spares) = (seed, 0);
    // Renewals and rotations make agents reconnect, which would end the situation.
    (shape.agent_ttl_seconds, shape.ca_ttl_seconds) = (Some(600), 3_600);
    shape.chaos = seconds(faults.iter().map(|(_, end, _)| *end).max().unwrap_or(0));
    let faults = faults.into_iter().map(|(start, end, fault)| PlannedFault {
        at: seconds(start),
        duration: seconds(end - start),
        fault,
    });
    let actions = actions
        .into_iter()
        .map(|(at, server, action)| (seconds(at), server, action));
    SimulationPlan {
        shape,
        faults: faults.collect(),
        operator_actions: actions.collect(),
        power_cut: None,
    }
}
