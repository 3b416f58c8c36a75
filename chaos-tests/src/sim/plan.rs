//! The plan of a run: its parameters, faults and operator actions, all derived from one seed.
//!
//! A plan is a pure function of the seed and the profile, so it can be printed, compared and
//! replayed. A fault that targets the leader names the role, not a machine.
//!
//! `run` executes the plan.

mod archive;
mod post_quantum;
pub mod roles;
pub mod scripts;
mod service;

use std::time::Duration;

use mintmark_proto::mintmark::state::v1::PqMode;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use self::scripts::Script;
use super::archive::{ArchiveFault, ArchiveKind};
use super::conditions::SlowConditions;
use super::history::{Feature, History};
use super::key_services::{KEY_SERVICE_MACHINES, KeyServiceFault, RECOVERY_LIMIT};
use super::local_faults::AttestorFault;
use super::partner::PARTNER_CA_TTL_SECONDS;
use super::power_cuts::PowerCut;
use super::remote_operator::RoleTrial;
use super::role_changes::RoleChange;
use super::workload_secrets::has_secrets;

/// The size of a run.
#[derive(Debug, Clone, PartialEq)]
pub struct RunParameters {
    /// Everything follows from it.
    pub seed: u64,
    /// Servers, 1 to 9.
    pub servers: u32,
    /// How many of them, from the last, do not vote.
    pub non_voters: u32,
    /// Servers that may join later: 0 or 1.
    pub spares: u32,
    pub agents: u32,
    /// Workloads per agent, each a user of its own.
    pub workloads: u32,
    /// Agents that race for one join token: none, or 2 or 3.
    pub racers: u32,
    /// People with roles: none, or 2.
    pub people: u32,
    /// Whether workloads have secrets.
    pub secrets: bool,
    /// Whether an authority is withdrawn in peace, at the end.
    pub withdraws: bool,
    /// Whether an agent is evicted in peace, at the end, and comes back.
    pub evicts: bool,
    /// Whether a federation partner polls the bundle endpoint.
    pub partner: bool,
    /// Whether key services wrap the KEKs.
    pub key_services: bool,
    /// Whether a key service holds the root key.
    pub upstream: bool,
    /// Where the audit log is archived. With an archive, servers keep only a short window.
    pub archive: Option<ArchiveKind>,
    /// A fault of the archive that follows the healing.
    pub archive_outage: Option<ArchiveFault>,
    /// Lifetime of authorities.
    pub ca_ttl_seconds: u64,
    /// Lifetime of X.509-SVIDs.
    pub svid_ttl_seconds: u64,
    /// Lifetime of the agents' own SVIDs, if it differs.
    pub agent_ttl_seconds: Option<u64>,
    /// A fault that follows the healing, and lasts until `doctor` must report it.
    pub long_outage: Option<PlannedFaultKind>,
    /// Hybrid signatures.
    pub hybrid: bool,
    /// Whether `--pq full` is turned on and off.
    pub post_quantum: bool,
    /// Log entries between two snapshots.
    pub snapshot_entries: u64,
    /// Longest delay of a message.
    pub latency_max_ms: u64,
    /// Distance between the servers, and the speed of their disks.
    pub conditions: Option<SlowConditions>,
    /// How long faults and orders come.
    pub chaos: Duration,
    /// How long everything may take to heal after the last fault.
    pub healing: Duration,
    /// `None` in a script.
    pub history: Option<History>,
}

impl RunParameters {
    pub fn has(&self, feature: Feature) -> bool {
        self.history
            .as_ref()
            .is_some_and(|history| history.features.contains(&feature))
    }

    /// An agent with a broker socket keeps a classical key, which the last step of a migration would lock out.
    pub fn has_brokers(&self) -> bool {
        !self.post_quantum || self.history.is_some()
    }

    pub fn uses_key_services(&self) -> bool {
        self.key_services || self.upstream
    }
}

/// Some machines.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FaultTarget {
    /// Server number n.
    Server(u32),
    /// Agent number n.
    Agent(u32),
    /// Number n of the agents that race for one token.
    Racer(u32),
    /// These machines of key services.
    KeyServices(&'static [&'static str]),
    /// The leader at the time when the fault starts.
    Leader,
    /// Every server, those that joined later too.
    AllServers,
    /// As many servers as leave a majority.
    Minority,
}

