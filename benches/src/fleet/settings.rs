//! The scenarios of a run, and their sizes.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scenario {
    /// Time and server CPU until new agents have their SVIDs, at each fleet size
    Enrol,
    /// Server CPU and memory while nothing changes, at each fleet size
    Idle,
    /// Time until a workload sees a new or deleted entry, at each fleet size
    NewEntry,
    /// Time until an agent learns that it is banned
    Ban,
    /// Server CPU and renewal delay with one short-lived SVID on each agent
    Renewal,
    /// Time until all agents are back after all servers are killed and restarted
    Reconnect,
    /// Time until the X.509 CA and all its SVIDs are replaced
    Rotation,
    /// Time until no connected agent trusts the keys of a removed server; needs --servers 3
    Compromise,
    /// Issuance outage and agent failover when the leader is killed; needs --servers 3
    LeaderFailure,
    /// Idle cost against the number of entries that all agents share
    SharedEntries,
    /// Memory of an agent process, and its new-entry latency with many entries
    LargeAgent,
    /// Response time and CPU of each page of the web console
    Console,
    /// Issuance, CA rotation and joining with delay and loss between three servers
    Delay,
    /// X.509-SVIDs per server CPU-second and per second, for each of --loads
    Throughput,
    /// Median renewal latency on an idle server and at half of its peak throughput
    HalfLoad,
    /// Server CPU, handshakes and commits for an agent's own renewal
    AgentRenewal,
    /// Server and agent cost of nodes with 20 workloads each, in their steady state at default lifetimes; needs root
    Day,
    /// Goodput at a multiple of the peak throughput
    Overload,
    /// Check that three servers with twice the CPU of their steady state get through each of --events; needs root
    Quota,
    /// CPU of each server for the same load with and without non-voting servers
    ScaleOut,
    /// Check that memory, file descriptors and latency stay flat with short TTLs
    Soak,
    /// Check that work counters grow no faster than the load, and stand still when idle
    Growth,
    /// Check a server's handshakes, signatures, commits, syncs and allocations per operation; needs root and a debug build
    Counts,
    /// Disk, memory, start-up, backup and join costs after two and ten windows of an archived audit log
    Window,
}

impl Scenario {
    /// Whether the scenario runs on the one fleet that `--agents` describes, instead of its own.
    pub fn shares_fleet(self) -> bool {
        use Scenario::{Ban, Enrol, Idle, LeaderFailure, NewEntry, Reconnect, Renewal, Rotation};
        matches!(
            self,
            Enrol | Idle | NewEntry | Ban | Renewal | Reconnect | Rotation | LeaderFailure
        )
    }

    pub fn supports_spire(self) -> bool {
        matches!(
            self,
            Self::Enrol
                | Self::Idle
                | Self::NewEntry
                | Self::SharedEntries
                | Self::Throughput
                | Self::HalfLoad
                | Self::Day
        )
    }

    /// Whether the scenario reads the agents' internal state, which a process does not expose.
    fn needs_embedded_agents(self) -> bool {
        use Scenario::{Ban, Compromise, Growth, Renewal, SharedEntries, Soak};
        matches!(
            self,
            Ban | Compromise | Growth | Renewal | SharedEntries | Soak
        )
    }

    pub fn name(self) -> String {
        self.to_possible_value().unwrap().get_name().to_owned()
    }
}

/// The fleet-wide events of `quota`, in the order in which they run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Event {
    /// All agents start at once
    Enrolment,
    /// The X.509 CA and all its SVIDs are replaced
    Rotation,
    /// All servers are killed and restarted
    Restart,
    /// The leader is killed, and does not return
    Loss,
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().unwrap().get_name())
    }
}

