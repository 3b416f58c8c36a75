//! Assigns calls to links.
//!
//! A call uses the stream's link. If that fails or hangs, it uses another one, which the search provides, and the stream
//! follows. A call gives up once every server has failed it, and no fresh stream is on its way.

use std::time::Duration;

use mintmark_proto::urgency::Urgency;
use mintmark_runtime::backoff::Backoff;

use super::{Action, CallId, LinkId, Machine, Phase, Server, StreamHealth, Time};
use crate::connection::{
    failure::Failure,
    timing::{
        BACKGROUND_TIMEOUT, CALL_PATIENCE, CALL_TIMEOUT, LIVE_SERVER_PATIENCE, RECONNECTION_WAIT,
        RETRY,
    },
};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CallKind<A> {
    /// Needs the agent's SVID. It fails at once during a lasting outage, so that its caller can use a cached result.
    Authenticated,
    /// Obtains the agent's SVID. It waits for the next attempt at each server.
    OwnSvid,
    /// Like `Authenticated`, for a result that must come from this server.
    To(A),
}

#[derive(Debug)]
struct Request<A> {
    link: LinkId,
    address: A,
    sent_at: Time,
    /// Whether the stream has left its server as unhealthy.
    is_stranded: bool,
    /// `None` while the request is in flight.
    retry_at: Option<Time>,
    is_unavailable: bool,
    /// Whether its server has since ended the agent's wait for a fresh stream.
    has_server_recovered: bool,
}

impl<A> Request<A> {
    /// The refusal and the news of the recovery may arrive in either order.
    const fn is_refusal_outdated(&self) -> bool {
        self.is_unavailable && self.has_server_recovered
    }
}

#[derive(Debug)]
pub(super) struct Call<A> {
    kind: CallKind<A>,
    /// A server may park the request, so its delay means nothing.
    is_background: bool,
    requests: Vec<Request<A>>,
    failed_servers: Vec<A>,
    backoff: Backoff,
    next_request_at: Time,
    deadline: Time,
    is_denied: bool,
}

impl<A: Clone + Eq> Call<A> {
    fn may_use(&self, address: &A, has_svid: bool) -> bool {
        match &self.kind {
            CallKind::Authenticated => has_svid,
            CallKind::OwnSvid => true,
            CallKind::To(server) => has_svid && server == address,
        }
    }

    fn request_on(&self, link: LinkId) -> Option<&Request<A>> {
        self.requests.iter().find(|request| request.link == link)
    }

    fn in_flight(&self) -> impl Iterator<Item = &Request<A>> {
        self.requests.iter().filter(|one| one.retry_at.is_none())
    }

    /// Returns true if the budget must pay for another request. The check of a denial is free.
    fn would_duplicate(&self) -> bool {
        !self.is_denied && self.in_flight().any(|request| !request.is_stranded)
    }

    const fn timeout(&self) -> Duration {
        if self.is_background {
            BACKGROUND_TIMEOUT
        } else {
            CALL_TIMEOUT
        }
    }

    fn exclude(&mut self, address: &A) {
        if !self.failed_servers.contains(address) {
            self.failed_servers.push(address.clone());
        }
    }
}

enum Route<A> {
    Send(LinkId, A),
    Wait,
    GiveUp,
}

impl<A: Clone + Eq> Machine<A> {
    pub(super) fn start_call(&mut self, id: CallId, kind: CallKind<A>, urgency: Urgency) {
        let is_known_to_fail = |server: &&Server<A>| {
            kind != CallKind::OwnSvid
                && server.failures.last.is_some()
                && (!self.has_fresh_stream() || self.now < server.failures.retry_at)
        };
        let failed = self.servers.iter().filter(is_known_to_fail);
        let call = Call {
            failed_servers: failed.map(|server| server.address.clone()).collect(),
            kind,
            is_background: urgency == Urgency::Background,
            requests: Vec::new(),
            backoff: RETRY,
            next_request_at: self.now,
            deadline: self.now + CALL_TIMEOUT,
            is_denied: false,
        };
        self.calls.insert(id, call);
    }