/// Something that goes wrong, and for how long.
#[derive(Debug, Clone, PartialEq)]
pub enum PlannedFaultKind {
    /// Power goes and comes back.
    Crash(FaultTarget),
    /// A process is asked to end, and is started again.
    Restart(FaultTarget),
    /// Nothing passes between these machines and all others.
    Isolate(FaultTarget),
    /// Nothing passes from these machines to the others; the other way everything does.
    Mute(FaultTarget),
    /// Nothing passes from the others to these machines; the other way everything does.
    Deafen(FaultTarget),
    /// Servers 1 and 3 reach server 2 and not each other.
    Bridge,
    /// These servers reach no other server, but agents still reach them.
    CutFromPeers(FaultTarget),
    /// Nothing passes between this server and the leader.
    CutFromLeader(FaultTarget),
    /// This server cannot connect to the leader, but the leader can connect to it.
    CannotDialLeader(FaultTarget),
    /// A firewall lets this node connect to only one server.
    ReachesOnly { who: FaultTarget, server: u32 },
    /// A dependency of a node's workload attestors fails.
    Attestor {
        who: FaultTarget,
        fault: AttestorFault,
    },
    /// Part of the messages is lost, and with them connections.
    Loss {
        /// Of ten thousand messages.
        per_10_000: u32,
    },
    /// Messages take longer, and overtake each other.
    Delay {
        /// Longest delay.
        max_ms: u64,
    },
    /// A clock is wrong, and jumps back right at the end.
    Skew {
        who: FaultTarget,
        /// By how much.
        millis: i64,
    },
    /// A disk takes no more bytes.
    DiskFull(FaultTarget),
    /// A disk takes its time.
    SlowDisk {
        who: FaultTarget,
        /// Longest wait of a piece of work.
        max_ms: u64,
    },
    /// Some operations of a disk fail.
    DiskErrors {
        who: FaultTarget,
        /// Of ten thousand writes and syncs.
        per_10_000: u32,
    },
    /// A bit on a server's disk flips permanently.
    Rot(FaultTarget),
    /// A machine loses power during a write or send, and then restarts.
    CrashInWrite {
        who: FaultTarget,
        /// After so many more effects of the machine.
        effects: u64,
    },
    /// Key services run, but fail.
    KeyService {
        who: FaultTarget,
        fault: KeyServiceFault,
    },
    /// The audit archive fails.
    Archive(ArchiveFault),
}

impl PlannedFaultKind {
    /// The fault's name in coverage tables.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Crash(FaultTarget::Agent(_) | FaultTarget::Racer(_)) => "crash of an agent",
            Self::Crash(FaultTarget::AllServers) => "total outage of servers",
            Self::Crash(FaultTarget::Leader) => "crash of the leader",
            Self::Crash(FaultTarget::KeyServices(_)) => "key service down",
            Self::Crash(_) => "crash of a server",
            Self::Restart(FaultTarget::Agent(_)) => "restart of an agent",
            Self::Restart(_) => "restart of a server",
            Self::Isolate(FaultTarget::Agent(_)) => "agent cut off",
            Self::Isolate(FaultTarget::Leader) => "leader isolated",
            Self::Isolate(_) => "server isolated",
            Self::Mute(_) => "one-way cut, outgoing",
            Self::Deafen(_) => "one-way cut, incoming",
            Self::Bridge => "bridge partition",
            Self::CutFromPeers(_) => "server cut off from its peers",
            Self::CutFromLeader(_) => "server cut off from the leader",
            Self::CannotDialLeader(_) | Self::ReachesOnly { .. } => "one-way firewall",
            Self::Attestor { fault, .. } => match fault {
                AttestorFault::Stalled => "stalled workload attestor",
                AttestorFault::Down => "workload attestor down",
                AttestorFault::UserDatabase => "user database down",
            },
            Self::Loss { .. } => "message loss",
            Self::Delay { .. } => "delay and reorder",
            Self::Skew { .. } => "clock skew and jump",
            Self::DiskFull(_) => "full disk",
            Self::SlowDisk { .. } => "slow disk",
            Self::DiskErrors { .. } => "disk errors",
            Self::Rot(_) => "flipped bit",
            Self::CrashInWrite { .. } => "crash in the middle of a write",
            Self::KeyService { fault, .. } => match fault {
                KeyServiceFault::Unavailable => "key service unavailable",
                KeyServiceFault::Slow(_) => "slow key service",
                KeyServiceFault::WrongCredentials => "wrong credentials for a key service",
                KeyServiceFault::KeyDisabled => "disabled key",
            },
            Self::Archive(fault) => match fault {
                ArchiveFault::Down => "archive down",
                ArchiveFault::Slow(_) => "slow archive",
                ArchiveFault::Full => "full archive",
                ArchiveFault::DropsWrites => "archive drops writes",
                ArchiveFault::Lost(_) => "lost object",
                ArchiveFault::Altered(_) => "altered object",
            },
        }
    }
}

