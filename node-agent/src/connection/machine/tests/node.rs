//! The calls of modelled nodes: enrolment, renewals, the replacement of tainted SVIDs, and uncached tokens.

use mintmark_proto::urgency::Urgency;

use super::{
    cpu::{Cost, cost},
    fleet::{Fleet, Job, Message, Ms, Release},
};
use crate::connection::machine::{CallId, CallKind};

const SVIDS_PER_NODE: usize = 10;
/// How often a node needs an uncached token, on average.
const TOKEN_INTERVAL: Ms = 180_000;
/// The rate at which the previous release replaces tainted SVIDs, whatever its capacity.
const SVIDS_PER_SECOND: usize = 150;
const STREAMS_WOKEN_AT_ONCE: usize = 8;
const RENEWALS: [Purpose; 2] = [Purpose::WorkloadSvids, Purpose::OwnSvid];

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Purpose {
    WorkloadSvids,
    OwnSvid,
    Token,
    /// A call that a test makes itself.
    Probe,
}

impl Purpose {
    pub const fn cost(self) -> Cost {
        match self {
            Self::WorkloadSvids => SVIDS_PER_NODE * cost::X509_SVID,
            Self::OwnSvid => cost::ATTESTATION,
            Self::Token => cost::TOKEN,
            Self::Probe => cost::REQUEST,
        }
    }

    const fn ttl(self) -> Ms {
        match self {
            Self::OwnSvid => 3_600_000,
            _ => 600_000,
        }
    }
}

#[derive(Clone, Copy)]
pub struct Call {
    pub id: CallId,
    pub purpose: Purpose,
    pub urgency: Urgency,
    /// Whether the steady state has the call's next request too.
    pub is_routine: bool,
}

/// The agent's SVID, or those of its workloads, which share a batch.
#[derive(Clone, Copy, Default)]
pub struct Svid {
    expires_at: Option<Ms>,
    due_at: Ms,
    is_tainted: bool,
    has_failed: bool,
}

impl Svid {
    pub const fn is_good(&self) -> bool {
        self.expires_at.is_some() && !self.is_tainted
    }
}

#[derive(Clone, Copy, Default, Debug)]
pub struct Service {
    pub tokens: usize,
    pub failed_tokens: usize,
    pub expiries: usize,
    /// Each costs a reconnection.
    pub routine_agent_renewals: usize,
}

impl Fleet {
    /// Spreads the renewals evenly, as in a fleet that has run for a long time.
    pub fn age_svids(&mut self) {
        for index in 0..self.agents.len() {
            for purpose in RENEWALS {
                let age =
                    purpose.ttl() / 2 * (index * 7_919 % self.agents.len()) / self.agents.len();
                self.store_svid(index, purpose, self.now + purpose.ttl() - age);
            }
        }
    }

    pub fn taint(&mut self) {
        for svid in self.agents.iter_mut().flat_map(|agent| &mut agent.svids) {
            svid.is_tainted = true;
        }
        for at in 0..self.servers.len() {
            for first in 0..STREAMS_WOKEN_AT_ONCE {
                let all = (first..self.agents.len()).step_by(STREAMS_WOKEN_AT_ONCE);
                let connected = all.filter(|index| self.agents[*index].server().unwrap_or(0) == at);
                self.announce_taint(at, connected.collect());
            }
        }
    }

    pub fn announce_taint(&mut self, at: usize, mut agents: Vec<usize>) {
        if let Some(agent) = agents.pop() {
            let job = Job::Taint(agent, agents);
            self.servers[at].cpu.spawn(job, cost::UPDATE, false);
        }
    }

    pub fn receive_taint(&mut self, index: usize) {
        let spread = self.agents.len() * SVIDS_PER_NODE * 1_000 / SVIDS_PER_SECOND;
        let delay = match self.release() {
            Release::Previous => self.random(spread),
            Release::Current => 0,
        };
        for svid in &mut self.agents[index].svids {
            if svid.is_tainted {
                svid.due_at = svid.due_at.min(self.now + delay);
            }
        }
        self.post(delay, index, Message::Review);
    }

