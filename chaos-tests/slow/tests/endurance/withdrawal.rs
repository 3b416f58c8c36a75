//! Withdraws an agent, an entry or an authority, and times the effect on the consumers of one node.
//!
//! go-spiffe's `X509Source` keeps its own SVID until it expires, so its loss of an identity is observed on a Workload API
//! stream. Everything else is observed through handshakes.

use std::io::{BufRead as _, BufReader, Lines};
use std::process::{Child, ChildStdout, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::fault::network::PacketLoss;

use super::consumers::{CONSUMERS, GO_SPIFFE};
use super::report::Report;
use super::site::{DNS_NAME, HostName, Site, VOTERS};
use super::traffic::{Exemption, now};

const PROBE_SVID: &str = "probe-svid";
/// Agents spread these renewals over 10 s.
const RENEWAL_AFTER_TAINT: Duration = Duration::from_secs(13);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    Agent,
    Entry,
    Authority,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Condition {
    Healthy,
    /// The node's server loses contact with the other servers just before the withdrawal.
    ServerCutOff,
    /// The same, and the packets between that server and the node are dropped too.
    ServerSilent,
}

#[derive(Debug, Clone, Copy)]
pub struct Withdrawal {
    pub subject: Subject,
    pub condition: Condition,
    pub node: HostName,
}

impl Withdrawal {
    pub fn title(self) -> String {
        let action = match self.subject {
            Subject::Agent => "Ban",
            Subject::Entry => "DeleteEntry",
            Subject::Authority => "RevokeAuthority",
        };
        format!("{action}({:?}, {:?})", self.node, self.condition)
    }

    pub fn run(self, site: &mut Site, report: &mut Report) -> Option<Exemption> {
        let command = self.prepare(site);
        let probes = self.start_probes(site);
        let own_server = site.server_of(self.node);
        let other_server = VOTERS.into_iter().find(|name| *name != own_server).unwrap();
        match self.condition {
            Condition::Healthy => {}
            Condition::ServerCutOff => site.cut_off(own_server),
            Condition::ServerSilent => site
                .network
                .drop_packets(own_server, PacketLoss::Everything),
        }
        let limit = match self.condition {
            Condition::Healthy => Duration::from_secs(1),
            Condition::ServerCutOff | Condition::ServerSilent => {
                // A command that is sent during an election may have an unknown outcome.
                site.wait_until_issuing(other_server);
                Duration::from_secs(5)
            }
        };
        let sent_at = now();
        site.administer_on(Some(other_server), &command);
        let returned_at = now();
        let delays = probes.map(|(name, probe)| {
            // An earlier failure is not an effect of the command.
            let withdrawn_at = probe.finish().filter(|at| *at >= sent_at);
            (name, withdrawn_at.map(|at| at.saturating_sub(returned_at)))
        });
        report.add_withdrawal(returned_at - sent_at, &delays, limit);
        if self.condition != Condition::Healthy {
            assert!(site.network.heal() > 0, "no packet was dropped");
            site.wait_until_issuing(own_server);
        }
        match self.subject {
            Subject::Agent => {
                site.cluster.kill(self.node);
                site.cluster.delete_data(self.node);
                site.administer(&format!("agent delete node/{}", self.node));
                site.enrol(self.node);
            }
            Subject::Entry => site.register(self.node),
            Subject::Authority => return None,
        }
        Some(Exemption {
            nodes: vec![self.node],
            from: sent_at,
            repaired_at: now(),
        })
    }

    /// Returns the command that withdraws the subject.
    fn prepare(self, site: &Site) -> String {
        // A taint activates the successor without waiting for consumers to trust it.
        if self.subject == Subject::Authority {
            if find_authority(site, "published").is_none() {
                site.administer("authority prepare x509");
            }
            std::thread::sleep(Duration::from_secs(2));
        }
        let authority = mint_probe_svid(site);
        match self.subject {
            Subject::Agent => {
                // Resolving a node name waits for unreachable servers, which would give the agent time to fail over.
                let agent = site.administer(&format!("agent show node/{}", self.node));
                format!("agent ban {}", agent["id"].as_str().unwrap())
            }
            Subject::Entry => format!("entry delete {}", self.node),
            Subject::Authority => {
                site.administer(&format!("authority taint {authority}"));
                site.wait_until_issuing(VOTERS[0]);
                // After the renewals, only the probe's SVID depends on the authority.
                std::thread::sleep(RENEWAL_AFTER_TAINT);
                format!("authority revoke {authority}")
            }
        }
    }

    fn start_probes(self, site: &Site) -> [(&'static str, Probe); 3] {
        let svid = site.path(PROBE_SVID).display().to_string();
        let start = |arguments: &[&str]| Probe::start(site, self.node, arguments);
        CONSUMERS.map(|consumer| {
            let address = consumer.address(site, self.node);
            let probe = match self.subject {
                Subject::Authority => start(&["client", &address, &svid]),
                _ if consumer.name == GO_SPIFFE.name => start(&["stream"]),
                _ => start(&["server", &address, &svid]),
            };
            (consumer.name, probe)
        })
    }
}

fn find_authority(site: &Site, state: &str) -> Option<String> {
    let listed = site.administer("authority list");
    let mut authorities = listed.as_array().unwrap().iter();
    let found = authorities.find(|one| one["kind"] == "x509" && one["state"] == state)?;
    found["id"].as_str().map(str::to_owned)
}

/// Returns the ID of the authority that signed the SVID.
fn mint_probe_svid(site: &Site) -> String {
    let active = || find_authority(site, "active").unwrap();
    let (id, directory) = (site.workload_id(), site.path(PROBE_SVID));
    loop {
        let before = active();
        site.administer(&format!(
            "x509 mint --spiffe-id {id} --dns-name {DNS_NAME} --write {}",
            directory.display()
        ));
        if active() == before {
            return before;
        }
    }
}

/// A probe of `endurance_peer.go`, which limits its own running time.
struct Probe {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Probe {
    fn start(site: &Site, node: HostName, arguments: &[&str]) -> Self {
        let mut command = site.command(node, &site.programs.peer);
        let mut child = command
            .args(arguments)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let output = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut probe = Self { child, output };
        let first = probe.output.next().map(Result::unwrap);
        assert_eq!(
            first.as_deref(),
            Some("ready"),
            "{arguments:?} fails before the withdrawal"
        );
        probe
    }

    /// Returns when the withdrawal took effect, if it did.
    fn finish(mut self) -> Option<Duration> {
        self.child.wait().unwrap();
        Some(Duration::from_millis(
            self.output.next()?.unwrap().parse().unwrap(),
        ))
    }
}
