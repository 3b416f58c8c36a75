//! The retry policy: what each kind of failure does to its link, its address and the search.

use super::{Action, FailureHistory, Link, LinkId, Machine, Phase, StreamHealth, Time};
use crate::connection::{
    failure::Failure,
    timing::{CONTRADICTION_TIMEOUT, LINK_TIMEOUT, RETRY_FIRST, RETRY_MAX, STAGGER, jittered},
};

/// A step that costs a handshake and rarely helps is repeated only once in this many failures.
const RARE_STEP_PERIOD: u32 = 8;

impl<A: Clone + Eq> Machine<A> {
    pub(super) fn forget_old_failures(&mut self) {
        for server in &mut self.servers {
            let has_failed = server.failures.backoff.consecutive_failures() > 0;
            if has_failed
                && server.link.is_none()
                && server.failures.retry_at + LINK_TIMEOUT < self.now
            {
                server.failures = FailureHistory::NONE;
            }
        }
    }

    pub(super) fn record_failure(&mut self, link: LinkId, failure: Failure) {
        let stream = self.detach_stream(link);
        if stream.as_ref().is_some_and(|stream| !stream.is_outdated) {
            self.search_at = self.after(RETRY_FIRST);
        }
        let Some(index) = self.server_of(link) else {
            return;
        };
        // Servers and proxies close old and idle connections, which says nothing about the next one.
        let has_served = match stream {
            Some(stream) => {
                stream.health == StreamHealth::Fresh && stream.opened_at + LINK_TIMEOUT <= self.now
            }
            None => self.servers[index]
                .link
                .is_some_and(|link| link.has_responded),
        };
        if has_served && failure == Failure::Dropped {
            self.close_link(index);
        } else {
            self.fail(index, failure);
        }
    }

    /// Handles the failure of a server's link.
    pub(super) fn fail(&mut self, index: usize, failure: Failure) {
        let Some(link) = self.servers[index].link else {
            return;
        };
        if self.needs_statement(index, link, failure) {
            self.close_link(index);
            return self.connect(index, true);
        }
        let count = self.back_off(index, link, failure);
        let server = &mut self.servers[index];
        let address = server.address.clone();
        let may_reach_another = server.may_be_balancer
            && !matches!(failure, Failure::Overloaded(_) | Failure::Superseded)
            && (count.is_power_of_two() || count.is_multiple_of(RARE_STEP_PERIOD));
        server.link = Some(Link {
            phase: Phase::Ready,
            progress_at: self.now,
            has_responded: true,
            ..link
        });
        if failure.ends_link() || may_reach_another {
            self.close_link(index);
        }
        self.exclude_from_calls(&address);
        self.exclude_from_survey(&address);
        let needs_stream = self.current_stream().is_none();
        let jitter_seed = self.jitter_seed();
        match failure {
            // Every server should say the same, and a new SVID is on its way.
            Failure::Superseded if needs_stream && count <= 2 => {
                return self.search_at = self.after(RETRY_MAX);
            }
            Failure::Dropped if link.has_queued(self.now) => {
                // A load balancer also does this during an outage, whose end must not go unnoticed.
                let pause_max = if self.servers[index].may_be_balancer {
                    jittered(RETRY_MAX, jitter_seed)
                } else {
                    Time::MAX
                };
                self.budget
                    .record_shedding(self.now, Time::ZERO..=pause_max, jitter_seed);
            }
            // The retry on this link goes first, because it needs no handshake.
            Failure::Overloaded(hint) if needs_stream => {
                self.budget.record_shedding(
                    self.now,
                    RETRY_MAX.min(hint + STAGGER)..=Time::MAX,
                    jitter_seed,
                );
            }
            // A fresh stream delivers a true denial itself.
            Failure::Denied(denial) if self.denial.is_none() && !self.has_fresh_stream() => {
                self.denial = Some((denial, self.cross_check_denial(&address)));
                self.search_at = self.now;
            }
            _ => {}
        }
        if self.preferred == Some(address) {
            let stream = self.stream().filter(|_| self.has_fresh_stream());
            self.preferred = stream.map(|(address, _)| address.clone());
        }
    }

    fn needs_statement(&mut self, index: usize, link: Link, failure: Failure) -> bool {
        let resets = &mut self.servers[index].failures.resets;
        match failure {
            Failure::Untrusted => true,
            // In TLS 1.3, a server rejects a certificate after the client has started to write. The resulting reset
            // can overtake the alert.
            Failure::Dropped if link.phase == Phase::OpeningStream && !link.has_responded => {
                *resets = resets.wrapping_add(1);
                *resets % RARE_STEP_PERIOD == 1
            }
            // The server serves clients without a certificate, so its resets are rejections.
            Failure::StillUntrusted => {
                *resets = 0;
                false
            }
            _ => false,
        }
    }

    /// Returns the number of consecutive failures.
    fn back_off(&mut self, index: usize, link: Link, failure: Failure) -> u32 {
        let jitter_seed = self.jitter_seed();
        let is_one_server = !self.servers[index].may_be_balancer;
        let earliest = match failure {
            Failure::Overloaded(delay) => self.now + delay,
            // The server's queue may be full, and even refusals are costly if a whole fleet retries at once.
            Failure::Dropped if is_one_server && link.is_being_established() => {
                self.after(RETRY_MAX)
            }
            _ => self.now,
        };
        let history = &mut self.servers[index].failures;
        // Time spent waiting for the server counts towards the delay.
        history.retry_at = earliest.max(link.progress_at + history.backoff.next_delay(jitter_seed));
        history.last = Some(failure);
        history.backoff.consecutive_failures()
    }

    /// Lets all other servers be asked at once, and returns their deadline. A server confirms a denial with a read index,
    /// but it could be faulty, and deleting an identity by mistake is costly.
    pub(super) fn cross_check_denial(&mut self, denier: &A) -> Time {
        // While the stream's denial is pending, the failures are the servers' responses to it.
        if self.denial.is_none() {
            for server in self.servers.iter_mut().filter(|one| one.address != *denier) {
                server.failures = FailureHistory::NONE;
            }
        }
        self.now + CONTRADICTION_TIMEOUT
    }

    /// Accepts a denial once most servers agree, or none can contradict it, so that a dead server cannot delay a ban.
    pub(super) fn confirm_denial(&mut self) {
        let Some((denial, deadline)) = self.denial else {
            return;
        };
        let others = || {
            self.servers
                .iter()
                .filter(|server| !self.has_stream_at(&server.address))
        };
        let voters = || others().filter(|server| !server.is_alternate);
        let denials =
            voters().filter(|server| matches!(server.failures.last, Some(Failure::Denied(_))));
        if denials.count() > (voters().count() / 2).max(1)
            || others().all(|server| server.failures.last.is_some())
            || self.has_passed(deadline)
        {
            self.set_identity(false);
            self.actions.push(Action::Deny(denial));
        }
    }
}