/// All kinds of faults but those of key services and archives, as coverage tables call them.
pub const FAULT_KINDS: [&str; 26] = [
    "crash of an agent",
    "total outage of servers",
    "crash of the leader",
    "crash of a server",
    "restart of an agent",
    "restart of a server",
    "agent cut off",
    "leader isolated",
    "server isolated",
    "one-way cut, outgoing",
    "one-way cut, incoming",
    "bridge partition",
    "server cut off from its peers",
    "server cut off from the leader",
    "one-way firewall",
    "stalled workload attestor",
    "workload attestor down",
    "user database down",
    "message loss",
    "delay and reorder",
    "clock skew and jump",
    "full disk",
    "slow disk",
    "disk errors",
    "flipped bit",
    "crash in the middle of a write",
];

/// A fault and its time.
#[derive(Debug, Clone, PartialEq)]
pub struct PlannedFault {
    /// From when, since the chaos began.
    pub at: Duration,
    pub duration: Duration,
    pub fault: PlannedFaultKind,
}

/// An action that an operator performs during the run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorAction {
    /// Registers a workload again that an agent has anyway, under another path.
    CreateEntry {
        /// For agent number n.
        agent: u32,
        /// For its user number n.
        user: u32,
    },
    /// Changes the lifetime of the youngest such entry.
    UpdateEntry {
        /// Its new lifetime.
        ttl_seconds: u64,
    },
    /// Removes the oldest such entry.
    DeleteEntry,
    /// Ends the federation with the foreign trust domain.
    DeleteFederation,
    /// Reads the youngest such entry.
    ReadEntry,
    /// Reads an agent's status.
    ReadAgent {
        /// Agent number n.
        agent: u32,
    },
    /// Reads how far authorities have come.
    ReadAuthorities,
    /// Bans an agent.
    Ban {
        /// Agent number n.
        agent: u32,
    },
    /// Changes the post-quantum setting and the key types of entries.
    Migrate(PqMode),
    /// Prepares a new X.509 authority now.
    Rotate,
    /// Taints an X.509 authority, as if its key were known to others.
    Taint {
        /// Not the one that signs, but the one before it.
        old: bool,
    },
    /// Revokes a tainted X.509 authority.
    Revoke,
    /// Lets one more server join.
    Grow,
    /// Takes a server out for good.
    Shrink {
        /// Server number n.
        server: u32,
    },
    /// Makes one join token for all agents that race.
    Race,
    /// Registers another workload with an idempotency key. The request is repeated, possibly
    /// through another server, as if the response had been lost.
    CreateKeyed {
        /// Number of the request.
        request: u32,
        /// For agent number n.
        agent: u32,
        /// For its user number n.
        user: u32,
    },
    /// Gives or takes a role.
    Rule(RoleChange),
    /// Attempts an action that a role may authorize.
    Try {
        /// The operator's machine.
        who: String,
        trial: RoleTrial,
    },
}