    pub(super) fn fail_request(&mut self, id: CallId, link: LinkId, failure: Failure) {
        let jitter_seed = self.jitter_seed();
        let Some(call) = self.calls.get_mut(&id) else {
            return;
        };
        let Some(request) = call.requests.iter_mut().find(|one| one.link == link) else {
            return;
        };
        let delay = match failure {
            Failure::Overloaded(delay) => delay.max(call.backoff.next_delay(jitter_seed)),
            _ => call.backoff.next_delay(jitter_seed),
        };
        request.retry_at = Some(self.now + delay);
        request.is_unavailable = failure == Failure::Unavailable;
        call.next_request_at = self.now;
        if failure.ends_link() {
            return self.record_failure(link, failure);
        }
        let address = request.address.clone();
        call.exclude(&address);
        if matches!(failure, Failure::Denied(_)) && !call.is_denied {
            // Servers that failed earlier may have recovered, and can then contradict the denial.
            call.is_denied = true;
            call.requests
                .retain(|one| one.link == link || one.retry_at.is_none());
            call.failed_servers.retain(|server| *server == address);
            let deadline = self.cross_check_denial(&address);
            self.calls
                .entry(id)
                .and_modify(|call| call.deadline = deadline);
        } else if !self.has_svid && !call.is_denied {
            // There is no stream to reveal that a load balancer has picked an unhealthy server.
            self.record_failure(link, failure);
        }
    }

    pub(super) fn end_call(&mut self, id: CallId, link: Option<LinkId>) {
        let Some(call) = self.calls.remove(&id) else {
            return;
        };
        let overdue = call
            .in_flight()
            .find(|one| !call.is_background && one.sent_at + CALL_PATIENCE < self.now);
        match link {
            Some(_) => self.unanswered_link = None,
            None => self.unanswered_link = overdue.map(|one| one.link).or(self.unanswered_link),
        }
        let Some(index) = link.and_then(|link| self.server_of(link)) else {
            return;
        };
        let answered = link.and_then(|link| call.request_on(link));
        // Without a stream, there are no heartbeats to show that the server is busy.
        if !self.has_svid && answered.is_some_and(|one| one.sent_at + CALL_PATIENCE < self.now) {
            self.budget.record_slowness(self.now);
        }
        let server = &mut self.servers[index];
        if let Some(link) = server
            .link
            .as_mut()
            .filter(|link| link.phase == Phase::Ready)
        {
            (link.progress_at, link.has_responded) = (self.now, true);
        }
        if !matches!(call.kind, CallKind::To(_)) {
            self.preferred = Some(server.address.clone());
        }
    }

    pub(super) fn exclude_from_calls(&mut self, address: &A) {
        for call in self.calls.values_mut() {
            call.exclude(address);
        }
    }

    /// Called before the stream fails over to `address`. Calls that wait for an unhealthy server follow it.
    pub(super) fn repeat_stranded_calls(&mut self, link: LinkId, address: &A) {
        let health = self.stream().map(|(_, health)| health);
        for call in self.calls.values_mut() {
            for request in &mut call.requests {
                request.is_stranded |= request.link != link
                    && health.map_or(request.address != *address, |health| {
                        health != StreamHealth::Fresh
                    });
            }
            if !call.would_duplicate() {
                call.next_request_at = self.now;
            }
        }
    }

    /// Gives each call one more request at a server that has become fresh.
    pub(super) fn record_recovery(&mut self, link: LinkId) {
        for request in self.calls.values_mut().flat_map(|call| &mut call.requests) {
            request.has_server_recovered |= request.link == link;
        }
    }

    pub(super) fn route_calls(&mut self) {
        if self.calls.is_empty() {
            return;
        }
        let mut calls = std::mem::take(&mut self.calls);
        calls.retain(|id, call| {
            loop {
                match self.route(call) {
                    Route::Send(link, address) => self.send(*id, call, link, address),
                    Route::Wait => return true,
                    Route::GiveUp => {
                        self.actions.push(Action::GiveUp(*id));
                        return false;
                    }
                }
            }
        });
        self.calls = calls;
    }

    fn route(&self, call: &Call<A>) -> Route<A> {
        if self.has_passed(call.deadline) {
            return Route::GiveUp;
        }
        if !self.is_request_due(call) {
            return Route::Wait;
        }
        let mut links = self.connected_links(call);
        links.retain(|(_, address)| call.may_use(address, self.has_svid));
        let unused = links.iter().find(|(link, _)| {
            call.request_on(*link)
                .is_none_or(Request::is_refusal_outdated)
        });
        let is_exhausted = |server: &Server<A>| {
            !call.may_use(&server.address, self.has_svid)
                || call.failed_servers.contains(&server.address)
        };
        if unused.is_none()
            && call.in_flight().next().is_none()
            && self.servers.iter().all(is_exhausted)
        {
            if !self.awaits_reconnection(call) {
                return Route::GiveUp;
            }
            // The stream reports the recovery, so asking again would only add to the servers' load.
            if self.stream.is_some() {
                return Route::Wait;
            }
        }
        // While a silent server keeps the call waiting, the others may recover.
        let is_retry_due = |(link, _): &&(LinkId, &A)| {
            let retry_at = call.request_on(*link).and_then(|request| request.retry_at);
            !call.is_denied && retry_at.is_some_and(|time| self.has_passed(time))
        };
        let next = unused.or_else(|| links.iter().find(is_retry_due));
        next.map_or(Route::Wait, |&(link, address)| {
            Route::Send(link, address.clone())
        })
    }