    pub fn request_tokens(&mut self) {
        let agents = self.agents.len();
        for _ in (self.now - 1) * agents / TOKEN_INTERVAL..self.now * agents / TOKEN_INTERVAL {
            let index = self.random(agents);
            if self.agents[index].svid_version > 0 && !self.is_winding_down {
                self.start_call(
                    index,
                    CallKind::Authenticated,
                    Purpose::Token,
                    Urgency::Normal,
                    true,
                );
            }
        }
    }

    /// Starts the renewals that are due, and sends those again that have become more urgent.
    pub fn review(&mut self, index: usize) {
        if self.is_winding_down {
            return;
        }
        for purpose in RENEWALS {
            let svid = &mut self.agents[index].svids[purpose as usize];
            self.service.expiries +=
                usize::from(svid.expires_at.take_if(|at| *at <= self.now).is_some());
            let svid = *svid;
            let urgency = self.urgency(svid, purpose);
            let agent = &self.agents[index];
            let (kind, is_blocked) = match purpose {
                Purpose::OwnSvid => {
                    let workloads_go_first =
                        svid.is_tainted && agent.svids[0].is_tainted && !agent.svids[0].has_failed;
                    (CallKind::OwnSvid, workloads_go_first)
                }
                // A new node learns its entries from the stream.
                _ => (
                    CallKind::Authenticated,
                    svid.due_at == 0 && agent.server().is_none(),
                ),
            };
            let open = agent
                .calls
                .iter()
                .find(|call| call.purpose == purpose)
                .copied();
            let is_patient =
                |call: Call| call.urgency == Urgency::Background && call.urgency < urgency;
            if is_blocked || self.now < svid.due_at || !open.is_none_or(is_patient) {
                continue;
            }
            if let Some(call) = open {
                self.end_call(index, call.id, None);
            }
            self.start_call(index, kind, purpose, urgency, svid.is_good());
        }
    }

    fn urgency(&self, svid: Svid, purpose: Purpose) -> Urgency {
        match svid.expires_at {
            None => Urgency::Normal,
            Some(at) if at <= self.now + purpose.ttl() / 4 => Urgency::Expiring,
            Some(_) if self.release() == Release::Current => Urgency::Background,
            Some(_) if svid.is_tainted => Urgency::Normal,
            Some(_) => Urgency::Deferrable,
        }
    }

    /// An error has the server's retry hint, if any.
    pub fn record_result(
        &mut self,
        index: usize,
        purpose: Purpose,
        result: Result<(), Option<Ms>>,
    ) {
        let agent = &mut self.agents[index];
        match (purpose, result) {
            (Purpose::Probe, _) => {
                agent.call_result = Some(result.is_ok());
                match result {
                    _ if agent.svid_version > 0 => {}
                    Ok(()) => self.renew_identity(index),
                    // The caller does not back off, so that only the machine limits the attempts.
                    Err(hint) => self.post(hint.unwrap_or(100), index, Message::Enrol),
                }
            }
            (Purpose::Token, _) => {
                self.service.tokens += 1;
                self.service.failed_tokens += usize::from(result.is_err());
            }
            (_, Ok(())) => {
                if purpose == Purpose::OwnSvid {
                    self.service.routine_agent_renewals +=
                        usize::from(agent.svids[purpose as usize].is_good());
                    self.renew_identity(index);
                }
                self.store_svid(index, purpose, self.now + purpose.ttl());
                self.post(1, index, Message::Review);
            }
            (_, Err(hint)) => {
                let delay = hint.unwrap_or_else(|| 1_500 + self.random(1_500));
                let svid = &mut self.agents[index].svids[purpose as usize];
                svid.due_at = self.now + delay;
                svid.has_failed = true;
                self.post(delay, index, Message::Review);
            }
        }
    }

    fn store_svid(&mut self, index: usize, purpose: Purpose, expires_at: Ms) {
        let due_at = expires_at - purpose.ttl() / 2;
        self.agents[index].svids[purpose as usize] = Svid {
            expires_at: Some(expires_at),
            due_at,
            ..Svid::default()
        };
        for at in [due_at, expires_at - purpose.ttl() / 4, expires_at] {
            self.post(at - self.now, index, Message::Review);
        }
    }
}