/// Everything that happens.
#[derive(Debug, Clone, PartialEq)]
pub struct SimulationPlan {
    /// The size of the run.
    pub shape: RunParameters,
    /// Faults, by time.
    pub faults: Vec<PlannedFault>,
    /// Deeds, by time, each through the server that the number draws.
    pub operator_actions: Vec<(Duration, u32, OperatorAction)>,
    /// Power that goes wherever a machine then is, and not at a time.
    pub power_cut: Option<PowerCut>,
}

impl SimulationPlan {
    /// The faults and actions of one step of a history. Other steps change the members, and lose data.
    pub fn for_step(shape: &RunParameters, seed: u64) -> Self {
        let (shape, mut draws) = (
            RunParameters {
                seed,
                ..shape.clone()
            },
            SmallRng::seed_from_u64(seed),
        );
        let mut faults = faults(&shape, &mut draws);
        let mut actions = planned_actions(
            &RunParameters {
                workloads: 1,
                ..shape.clone()
            },
            &mut draws,
        );
        actions.extend(roles::role_actions(&shape));
        withdrawals(&shape, &mut actions);
        power_cuts(&shape, &mut faults);
        key_service_faults(&shape, &mut faults);
        archive::extend_chaos(&shape, &mut faults);
        service::extend_chaos(&shape, &mut faults, &mut actions);
        faults.retain(|one| {
            !matches!(
                one.fault,
                PlannedFaultKind::Rot(_)
                    | PlannedFaultKind::Archive(ArchiveFault::Lost(_) | ArchiveFault::Altered(_))
            )
        });
        // New nodes need the federation, and the model of the authorities knows only a new cluster.
        actions.retain(|(.., one)| {
            !matches!(
                one,
                OperatorAction::DeleteFederation | OperatorAction::ReadAuthorities
            )
        });
        Self {
            shape,
            faults,
            operator_actions: actions,
            power_cut: None,
        }
    }

    /// Random faults in a new cluster whose SVIDs last seconds, so that they coincide with renewals and rotations.
    fn random_faults(script: Script, seed: u64) -> Self {
        let mut draws = SmallRng::seed_from_u64(seed);
        let mut shape = shape(script, seed, &mut draws);
        if script == Script::ArchiveFaults {
            archive::extend_shape(&mut shape);
        }
        post_quantum::extend_shape(&mut shape);
        service::extend_shape(&mut shape);
        let mut faults = faults(&shape, &mut draws);
        let mut planned_actions = planned_actions(&shape, &mut draws);
        repetitions(&shape, &mut planned_actions);
        withdrawals(&shape, &mut planned_actions);
        departure(&shape, &faults, &mut planned_actions);
        latecomers(&shape, &planned_actions, &mut faults);
        planned_actions.extend(roles::role_actions(&shape));
        planned_actions.sort_by_key(|(at, _, _)| *at);
        power_cuts(&shape, &mut faults);
        key_service_faults(&shape, &mut faults);
        archive::extend_chaos(&shape, &mut faults);
        service::extend_chaos(&shape, &mut faults, &mut planned_actions);
        post_quantum::extend_chaos(&shape, &mut faults, &mut planned_actions);
        Self {
            shape,
            faults,
            operator_actions: planned_actions,
            power_cut: None,
        }
    }

    /// The same run without faults.
    pub fn without_faults(mut self) -> Self {
        self.faults.clear();
        self.shape.long_outage = None;
        self.shape.archive_outage = None;
        self
    }
}