    fn is_request_due(&self, call: &Call<A>) -> bool {
        self.has_passed(call.next_request_at)
            && (!call.would_duplicate() || self.has_passed(self.budget.optional_at()))
    }

    /// The failure of an address does not last if its server is restarting, busy or in an election, or if a load balancer
    /// picks another.
    fn awaits_reconnection(&self, call: &Call<A>) -> bool {
        let is_on_its_way = |server: &Server<A>| {
            server.link.is_some_and(|link| link.is_being_established())
                && server.failures.last != Some(Failure::TimedOut)
        };
        let expects_stream = || {
            !self.has_passed(self.fresh_at + RECONNECTION_WAIT)
                || self.stream.is_none() && self.budget.was_busy_recently(self.now)
        };
        call.kind == CallKind::Authenticated
            && !call.is_denied
            && !self.has_fresh_stream()
            && (expects_stream() || self.has_svid && self.servers.iter().any(is_on_its_way))
    }

    fn send(&mut self, id: CallId, call: &mut Call<A>, link: LinkId, address: A) {
        if call.requests.is_empty() {
            call.deadline = self.now + call.timeout();
        }
        if call.would_duplicate() {
            self.budget.spend(self.now);
        }
        // The caller cancels a parked request when it gets the next link.
        let cancels = call.is_background && !call.is_denied;
        call.requests
            .retain(|one| one.link != link && !(cancels && one.retry_at.is_none()));
        call.requests.push(Request {
            link,
            address,
            sent_at: self.now,
            is_stranded: false,
            retry_at: None,
            is_unavailable: false,
            has_server_recovered: false,
        });
        // All servers get the chance to contradict a denial.
        if !call.is_denied {
            call.next_request_at = if call.is_background {
                call.deadline
            } else if self.has_fresh_stream()
                && self.stream_link() == Some(link)
                && self.unanswered_link != Some(link)
            {
                self.now + LIVE_SERVER_PATIENCE
            } else {
                self.now + CALL_PATIENCE
            };
        }
        self.actions.push(Action::Send(id, link));
    }

    /// Returns the links that can carry a call, best first.
    fn connected_links(&self, call: &Call<A>) -> Vec<(LinkId, &A)> {
        let mut servers: Vec<_> = self.servers.iter().collect();
        servers.sort_by_key(|server| (!self.is_preferred(server), server.failures.last.is_some()));
        let others = servers.into_iter().filter_map(|server| {
            let link = server.link.filter(|link| link.is_connected())?;
            Some((link.id, &server.address))
        });
        let current = self.current_stream().map(|one| (one.link, &one.address));
        // Servers accept the previous SVID until they see the new one. Renewing it again would supersede the new one.
        let outdated = self
            .stream
            .iter()
            .filter(|one| one.is_outdated && call.kind != CallKind::OwnSvid);
        current
            .into_iter()
            .chain(others)
            .chain(outdated.map(|one| (one.link, &one.address)))
            .collect()
    }

    /// Returns true if a call is waiting for a link that this server could provide.
    pub(super) fn does_call_need(&self, server: &Server<A>) -> bool {
        self.any_call_for(server, |call| self.is_request_due(call))
    }

    /// Also counts calls that are retrying a failed server, which must not interrupt a slow handshake with this one.
    pub(super) fn may_call_need(&self, server: &Server<A>) -> bool {
        self.any_call_for(server, |call| {
            call.next_request_at <= self.now || call.backoff.consecutive_failures() > 0
        })
    }

    fn any_call_for(&self, server: &Server<A>, condition: impl Fn(&Call<A>) -> bool) -> bool {
        let is_match = |call| condition(call) && call.may_use(&server.address, self.has_svid);
        !self.calls.is_empty()
            && !self.has_stream_at(&server.address)
            && self.calls.values().any(is_match)
    }

    /// Returns true if a caller is waiting, and all of its requests have failed.
    pub(super) fn has_failed_call(&self) -> bool {
        self.calls.values().any(|call| {
            !call.is_background && !call.requests.is_empty() && call.in_flight().next().is_none()
        })
    }

    pub(super) fn has_denied_call(&self) -> bool {
        self.calls.values().any(|call| call.is_denied)
    }
}
