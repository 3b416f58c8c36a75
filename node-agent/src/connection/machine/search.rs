//! The search: connects to the servers that the stream, a call or the survey needs, one after another, and abandons the
//! attempts that are no longer needed.

use super::{Action, Link, LinkId, Machine, Phase, Server, StreamHealth, Time};
use crate::connection::{
    failure::Failure,
    timing::{FAILOVER_STAGGER, LINK_TIMEOUT, STAGGER},
};

impl<A: Clone + Eq> Machine<A> {
    pub(super) fn search(&mut self) {
        for index in 0..self.servers.len() {
            self.advance_link(index);
        }
        while let Some(index) = self.next_to_connect() {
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
        let Some(stream) = self.current_stream() else {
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
                self.has_stream_at(&server.address) && !self.has_fresh_stream(),
                !self.is_preferred(server),
                server.is_alternate,
                self.distance(server),
            )
        })?;
        self.has_passed(self.next_attempt_at()).then_some(index)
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
        is_needed && self.has_passed(server.failures.retry_at)
    }

    fn next_attempt_at(&self) -> Time {
        // A server that is not asked cannot contradict a false denial.
        if self.denial.is_some() || self.has_denied_call() {
            return Time::ZERO;
        }
        let affordable_at = if self.is_settled() && !self.has_failed_call() {
            self.budget.optional_at()
        } else {
            self.budget.essential_at()
        };
        let head_starts = self
            .servers
            .iter()
            .filter_map(|server| self.head_start_end(server));
        head_starts.fold(affordable_at, Time::max)
    }

    /// Returns when this server's attempt has had its head start over the next one.
    fn head_start_end(&self, server: &Server<A>) -> Option<Time> {
        // A server that is known to be hung or unhealthy must not hide the recovery of another.
        let is_unhealthy = matches!(
            server.failures.last,
            Some(
                Failure::TimedOut | Failure::Unavailable | Failure::Superseded | Failure::Rejected
            )
        );
        let link = server.link.filter(|_| !is_unhealthy)?;
        let head_start = match (link.phase, self.stream()) {
            (Phase::Ready, _) => return None,
            (Phase::Dialing, Some((_, StreamHealth::Silent))) => {
                return Some(link.progress_at + FAILOVER_STAGGER);
            }
            (Phase::Dialing, _) => return Some(link.progress_at + STAGGER),
            // Its heartbeats show that the server is alive.
            (_, Some((address, StreamHealth::Fresh))) if *address == server.address => LINK_TIMEOUT,
            (Phase::Handshaking, _) => 2 * STAGGER,
            (Phase::FetchingStatement | Phase::OpeningStream, _) => 4 * STAGGER,
        };
        Some(self.budget.busy_until().max(link.progress_at + head_start))
    }

    pub(super) fn is_preferred(&self, server: &Server<A>) -> bool {
        self.preferred.as_ref() == Some(&server.address)
    }
}