fn shape(script: Script, seed: u64, draws: &mut SmallRng) -> RunParameters {
    let servers = if draws.gen_ratio(1, 4) { 5 } else { 3 };
    let svid_ttl_seconds = draws.gen_range(8..20);
    let (key_services, partner) = (
        script == Script::KeyServiceFaults,
        script == Script::PartnerFaults,
    );
    RunParameters {
        seed,
        servers,
        non_voters: 0,
        spares: u32::from(draws.gen_ratio(1, 3)),
        agents: draws.gen_range(2..4),
        workloads: draws.gen_range(1..4),
        racers: races(seed),
        // With people, a rotation would need their approval.
        people: if partner {
            0
        } else {
            roles::people_count(seed)
        },
        secrets: has_secrets(seed),
        withdraws: seed.is_multiple_of(8),
        evicts: seed % 4 == 1,
        partner,
        key_services,
        upstream: key_services,
        history: None,
        archive: None,
        archive_outage: None,
        ca_ttl_seconds: if partner {
            PARTNER_CA_TTL_SECONDS
        } else {
            svid_ttl_seconds * draws.gen_range(6..9)
        },
        svid_ttl_seconds,
        agent_ttl_seconds: None,
        long_outage: None,
        hybrid: draws.gen_ratio(1, 8),
        post_quantum: script == Script::PostQuantumFaults,
        snapshot_entries: draws.gen_range(20..80),
        latency_max_ms: draws.gen_range(2..40),
        conditions: SlowConditions::from_seed(seed),
        chaos: Duration::from_secs(draws.gen_range(20..50)),
        healing: match (partner, key_services) {
            // After a removal, the new authority waits two minutes for the partner.
            (true, _) => Duration::from_secs(180),
            (_, true) => RECOVERY_LIMIT,
            _ => Duration::from_secs(60),
        },
    }
}

/// Between two faults.
const FAULT_GAP_MS: std::ops::Range<u64> = 500..8_000;

fn faults(shape: &RunParameters, draws: &mut SmallRng) -> Vec<PlannedFault> {
    let mut faults = Vec::new();
    let mut at = Duration::from_millis(draws.gen_range(0..2_000));
    while at < shape.chaos {
        let fault = fault(shape, draws);
        let lasts = lasts(shape, &fault, draws);
        faults.push(PlannedFault {
            at,
            duration: lasts,
            fault,
        });
        at += Duration::from_millis(draws.gen_range(FAULT_GAP_MS));
    }
    // A disk that rots is lost; one of three or five servers may be.
    if draws.gen_ratio(1, 6) {
        faults.push(PlannedFault {
            at: Duration::from_millis(draws.gen_range(0..10_000)),
            duration: Duration::ZERO,
            fault: PlannedFaultKind::Rot(FaultTarget::Server(draws.gen_range(1..=shape.servers))),
        });
        faults.sort_by_key(|planned| planned.at);
    }
    faults
}

fn who(shape: &RunParameters, draws: &mut SmallRng) -> FaultTarget {
    match draws.gen_range(0..10) {
        0..=2 => FaultTarget::Leader,
        3..=5 => FaultTarget::Server(draws.gen_range(1..=shape.servers)),
        6..=7 => FaultTarget::Agent(draws.gen_range(1..=shape.agents)),
        _ => FaultTarget::Minority,
    }
}

fn fault(shape: &RunParameters, draws: &mut SmallRng) -> PlannedFaultKind {
    match draws.gen_range(0..100) {
        0..=24 => PlannedFaultKind::Crash(who(shape, draws)),
        25..=28 => PlannedFaultKind::Crash(FaultTarget::AllServers),
        29..=36 => PlannedFaultKind::Restart(who(shape, draws)),
        37..=50 => PlannedFaultKind::Isolate(who(shape, draws)),
        51..=56 => PlannedFaultKind::Mute(who(shape, draws)),
        57..=62 => PlannedFaultKind::Deafen(who(shape, draws)),
        63..=67 => PlannedFaultKind::Bridge,
        68..=75 => PlannedFaultKind::Loss {
            per_10_000: draws.gen_range(5..200),
        },
        76..=83 => PlannedFaultKind::Delay {
            max_ms: draws.gen_range(100..900),
        },
        84..=89 => PlannedFaultKind::Skew {
            who: who(shape, draws),
            millis: draws.gen_range(-8_000..8_000),
        },
        90..=92 => PlannedFaultKind::DiskFull(who(shape, draws)),
        93..=95 => PlannedFaultKind::SlowDisk {
            who: who(shape, draws),
            max_ms: draws.gen_range(20..400),
        },
        _ => PlannedFaultKind::DiskErrors {
            who: who(shape, draws),
            per_10_000: draws.gen_range(10..1_000),
        },
    }
}

