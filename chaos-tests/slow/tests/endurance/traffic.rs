//! Reads the clients' handshakes, and decides which failures are allowed.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::Deserialize;

use super::consumers::CONSUMERS;
use super::site::{HostName, MARGIN, NODES};

/// How long handshakes may continue to fail after a repair. Envoy and go-spiffe back off for up to this long.
const RECOVERY_MAX: Duration = Duration::from_secs(30);
/// Enough for each client to call each consumer.
const ROUND: Duration = Duration::from_secs(10);

/// The time since the Unix epoch, which is the clock that all processes share.
pub fn now() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
}

#[derive(Debug, Default, Deserialize)]
pub struct Handshake {
    at_ms: u64,
    pub client: String,
    pub server: String,
    pub consumer: String,
    pub authority: Option<String>,
    /// The remaining lifetime of the server's certificate.
    remaining_ms: Option<i64>,
    pub error: Option<String>,
}

impl Handshake {
    pub fn at(&self) -> Duration {
        Duration::from_millis(self.at_ms)
    }
}

/// A period in which some nodes need not have a valid SVID.
#[derive(Debug)]
pub struct Exemption {
    pub nodes: Vec<HostName>,
    pub from: Duration,
    pub repaired_at: Duration,
}

impl Exemption {
    /// Returns the part of an outage that exceeds the margin, if any.
    pub fn for_outage(
        nodes: Vec<HostName>,
        started_at: Duration,
        repaired_at: Duration,
    ) -> Option<Self> {
        let from = started_at + MARGIN;
        (from < repaired_at).then_some(Self {
            nodes,
            from,
            repaired_at,
        })
    }

    pub fn covers(&self, handshake: &Handshake) -> bool {
        let is_involved = |node: &HostName| *node == handshake.client || *node == handshake.server;
        self.nodes.iter().any(is_involved)
            && (self.from..self.repaired_at + RECOVERY_MAX).contains(&handshake.at())
    }
}

pub struct Traffic {
    results: BufReader<File>,
    partial_line: String,
    unreported: Vec<Handshake>,
}

impl Traffic {
    pub fn create(path: &Path) -> Self {
        File::create(path).unwrap();
        Self {
            results: BufReader::new(File::open(path).unwrap()),
            partial_line: String::new(),
            unreported: Vec::new(),
        }
    }

    fn read(&mut self) {
        while self.results.read_line(&mut self.partial_line).unwrap() > 0
            && self.partial_line.ends_with('\n')
        {
            self.unreported
                .push(serde_json::from_str(&self.partial_line).unwrap());
            self.partial_line.clear();
        }
    }

    /// Waits until every client and every consumer has succeeded since the last failure. Returns false on timeout.
    ///
    /// A consumer whose renewal is overdue does not count, because it would start the next episode without the margin.
    pub fn wait_for_recovery(&mut self) -> bool {
        let (since, started) = (now(), Instant::now());
        while started.elapsed() < RECOVERY_MAX + ROUND {
            std::thread::sleep(Duration::from_secs(1));
            self.read();
            let recent = self.unreported.iter().rev();
            let recent = recent.take_while(|one| one.error.is_none() && one.at() > since);
            let recent = recent.filter(|one| one.remaining_ms >= Some(MARGIN.as_millis() as i64));
            let (clients, servers): (BTreeSet<_>, BTreeSet<_>) = recent
                .map(|one| (&one.client, (&one.server, &one.consumer)))
                .unzip();
            let expected: usize = CONSUMERS.iter().map(|one| one.nodes.len()).sum();
            if clients.len() == NODES.len() && servers.len() == expected {
                return true;
            }
        }
        false
    }

    /// Returns the handshakes since the previous call.
    pub fn take(&mut self) -> Vec<Handshake> {
        self.read();
        std::mem::take(&mut self.unreported)
    }
}

#[test]
fn an_outage_exempts_only_its_own_nodes_and_only_beyond_the_margin() {
    let outage = |length| Exemption::for_outage(vec![NODES[0]], Duration::ZERO, length);
    assert!(outage(MARGIN).is_none());
    let exemption = outage(MARGIN * 2).unwrap();
    let covers = |server: &str, at: Duration| {
        exemption.covers(&Handshake {
            at_ms: at.as_secs() * 1000,
            server: server.to_owned(),
            ..Handshake::default()
        })
    };
    assert!(covers(NODES[0], MARGIN));
    assert!(!covers(NODES[1], MARGIN));
    assert!(!covers(NODES[0], MARGIN / 2));
    assert!(!covers(NODES[0], MARGIN * 2 + RECOVERY_MAX));
}
