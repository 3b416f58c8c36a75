//! Injects a fault, checks what `doctor` reports about it, and repairs it.
//!
//! No fault affects the links between nodes, so a failed handshake is always a failure of identity.

use std::thread::sleep;
use std::time::Duration;

use chaos_tests::real_processes::dev::send_signal;
use chaos_tests::real_processes::fault::network::PacketLoss;

use super::doctor;
use super::report::Report;
use super::site::{HostName, MARGIN, NODES, NON_VOTER, SERVERS, SVID_TTL, Site, VOTERS};
use super::traffic::{Exemption, now};

/// Leaves time within the margin for an election, and for the 5 s in which service must resume.
const SHORT_OUTAGE: Duration = MARGIN.saturating_sub(Duration::from_secs(8));
/// Short, because the consumers' own backoff prolongs the outage.
const AGENT_DOWNTIME: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy)]
pub enum Role {
    Leader,
    Follower,
    NonVoter,
}

#[derive(Debug, Clone, Copy)]
pub enum Length {
    WithinMargin,
    BeyondMargin,
}

#[derive(Debug, Clone, Copy)]
pub enum Fault {
    KillServer(HostName),
    FreezeServer(Role),
    /// Agents can still reach the server.
    CutOffServer(Role),
    CutLinkToLeader(Role),
    DropPackets(Role, PacketLoss),
    LossyLinks,
    LoseQuorum(Length),
    KillAgent(HostName),
    CutOffNode(HostName, Length),
}

#[derive(Default)]
struct Damage {
    killed: Vec<HostName>,
    frozen: Vec<HostName>,
    /// Nodes that cannot renew their SVIDs.
    nodes: Vec<HostName>,
}

impl Fault {
    /// `doctor` is checked only if there is a `report`.
    pub fn run(self, site: &mut Site, report: Option<&mut Report>) -> Option<Exemption> {
        let leader = site.leader();
        let started_at = now();
        let damage = self.inject(site, leader);
        let down = [&damage.killed[..], &damage.frozen].concat();
        match (self, report) {
            (Self::KillAgent(_), _) => sleep(AGENT_DOWNTIME),
            (
                Self::LoseQuorum(Length::WithinMargin) | Self::CutOffNode(_, Length::WithinMargin),
                _,
            )
            | (_, None) => sleep(SHORT_OUTAGE),
            (Self::CutOffNode(node, _), Some(report)) => {
                sleep(SVID_TTL);
                doctor::check_unserved_node(site, node, report);
            }
            (_, Some(report)) => doctor::check_failing_servers(site, &down, report),
        }
        for host in damage.killed {
            site.cluster.start(host);
        }
        for host in damage.frozen {
            send_signal(site.cluster.pid(host), "CONT");
        }
        if down.is_empty() {
            let dropped = site.network.heal();
            // An idle agent may send nothing during a short outage.
            let may_be_idle = matches!(self, Self::CutOffNode(_, Length::WithinMargin));
            assert!(dropped > 0 || may_be_idle, "{self:?} dropped no packet");
        }
        Exemption::for_outage(damage.nodes, started_at, now())
    }

    fn inject(self, site: &mut Site, leader: HostName) -> Damage {
        let server = |role| match role {
            Role::Leader => leader,
            Role::Follower => VOTERS.into_iter().find(|name| *name != leader).unwrap(),
            Role::NonVoter => NON_VOTER,
        };
        let mut damage = Damage::default();
        match self {
            Self::KillServer(host) | Self::KillAgent(host) => damage.killed.push(host),
            Self::FreezeServer(role) => damage.frozen.push(server(role)),
            Self::CutOffServer(role) => site.cut_off(server(role)),
            Self::CutLinkToLeader(role) => site.network.separate(&[(leader, server(role))]),
            Self::DropPackets(role, loss) => site.network.drop_packets(server(role), loss),
            Self::LossyLinks => {
                for host in SERVERS {
                    site.network.drop_packets(host, PacketLoss::Percent(2));
                }
            }
            Self::LoseQuorum(_) => {
                damage.killed.extend(&VOTERS[1..]);
                damage.nodes.extend(NODES);
            }
            Self::CutOffNode(node, _) => {
                site.cut_off(node);
                damage.nodes.push(node);
            }
        }
        for host in &damage.killed {
            site.cluster.kill(host);
        }
        for host in &damage.frozen {
            send_signal(site.cluster.pid(host), "STOP");
        }
        damage
    }
}