fn lasts(shape: &RunParameters, fault: &PlannedFaultKind, draws: &mut SmallRng) -> Duration {
    let millis = match fault {
        PlannedFaultKind::Restart(_) => draws.gen_range(10..200),
        // Now and then longer than an SVID lives.
        PlannedFaultKind::Isolate(FaultTarget::Agent(_))
        | PlannedFaultKind::Crash(FaultTarget::Agent(_) | FaultTarget::AllServers)
            if draws.gen_ratio(1, 3) =>
        {
            shape.svid_ttl_seconds * draws.gen_range(1_100..2_000)
        }
        _ => draws.gen_range(100..8_000),
    };
    Duration::from_millis(millis)
}

/// Between two deeds.
const DEED_GAP_MS: std::ops::Range<u64> = 200..3_000;

fn planned_actions(
    shape: &RunParameters,
    draws: &mut SmallRng,
) -> Vec<(Duration, u32, OperatorAction)> {
    let mut planned_actions = Vec::new();
    let mut at = Duration::ZERO;
    let mut may_ban = true;
    let mut may_grow = shape.spares > 0;
    while at < shape.chaos {
        let server = draws.gen_range(1..=shape.servers);
        let action = match draws.gen_range(0..100) {
            0..=34 => OperatorAction::CreateEntry {
                agent: draws.gen_range(1..=shape.agents),
                user: draws.gen_range(0..shape.workloads),
            },
            35..=54 => OperatorAction::UpdateEntry {
                ttl_seconds: draws.gen_range(5..shape.svid_ttl_seconds + 1),
            },
            55..=74 => OperatorAction::DeleteEntry,
            75..=86 => OperatorAction::ReadEntry,
            87..=89 => OperatorAction::ReadAgent {
                agent: shape.agents,
            },
            90..=92 => OperatorAction::ReadAuthorities,
            93..=94 => OperatorAction::Rotate,
            95..=97 if may_grow => {
                may_grow = false;
                OperatorAction::Grow
            }
            // Ban at most one agent, so that others remain to be checked.
            _ if may_ban => {
                may_ban = false;
                OperatorAction::Ban {
                    agent: shape.agents,
                }
            }
            _ => OperatorAction::ReadEntry,
        };
        planned_actions.push((at, server, action));
        at += Duration::from_millis(draws.gen_range(DEED_GAP_MS));
    }
    planned_actions
}

/// Separate random streams, so that features added later do not change a seed's other draws.
const RACE_STREAM: u64 = 0x7ace;
const REPETITION_STREAM: u64 = 0x7e9e;
const WITHDRAWAL_STREAM: u64 = 0x7a17;
const DEPARTURE_STREAM: u64 = 0x7de9;
const LATECOMER_STREAM: u64 = 0x71a7;
/// Of a stream that leaves the pinned seeds, and those that find the bugs of `tests/bugs`, without such power cuts.
const POWER_STREAM: u64 = 0x7274;
const KEY_SERVICE_STREAM: u64 = 0x7e45;
/// The maximum delay before a request is repeated.
const REPEATED_WITHIN_MS: u64 = 4_000;

/// How many agents race for one token; in most runs none.
fn races(seed: u64) -> u32 {
    let mut draws = SmallRng::seed_from_u64(seed ^ RACE_STREAM << 48);
    if draws.gen_ratio(1, 4) {
        draws.gen_range(2..4)
    } else {
        0
    }
}

/// Plans duplicate requests: several agents use one token, or one operator creates an entry twice.
fn repetitions(shape: &RunParameters, planned_actions: &mut Vec<(Duration, u32, OperatorAction)>) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ REPETITION_STREAM << 48);
    let chaos = u64::try_from(shape.chaos.as_millis()).unwrap_or(u64::MAX);
    let moment = |draws: &mut SmallRng| Duration::from_millis(draws.gen_range(0..chaos));
    let server = |draws: &mut SmallRng| draws.gen_range(1..=shape.servers);
    if shape.racers > 0 {
        planned_actions.push((moment(&mut draws), server(&mut draws), OperatorAction::Race));
    }
    let keyed = if draws.gen_ratio(1, 4) { 3 } else { 0 };
    for request in 0..keyed {
        let action = OperatorAction::CreateKeyed {
            request,
            agent: draws.gen_range(1..=shape.agents),
            user: draws.gen_range(0..shape.workloads),
        };
        let first = moment(&mut draws);
        let again = first + Duration::from_millis(draws.gen_range(0..REPEATED_WITHIN_MS));
        planned_actions.push((first, server(&mut draws), action.clone()));
        planned_actions.push((again, server(&mut draws), action));
    }
    // The sort is stable, so simultaneous actions keep the order in which they were drawn.
    planned_actions.sort_by_key(|(at, _, _)| *at);
}

