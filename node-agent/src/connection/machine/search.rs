//! The search: connects to the servers that the stream, a call or the survey needs, one after another, and abandons the
//! attempts that are no longer needed.

use super::{Action, Link, LinkId, Machine, Phase, Server, StreamHealth, Time};
use crate::connection::{
    failure::Failure,
    timing::{CALL_PATIENCE, RETRY_MAX, STAGGER},
};

/// Addresses that have wasted this many handshakes in a row take turns, so that their number does not multiply the load.
const WASTED_HANDSHAKES_MAX: u32 = 2;

impl<A: Clone + Eq> Machine<A> {
    pub(super) fn search(&mut self) {
        for index in 0..self.servers.len() {
            self.advance_link(index);
        }
        while let Some(index) = self.next_to_connect() {
            if self.servers[index].failures.wasted_handshakes >= WASTED_HANDSHAKES_MAX {
                self.shared_retry_at = self.after(RETRY_MAX);
            }
            self.connect(index, false);
        }
    }

    pub(super) fn connect(&mut self, index: usize, fetch_statement: bool) {
        self.last_link += 1;
        let (link, server) = (LinkId(self.last_link), &mut self.servers[index]);
        server.link = Some(Link {
            id: link,
            phase: Phase::Dialing,
            progress_at: self.now,
            has_responded: false,
        });
        self.actions.push(Action::Connect {
            link,
            address: server.address.clone(),
            fetch_statement,
        });
        self.set_phase(index, Phase::Dialing);
    }

    fn advance_link(&mut self, index: usize) {
        let server = &self.servers[index];
        let Some(link) = server.link else { return };
        match (link.phase, self.is_stream_candidate(server)) {
            (Phase::Ready, true) => {
                if self.has_passed(self.search_at.max(server.failures.retry_at)) {
                    self.actions.push(Action::OpenStream(link.id));
                    self.set_phase(index, Phase::OpeningStream);
                }
            }
            (Phase::OpeningStream, false) => {
                self.actions.push(Action::CancelStream(link.id));
                self.set_phase(index, Phase::Ready);
            }
            (Phase::Ready, false) | (_, true) => {}
            // A server skips the handshake of a client that has left its queue.
            (_, false) => {
                if !self.may_call_need(server) && !self.is_survey_target(server) {
                    self.close_link(index);
                }
            }
        }
    }

    fn is_stream_candidate(&self, server: &Server<A>) -> bool {
        let Some(stream) = &self.stream else {
            return self.has_svid;
        };
        let is_other = server.address != stream.address;
        match stream.health {
            StreamHealth::Fresh => is_other && self.is_preferred(server),
            StreamHealth::Stale => is_other || server.may_be_balancer,
            // Only the connection may be broken.
            StreamHealth::Silent => true,
        }
    }

    fn next_to_connect(&self) -> Option<usize> {
        let servers = self.servers.iter().enumerate();
        let due = servers.filter(|(_, server)| server.link.is_none() && self.is_due(server));
        let (index, _) = due.min_by_key(|(_, server)| {
            (
                server.failures.retry_at,
                !(server.may_be_balancer && self.may_be_firewalled()),
                self.has_stream_at(&server.address),
                !self.is_preferred(server),
                self.distance(server),
            )
        })?;
        self.has_passed(self.head_start_end()).then_some(index)
    }

    /// Returns true if an address has not accepted its connection. A firewall may block all but the load balancer.
    fn may_be_firewalled(&self) -> bool {
        let mut links = self.servers.iter().filter_map(|server| server.link);
        links.any(|link| link.phase == Phase::Dialing)
    }

    fn is_due(&self, server: &Server<A>) -> bool {
        let is_needed = self.does_call_need(server)
            || self.is_survey_target(server)
            || self.is_stream_candidate(server) && self.has_passed(self.search_at);
        is_needed
            && self.has_passed(server.failures.retry_at)
            && (server.failures.wasted_handshakes < WASTED_HANDSHAKES_MAX
                || self.has_passed(self.shared_retry_at))
    }

    /// Returns when the attempts in progress have had their head start. It doubles with each step that their servers
    /// have completed, because one more attempt is then ever less likely to help.
    fn head_start_end(&self) -> Time {
        if self.denial.is_some() || self.has_denied_call() {
            return Time::ZERO;
        }
        let (mut latest, mut head_start) = (None, STAGGER);
        for server in &self.servers {
            let Some(link) = server.link else { continue };
            let factor = match (link.phase, server.failures.last) {
                // A server that is known to be hung or unhealthy must not hide the recovery of another.
                (Phase::Ready, _)
                | (
                    _,
                    Some(
                        Failure::TimedOut
                        | Failure::Unavailable
                        | Failure::Superseded
                        | Failure::Rejected,
                    ),
                ) => {
                    continue;
                }
                (Phase::Dialing, _) => 1,
                (Phase::Handshaking, _) => 2,
                (Phase::FetchingStatement | Phase::OpeningStream, _) => 4,
            };
            head_start = (head_start * factor).min(CALL_PATIENCE);
            let extra = match link.phase {
                Phase::Dialing => Time::ZERO,
                _ => server.extra_patience,
            };
            latest = latest.max(Some(link.progress_at + extra));
        }
        latest.map_or(Time::ZERO, |latest| latest + head_start)
    }

    pub(super) fn is_preferred(&self, server: &Server<A>) -> bool {
        self.preferred.as_ref() == Some(&server.address)
    }
}