#[derive(Debug, Clone, Args)]
pub struct Settings {
    /// Scenarios to run
    #[arg(long, value_delimiter = ',', default_value = "enrol,idle,new-entry")]
    pub scenarios: Vec<Scenario>,
    /// Sizes through which the fleet grows. compromise, shared-entries, console, day, quota and soak use the first
    #[arg(long, value_delimiter = ',', default_value = "100")]
    pub agents: Vec<usize>,
    /// Voting servers. delay, quota and scale-out always have three, and SPIRE one
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    pub servers: u8,
    /// Run each agent as a process of the binary under test, instead of embedding this build's agent
    #[arg(long)]
    pub agent_processes: bool,
    /// Wait between enrolment and the next measurement [default: until the deferred work has ended]
    #[arg(long)]
    pub warm_up_seconds: Option<u64>,
    /// Loads of throughput, as concurrent callers x SVIDs in each request
    #[arg(long, value_delimiter = ',', value_parser = parse_load, default_value = "1x1,8x1,64x1,8x50")]
    pub loads: Vec<(usize, usize)>,
    /// Duration of each measurement
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Duration of each idle measurement. A multiple of the agents' keep-alive interval avoids bias
    #[arg(long, default_value_t = 24)]
    pub idle_seconds: u64,
    /// Longest wait for the fleet to enrol, reconnect or rotate
    #[arg(long, default_value_t = 120)]
    pub patience_seconds: u64,
    /// Agents that start in each second [default: all at once]
    #[arg(long)]
    pub enrol_rate: Option<f64>,
    /// Connect all agents from one source address, as behind NAT
    #[arg(long)]
    pub one_address: bool,
    /// Enrol with join tokens that all have the same node name, instead of node certificates
    #[arg(long)]
    pub shared_name: bool,
    /// Period over which the nodes of day start [default: 300, or 180 for SPIRE]
    #[arg(long)]
    pub ramp_seconds: Option<u64>,
    /// Consecutive measurements of day
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub day_windows: u32,
    /// Duration of each measurement of day
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u64).range(1..))]
    pub day_window_seconds: u64,
    /// Time after which day replaces each pod
    #[arg(long, default_value_t = 86_400, value_parser = clap::value_parser!(u64).range(1..))]
    pub pod_lifetime_seconds: u64,
    /// Agents of day whose own CPU and memory are measured, with a process for each workload
    #[arg(long, default_value_t = 5)]
    pub measured_agents: usize,
    /// TTL of the SVIDs in renewal
    #[arg(long, default_value_t = 30)]
    pub renewal_ttl_seconds: u16,
    /// How often leader-failure kills the leader
    #[arg(long, default_value_t = 3)]
    pub kills: usize,
    /// Entry counts of shared-entries
    #[arg(long, value_delimiter = ',', default_value = "100,1000,10000")]
    pub shared_entries: Vec<usize>,
    /// Entry count of large-agent
    #[arg(long, default_value_t = 100_000)]
    pub agent_entries: usize,
    /// Attested agents of console, including the connected ones of --agents
    #[arg(long, default_value_t = 10_000)]
    pub console_agents: usize,
    /// Entry count of console
    #[arg(long, default_value_t = 100_000)]
    pub console_entries: usize,
    /// Round-trip times of delay
    #[arg(long, value_delimiter = ',', default_value = "150,300")]
    pub round_trip_ms: Vec<u64>,
    /// Packet loss of delay
    #[arg(long, default_value_t = 1.0)]
    pub loss_percent: f64,
    /// Offered load of overload, as a multiple of the peak
    #[arg(long, default_value_t = 10.0)]
    pub overload_factor: f64,
    /// SVIDs in each request of overload. Small batches overload the generator first
    #[arg(long, default_value_t = 50)]
    pub overload_batch: usize,
    /// Events of quota
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "enrolment,rotation,restart,loss"
    )]
    pub events: Vec<Event>,
    /// CPU limit of each server in quota, in percent of a core [default: twice the mean of their steady state]
    #[arg(long)]
    pub cpu_quota_percent: Option<f64>,
    /// Build that the agents of quota run [default: the binary under test]
    #[arg(long)]
    pub agent_binary: Option<PathBuf>,
    /// Directory in which quota saves the daemons' logs and metrics
    #[arg(long, default_value = "target/fleet-logs")]
    pub logs: PathBuf,
    /// SVIDs per second in scale-out
    #[arg(long, default_value_t = 500.0)]
    pub scale_out_rate: f64,
    /// Duration of soak. The CA rotates about every 30 seconds
    #[arg(long, default_value_t = 120)]
    pub soak_seconds: u64,
    /// Audit events that soak creates first, to fill the servers' bounded caches
    #[arg(long, default_value_t = 100_000)]
    pub soak_warm_up_events: usize,
    /// How long the servers keep audit events in window
    #[arg(long, default_value_t = 15)]
    pub window_seconds: u64,
    /// How many times that period passes in window
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(3..10_000))]
    pub windows: u32,
    /// SVIDs per second in window
    #[arg(long, default_value_t = 700.0)]
    pub window_rate: f64,
}

fn parse_load(text: &str) -> Result<(usize, usize)> {
    let (callers, batch) = text.split_once('x').context("expected CALLERSxBATCH")?;
    Ok((callers.parse()?, batch.parse()?))
}

impl Settings {
    pub fn validate(&self) -> Result<()> {
        for scenario in &self.scenarios {
            ensure!(
                !(self.agent_processes && scenario.needs_embedded_agents()),
                "{} needs embedded agents: omit --agent-processes",
                scenario.name()
            );
        }
        Ok(())
    }

    pub fn has(&self, scenario: Scenario) -> bool {
        self.scenarios.contains(&scenario)
    }

    pub fn span(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }

    pub fn patience(&self) -> Duration {
        Duration::from_secs(self.patience_seconds)
    }
}
