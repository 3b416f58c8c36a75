//! Decides which connections the agent has, as a pure function of state, event and time. `docs/design/agent-connections.md`
//! has the diagram.
//!
//! - A *link* is one connection. The update stream has one, and each address has at most one other.
//! - The stream, the calls and the survey only state which servers they need. `search` opens all links, within `budget`.
//! - A stream is kept until a better one has delivered its first message, so neither a false alarm nor a new SVID
//!   disconnects anything.
//! - An agent with a fresh stream to its best server sets no timer.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use mintmark_proto::urgency::Urgency;
use mintmark_runtime::backoff::Backoff;

pub use self::calls::CallKind;
use self::{budget::Budget, calls::Call, survey::Survey};
use super::{
    failure::Failure,
    timing::{BUSY_STEP, CALL_PATIENCE, LINK_TIMEOUT, RETRY, RETRY_FIRST, jittered},
};
use crate::cache::state::AgentDenial;

mod budget;
mod calls;
mod retry;
mod search;
mod survey;

/// Monotonic time since the machine was created.
pub type Time = Duration;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct LinkId(u64);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct CallId(pub u64);

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerAddress<A> {
    pub address: A,
    /// Whether another connection to this address might reach another server.
    pub may_be_balancer: bool,
    /// Whether this is a further IP address of a name. It has no vote on a denial, since it may be the same server.
    pub is_alternate: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamHealth {
    Fresh,
    /// The server reports that it has lost contact with the leader.
    Stale,
    /// The server has missed a heartbeat.
    Silent,
}

#[derive(Debug)]
pub enum Event<A> {
    /// All addresses, in the order in which this agent prefers equally near servers.
    Servers(Vec<ServerAddress<A>>),
    /// The agent's SVID has changed, which closes all links. If there is a new one, the stream's link stays until it is
    /// replaced.
    Identity {
        has_svid: bool,
    },
    /// The server accepted the TCP connection.
    Accepted(LinkId),
    /// An unverified handshake is complete, and the statement has been requested.
    StatementRequested(LinkId),
    /// The server is authenticated.
    Connected(LinkId),
    /// A stream delivered its first message, or its health changed. It is followed unless the machine cancels it.
    Stream(LinkId, StreamHealth),
    /// The agent closed its stream, and needs another on the same link.
    Reopen(LinkId),
    Failed(LinkId, Failure),
    /// The round-trip time, or `None` if the server is not ready.
    Measured(LinkId, Option<Duration>),
    CallStarted(CallId, CallKind<A>, Urgency),
    RequestFailed(CallId, LinkId, Failure),
    /// The call got its response on this link, or was abandoned.
    CallEnded(CallId, Option<LinkId>),
    /// [`Machine::wake_at`] has passed.
    Timer,
}

#[derive(PartialEq, Eq, Debug)]
pub enum Action<A> {
    Connect {
        link: LinkId,
        address: A,
        fetch_statement: bool,
    },
    OpenStream(LinkId),
    CancelStream(LinkId),
    Measure(LinkId),
    /// Requests in flight may still complete.
    Close(LinkId),
    Send(CallId, LinkId),
    GiveUp(CallId),
    /// The agent is banned or evicted, and no server has contradicted that.
    Deny(AgentDenial),
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Dialing,
    Handshaking,
    FetchingStatement,
    Ready,
    OpeningStream,
}

#[derive(Clone, Copy, Debug)]
struct Link {
    id: LinkId,
    phase: Phase,
    progress_at: Time,
    /// Whether the server has responded to a request, and so has accepted the agent's certificate.
    has_responded: bool,
}

impl Link {
    const fn is_connected(&self) -> bool {
        matches!(self.phase, Phase::Ready | Phase::OpeningStream)
    }

    /// The kernel accepts connections even for a hung server, so only the steps after that depend on its load.
    const fn is_being_established(&self) -> bool {
        matches!(self.phase, Phase::Handshaking | Phase::FetchingStatement)
    }

    fn has_queued(&self, now: Time) -> bool {
        self.is_being_established() && self.progress_at + BUSY_STEP < now
    }
}

/// The recent failures of one address.
#[derive(Clone, Copy, Debug)]
struct FailureHistory {
    last: Option<Failure>,
    backoff: Backoff,
    retry_at: Time,
    /// Connections that ended between the handshake and the first response, since the last statement.
    resets: u32,
}

impl FailureHistory {
    const NONE: Self = Self {
        last: None,
        backoff: RETRY,
        retry_at: Time::ZERO,
        resets: 0,
    };
}

#[derive(Debug)]
struct Server<A> {
    address: A,
    may_be_balancer: bool,
    is_alternate: bool,
    link: Option<Link>,
    failures: FailureHistory,
    /// The last round-trip time, and when it was measured.
    round_trip: Option<(Duration, Time)>,
}

#[derive(Debug)]
struct Stream<A> {
    link: LinkId,
    address: A,
    health: StreamHealth,
    opened_at: Time,
    /// Whether its link presented an earlier SVID of the agent.
    is_outdated: bool,
}

/// The connection state of one agent. `A` is the type of an address.
#[derive(Debug)]
pub struct Machine<A> {
    servers: Vec<Server<A>>,
    has_svid: bool,
    stream: Option<Stream<A>>,
    /// The address to try first. If the stream is elsewhere, it moves there.
    preferred: Option<A>,
    /// No stream is requested before this time.
    search_at: Time,
    /// When the agent last had a fresh stream.
    fresh_at: Time,
    budget: Budget,
    /// A denial, and when it takes effect unless a server contradicts it.
    denial: Option<(AgentDenial, Time)>,
    calls: BTreeMap<CallId, Call<A>>,
    /// The link on which a caller has given up waiting. The next call is less patient, or it would give up too.
    unanswered_link: Option<LinkId>,
    survey: Survey<A>,
    last_link: u64,
    random_state: u64,
    now: Time,
    wake_at: Cell<Option<Time>>,
    actions: Vec<Action<A>>,
}

impl<A: Clone + Eq> Machine<A> {
    #[must_use]
    pub const fn new(seed: u64, first_choice: Option<A>) -> Self {
        Self {
            servers: Vec::new(),
            has_svid: false,
            stream: None,
            preferred: first_choice,
            search_at: Time::ZERO,
            fresh_at: Time::ZERO,
            budget: Budget::FULL,
            denial: None,
            calls: BTreeMap::new(),
            unanswered_link: None,
            survey: Survey::IDLE,
            last_link: 0,
            random_state: seed,
            now: Time::ZERO,
            wake_at: Cell::new(None),
            actions: Vec::new(),
        }
    }

    /// Returns the actions that must be performed before the next event. Events about closed links are ignored.
    pub fn step(&mut self, now: Time, event: Event<A>) -> Vec<Action<A>> {
        self.now = now;
        self.wake_at.set(None);
        if self.has_fresh_stream() {
            self.fresh_at = now;
        }
        self.forget_old_failures();
        self.apply(event);
        self.expire_links();
        self.confirm_denial();
        self.advance_survey();
        self.route_calls();
        self.search();
        std::mem::take(&mut self.actions)
    }

    /// When the machine needs an [`Event::Timer`].
    #[must_use]
    pub fn wake_at(&self) -> Option<Time> {
        self.wake_at.get()
    }

    /// The server and the health of the update stream.
    #[must_use]
    pub fn stream(&self) -> Option<(&A, StreamHealth)> {
        let stream = self.stream.as_ref()?;
        Some((&stream.address, stream.health))
    }

    #[must_use]
    pub fn stream_link(&self) -> Option<LinkId> {
        self.stream.as_ref().map(|stream| stream.link)
    }

    /// Returns true if there is no stream, and all addresses have failed for longer than a server needs to restart.
    #[must_use]
    pub fn is_cut_off(&self) -> bool {
        let has_failed = |server: &Server<A>| {
            server.failures.last == Some(Failure::TimedOut)
                || server.failures.backoff.consecutive_failures() >= 3
        };
        self.has_svid && self.stream.is_none() && self.servers.iter().all(has_failed)
    }

    fn apply(&mut self, event: Event<A>) {
        match event {
            Event::Servers(addresses) => self.set_servers(addresses),
            Event::Identity { has_svid } => self.set_identity(has_svid),
            Event::Accepted(link) => {
                self.budget.spend(self.now);
                self.record_progress(link, Phase::Handshaking);
            }
            Event::StatementRequested(link) => self.record_progress(link, Phase::FetchingStatement),
            Event::Connected(link) => self.record_progress(link, Phase::Ready),
            Event::Stream(link, health) => self.record_health(link, health),
            Event::Reopen(link) => match self.server_of(link) {
                Some(index) => self.set_phase(index, Phase::Ready),
                None => drop(self.detach_stream(link)),
            },
            Event::Failed(link, failure) => self.record_failure(link, failure),
            Event::Measured(link, round_trip) => self.record_measurement(link, round_trip),
            Event::CallStarted(call, kind, urgency) => self.start_call(call, kind, urgency),
            Event::RequestFailed(call, link, failure) => self.fail_request(call, link, failure),
            Event::CallEnded(call, link) => self.end_call(call, link),
            Event::Timer => {}
        }
    }

    fn set_servers(&mut self, addresses: Vec<ServerAddress<A>>) {
        let mut previous = std::mem::take(&mut self.servers);
        for new in addresses {
            let known = previous.iter().position(|one| one.address == new.address);
            let known = known.map(|index| previous.swap_remove(index));
            self.servers.push(Server {
                address: new.address,
                may_be_balancer: new.may_be_balancer,
                is_alternate: new.is_alternate,
                link: known.as_ref().and_then(|known| known.link),
                round_trip: known.as_ref().and_then(|known| known.round_trip),
                failures: known.map_or(FailureHistory::NONE, |known| known.failures),
            });
        }
        let removed = previous.into_iter().filter_map(|server| server.link);
        self.actions
            .extend(removed.map(|link| Action::Close(link.id)));
        self.schedule_survey();
    }

    fn set_identity(&mut self, has_svid: bool) {
        (self.has_svid, self.denial, self.search_at) = (has_svid, None, Time::ZERO);
        if has_svid {
            self.budget.grant_handshake(self.now);
        }
        let kept = self.stream.take_if(|_| has_svid);
        self.replace_stream(kept.map(|stream| Stream {
            is_outdated: true,
            ..stream
        }));
        // The previous SVID may have caused the failures.
        for server in &mut self.servers {
            server.failures = FailureHistory::NONE;
        }
    }

    /// Closes all other links.
    fn replace_stream(&mut self, stream: Option<Stream<A>>) {
        let previous = std::mem::replace(&mut self.stream, stream);
        self.actions
            .extend(previous.map(|old| Action::Close(old.link)));
        for index in 0..self.servers.len() {
            self.close_link(index);
        }
    }

    fn record_progress(&mut self, link: LinkId, phase: Phase) {
        let Some(index) = self.server_of(link) else {
            return;
        };
        // The report of an earlier step may arrive late.
        if self.servers[index]
            .link
            .is_some_and(|link| link.is_connected())
        {
            return;
        }
        if self.servers[index]
            .link
            .is_some_and(|link| link.has_queued(self.now))
        {
            self.budget.record_slowness(self.now);
        }
        self.set_phase(index, phase);
        // The server is running, so it is the best guess if the agent's SVID changes next.
        if phase != Phase::Handshaking && self.preferred.is_none() && !self.has_fresh_stream() {
            self.preferred = Some(self.servers[index].address.clone());
        }
    }

    fn record_health(&mut self, link: LinkId, health: StreamHealth) {
        if health == StreamHealth::Fresh && !self.has_fresh_stream() {
            self.record_recovery(link);
        }
        if let Some(index) = self.server_of(link) {
            // A stale server is better than none, but no reason to move.
            if health != StreamHealth::Fresh && self.stream.is_some() {
                self.actions.push(Action::CancelStream(link));
                return self.fail(index, Failure::Unavailable);
            }
            self.adopt_stream(index, link, health);
        }
        let Some(stream) = self.stream.as_mut().filter(|stream| stream.link == link) else {
            return;
        };
        let previous = std::mem::replace(&mut stream.health, health);
        if previous == StreamHealth::Silent && health != previous {
            self.budget.record_slowness(self.now);
        }
        self.preferred = (health == StreamHealth::Fresh).then(|| stream.address.clone());
        match health {
            StreamHealth::Fresh => {
                self.denial = None;
                self.search_at = Time::ZERO;
            }
            StreamHealth::Stale => self.search_at = self.after(RETRY_FIRST),
            // A fleet's false alarms would delay more heartbeats, and so sustain the overload that caused them.
            StreamHealth::Silent => self.search_at = self.budget.busy_until(),
        }
    }

    fn adopt_stream(&mut self, index: usize, link: LinkId, health: StreamHealth) {
        self.budget.end_pause();
        let server = &mut self.servers[index];
        // The backoff remains, in case the stream ends again at once.
        (server.link, server.failures.last) = (None, None);
        let stream = Stream {
            link,
            address: server.address.clone(),
            health,
            opened_at: self.now,
            is_outdated: false,
        };
        if health == StreamHealth::Fresh {
            self.repeat_stranded_calls(link, &stream.address);
            self.replace_stream(Some(stream));
        } else {
            self.stream = Some(stream);
        }
        self.schedule_survey();
        if self.budget.was_busy_recently(self.now) {
            self.postpone_survey();
        }
    }

    /// Returns the link of an ended stream to its server, and returns the stream.
    fn detach_stream(&mut self, link: LinkId) -> Option<Stream<A>> {
        let stream = self.stream.take_if(|stream| stream.link == link)?;
        let mut servers = self.servers.iter_mut();
        match servers.find(|one| one.address == stream.address && one.link.is_none()) {
            Some(server) if !stream.is_outdated => {
                server.link = Some(Link {
                    id: link,
                    phase: Phase::Ready,
                    progress_at: self.now,
                    has_responded: true,
                });
            }
            _ => self.actions.push(Action::Close(link)),
        }
        Some(stream)
    }

    fn expire_links(&mut self) {
        for index in 0..self.servers.len() {
            let Server { link, failures, .. } = self.servers[index];
            let Some(link) = link else { continue };
            // A link outlasts the backoff of its address, so that the retry needs no handshake.
            let expires_at =
                (link.progress_at + LINK_TIMEOUT).max(failures.retry_at + CALL_PATIENCE);
            if !self.has_passed(expires_at) {
                continue;
            }
            if link.phase == Phase::Ready {
                self.close_link(index);
            } else {
                self.fail(index, Failure::TimedOut);
            }
        }
    }

    fn set_phase(&mut self, index: usize, phase: Phase) {
        if let Some(link) = &mut self.servers[index].link {
            (link.phase, link.progress_at) = (phase, self.now);
            self.wake_by(self.now + LINK_TIMEOUT);
        }
    }

    fn close_link(&mut self, index: usize) {
        if let Some(link) = self.servers[index].link.take() {
            self.actions.push(Action::Close(link.id));
        }
    }

    /// Returns the index of the link's server, unless the link is closed or carries the stream.
    fn server_of(&self, link: LinkId) -> Option<usize> {
        let mut servers = self.servers.iter();
        servers.position(|server| matches!(server.link, Some(own) if own.id == link))
    }

    fn has_stream_at(&self, address: &A) -> bool {
        matches!(&self.stream, Some(stream) if stream.address == *address)
    }

    fn has_fresh_stream(&self) -> bool {
        matches!(&self.stream, Some(stream) if stream.health == StreamHealth::Fresh)
    }

    /// Returns the stream, unless it must be replaced because the agent has a new SVID.
    fn current_stream(&self) -> Option<&Stream<A>> {
        self.stream.as_ref().filter(|stream| !stream.is_outdated)
    }

    /// Returns true if the agent needs no other stream.
    #[must_use]
    pub fn is_settled(&self) -> bool {
        self.has_fresh_stream() && self.current_stream().is_some()
    }

    /// Returns true if `time` has come, and otherwise arranges a timer for it. A decision that waits for a time
    /// therefore cannot miss it.
    fn has_passed(&self, time: Time) -> bool {
        if time <= self.now {
            return true;
        }
        self.wake_by(time);
        false
    }

    fn wake_by(&self, time: Time) {
        if self.wake_at.get().is_none_or(|wake_at| time < wake_at) {
            self.wake_at.set(Some(time));
        }
    }

    /// Returns the time after 50 to 100% of `delay`.
    fn after(&mut self, delay: Duration) -> Time {
        self.now + jittered(delay, self.jitter_seed())
    }

    /// A linear congruential generator is enough, because jitter uses only the high bits.
    const fn jitter_seed(&mut self) -> u64 {
        let product = self.random_state.wrapping_mul(6_364_136_223_846_793_005);
        self.random_state = product.wrapping_add(1);
        self.random_state
    }
}

#[cfg(test)]
mod tests;