/// An operator who revokes an authority retries until it is out of the bundle.
const REVOCATIONS: u32 = 4;

/// Authorities that are tainted and revoked: in every third run one, now and then a second.
fn withdrawals(shape: &RunParameters, planned_actions: &mut Vec<(Duration, u32, OperatorAction)>) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ WITHDRAWAL_STREAM << 48);
    let chaos = u64::try_from(shape.chaos.as_millis()).unwrap_or(u64::MAX);
    let times = match draws.gen_range(0..12) {
        0..=2 => 1,
        3 => 2,
        _ => 0,
    };
    for _ in 0..times {
        let server = |draws: &mut SmallRng| draws.gen_range(1..=shape.servers);
        let mut at = Duration::from_millis(draws.gen_range(0..chaos));
        let old = draws.gen_ratio(1, 3);
        planned_actions.push((at, server(&mut draws), OperatorAction::Taint { old }));
        // The first comes so soon that the authority may be the one that signs yet.
        let mut wait = 5..500;
        for _ in 0..REVOCATIONS {
            at += Duration::from_millis(draws.gen_range(wait));
            wait = 500..4_000;
            planned_actions.push((at, server(&mut draws), OperatorAction::Revoke));
        }
    }
    planned_actions.sort_by_key(|(at, _, _)| *at);
}

/// A server that is taken out, in every fifth run. Of three servers, of which one rots, none can be spared.
fn departure(
    shape: &RunParameters,
    faults: &[PlannedFault],
    planned_actions: &mut Vec<(Duration, u32, OperatorAction)>,
) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ DEPARTURE_STREAM << 48);
    let rots = faults
        .iter()
        .any(|planned| matches!(planned.fault, PlannedFaultKind::Rot(_)));
    if !draws.gen_ratio(1, 5) || (rots && shape.servers - shape.non_voters <= 3) {
        return;
    }
    let chaos = u64::try_from(shape.chaos.as_millis()).unwrap_or(u64::MAX);
    let at = Duration::from_millis(draws.gen_range(0..chaos));
    let asked = draws.gen_range(1..=shape.servers);
    let server = draws.gen_range(1..=shape.servers);
    planned_actions.push((at, asked, OperatorAction::Shrink { server }));
    planned_actions.sort_by_key(|(at, _, _)| *at);
}

/// Crashes of who comes late, about when it comes: of every second server that joins, and of one agent in every
/// second race.
fn latecomers(
    shape: &RunParameters,
    planned_actions: &[(Duration, u32, OperatorAction)],
    faults: &mut Vec<PlannedFault>,
) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ LATECOMER_STREAM << 48);
    for (at, _, action) in planned_actions {
        let who = match action {
            OperatorAction::Grow => FaultTarget::Server(shape.servers + 1),
            OperatorAction::Race => FaultTarget::Racer(draws.gen_range(1..=shape.racers)),
            _ => continue,
        };
        if draws.gen_ratio(1, 2) {
            faults.push(PlannedFault {
                at: *at + Duration::from_millis(draws.gen_range(0..2_000)),
                duration: Duration::from_millis(draws.gen_range(100..4_000)),
                fault: PlannedFaultKind::Crash(who),
            });
        }
    }
    faults.sort_by_key(|planned| planned.at);
}

/// How often power goes in the middle of a write, in a run where it does.
const POWER_CUTS: u32 = 4;

/// Power cuts that hit a server in the middle of a write: in every eighth run.
fn power_cuts(shape: &RunParameters, faults: &mut Vec<PlannedFault>) {
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ POWER_STREAM << 48);
    if !draws.gen_ratio(1, 8) {
        return;
    }
    let chaos = u64::try_from(shape.chaos.as_millis()).unwrap_or(u64::MAX);
    for _ in 0..POWER_CUTS {
        let who = if draws.gen_ratio(1, 3) {
            FaultTarget::Leader
        } else {
            FaultTarget::Server(draws.gen_range(1..=shape.servers))
        };
        faults.push(PlannedFault {
            at: Duration::from_millis(draws.gen_range(0..chaos)),
            duration: Duration::from_millis(draws.gen_range(500..8_000)),
            fault: PlannedFaultKind::CrashInWrite {
                who,
                effects: draws.gen_range(0..200),
            },
        });
    }
    faults.sort_by_key(|planned| planned.at);
}

/// How often key services fail in a run that has them.
const KEY_SERVICE_FAULTS: u32 = 3;

/// Faults of one key service or both. During most of them, servers restart twice, the second time while sealed.
fn key_service_faults(shape: &RunParameters, faults: &mut Vec<PlannedFault>) {
    if !shape.uses_key_services() {
        return;
    }
    let mut draws = SmallRng::seed_from_u64(shape.seed ^ KEY_SERVICE_STREAM << 48);
    let chaos = u64::try_from(shape.chaos.as_millis()).unwrap_or(u64::MAX);
    for _ in 0..KEY_SERVICE_FAULTS {
        let who = FaultTarget::KeyServices(match draws.gen_range(0..4) {
            0 => &KEY_SERVICE_MACHINES[..1],
            1 => &KEY_SERVICE_MACHINES[1..],
            _ => &KEY_SERVICE_MACHINES,
        });
        let failures = [
            KeyServiceFault::Unavailable,
            KeyServiceFault::Slow(Duration::from_millis(draws.gen_range(500..15_000))),
            KeyServiceFault::WrongCredentials,
            KeyServiceFault::KeyDisabled,
        ];
        let fault = match failures.get(draws.gen_range(0..=failures.len())) {
            Some(&fault) => PlannedFaultKind::KeyService { who, fault },
            None => PlannedFaultKind::Crash(who),
        };
        let (begin, length) = (draws.gen_range(0..chaos), draws.gen_range(2_000..20_000));
        faults.push(PlannedFault {
            at: Duration::from_millis(begin),
            duration: Duration::from_millis(length),
            fault,
        });
        let restarted = match draws.gen_range(0..4) {
            0 => continue,
            1 => FaultTarget::Leader,
            2 => FaultTarget::AllServers,
            _ => FaultTarget::Server(draws.gen_range(1..=shape.servers)),
        };
        faults.extend([begin, begin + length / 2].map(|at| PlannedFault {
            at: Duration::from_millis(at),
            duration: Duration::from_millis(100),
            fault: PlannedFaultKind::Restart(restarted.clone()),
        }));
    }
    faults.sort_by_key(|planned| planned.at);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_follows_from_its_seed() {
        assert_eq!(Script::Faults.plan(7), Script::Faults.plan(7));
        assert_ne!(Script::Faults.plan(7), Script::Faults.plan(8));
    }

    fn count_further_faults(script: Script) -> usize {
        let plans = (0..100).map(|n| script.plan(n));
        let kinds = plans
            .flat_map(|plan| plan.faults)
            .map(|one| one.fault.kind());
        let mut kinds: std::collections::BTreeSet<_> = kinds.collect();
        kinds.retain(|kind| !FAULT_KINDS.contains(kind));
        kinds.len()
    }

    #[test]
    fn plans_with_key_services_have_five_more_faults() {
        assert_eq!(count_further_faults(Script::KeyServiceFaults), 5);
    }

    #[test]
    fn plans_with_an_archive_have_six_more_faults() {
        assert_eq!(count_further_faults(Script::ArchiveFaults), 6);
    }

    #[test]
    fn a_hundred_plans_have_every_fault() {
        let mut kinds = std::collections::BTreeSet::new();
        for seed in 0..100 {
            kinds.extend(
                Script::Faults
                    .plan(seed)
                    .faults
                    .iter()
                    .map(|planned| planned.fault.kind()),
            );
        }
        assert_eq!(kinds, FAULT_KINDS.into_iter().collect());
    }
}
