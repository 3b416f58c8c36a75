//! A discrete-event model of many machines and their servers.
//!
//! Like a real server, a modelled one serves established connections first, queues handshakes in order of arrival, skips
//! clients that have left, and sheds those that have waited too long.

use std::{collections::VecDeque, time::Duration};

use crate::{
    cache::state::AgentDenial,
    connection::{
        failure::Failure,
        machine::{Action, CallId, CallKind, Event, LinkId, Machine, ServerAddress, StreamHealth},
        timing::RETRY_MAX,
    },
};

/// Time in milliseconds.
pub type Ms = usize;

pub const BALANCER: usize = 99;
/// The CPU time that a server needs for each step.
pub const HANDSHAKE_COST: Ms = 3;
pub const REQUEST_COST: Ms = 1;
/// How long a handshake may queue at the start of a burst, and under sustained load.
const BURST_WAIT: Ms = 4_200;
const SUSTAINED_WAIT: Ms = 1_400;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
    #[default]
    Healthy,
    /// Refuses connections.
    Stopped,
    /// The kernel accepts connections.
    Frozen,
    /// Packets are dropped.
    Partitioned,
    Stale,
    ShedsHandshakes,
    ResetsAfterHandshake,
    /// Sheds streams and calls with a retry hint.
    Overloaded,
    /// Its streams are fresh.
    CannotIssue,
    Bans,
    /// Its disk was reverted, so it does not know the agent's latest SVID.
    RejectsSvid,
}

#[derive(Default)]
pub struct Server {
    pub round_trip: Ms,
    pub handshakes: usize,
    pub requests: usize,
    mode: Mode,
    /// Each client, and when it is shed.
    queue: VecDeque<(usize, LinkId, Ms)>,
    congested_since: Ms,
    busy_until: Ms,
}

struct Link {
    id: LinkId,
    server: usize,
    is_for_statement: bool,
    /// Identifies the open stream, so that the messages of a cancelled one are dropped.
    stream: Option<Ms>,
}

pub struct Agent {
    pub machine: Machine<usize>,
    /// Connections that were attempted.
    pub attempts: usize,
    pub is_denied: bool,
    /// Whether the last call succeeded, once it has ended.
    pub call_result: Option<bool>,
    call: CallId,
    is_call_denied: bool,
    has_svid: bool,
    links: Vec<Link>,
    timer: Option<Ms>,
}

impl Agent {
    pub fn open_links(&self) -> usize {
        self.links.len()
    }

    /// The server of the stream, which differs from its address behind a load balancer.
    pub fn server(&self) -> Option<usize> {
        let stream = self.machine.stream.as_ref()?;
        self.link(stream.link).map(|link| link.server)
    }

    fn link(&self, id: LinkId) -> Option<&Link> {
        self.links.iter().find(|link| link.id == id)
    }
}

enum Message {
    ToAgent(Event<usize>),
    OnStream(LinkId, Ms, Event<usize>),
    Hello(LinkId),
    Response(CallId, LinkId),
    Enrol,
}

#[derive(Default)]
pub struct Fleet {
    pub now: Ms,
    pub servers: Vec<Server>,
    pub agents: Vec<Agent>,
    /// Whether a firewall drops all packets except those to the load balancer.
    is_behind_balancer: bool,
    /// The messages of each coming millisecond, with their agents.
    schedule: VecDeque<Vec<(usize, Message)>>,
    random_state: u64,
}

impl Fleet {
    pub fn new(servers: usize, is_behind_balancer: bool, seed: u64) -> Self {
        let server = |_| Server {
            round_trip: 2,
            ..Server::default()
        };
        Self {
            servers: (0..servers).map(server).collect(),
            is_behind_balancer,
            random_state: seed,
            ..Self::default()
        }
    }

    /// Starts agents at the same moment. Those without an SVID enrol.
    pub fn add_agents(&mut self, count: usize, has_svid: bool) {
        for index in self.agents.len()..self.agents.len() + count {
            let mut order = Vec::from_iter(0..self.servers.len());
            order.sort_by_cached_key(|_| self.random(1_000));
            let balancer = self.is_behind_balancer.then_some(BALANCER);
            let seed = self.random(usize::MAX) as u64;
            self.agents.push(Agent {
                machine: Machine::new(seed, balancer),
                attempts: 0,
                is_denied: false,
                call_result: None,
                call: CallId(0),
                is_call_denied: false,
                has_svid,
                links: Vec::new(),
                timer: None,
            });
            let addresses = order
                .into_iter()
                .chain(balancer)
                .map(|address| ServerAddress {
                    address,
                    may_be_balancer: address == BALANCER,
                });
            self.step(index, Event::Servers(addresses.collect()));
            if has_svid {
                self.step(index, Event::Identity { has_svid });
            } else {
                self.call(index, CallKind::OwnSvid);
            }
        }
    }

    pub fn random(&mut self, bound: usize) -> usize {
        self.random_state = self
            .random_state
            .wrapping_mul(2_862_933_555_777_941_757)
            .wrapping_add(3_037_000_493);
        (self.random_state >> 32) as usize % bound
    }

    pub fn call(&mut self, index: usize, kind: CallKind<usize>) {
        let agent = &mut self.agents[index];
        let (previous, call) = (agent.call, CallId(agent.call.0 + 1));
        (agent.call, agent.call_result) = (call, None);
        self.step(index, Event::CallEnded(previous, None));
        self.step(index, Event::CallStarted(call, kind));
    }

    pub fn set_all(&mut self, mode: Mode) {
        for server in 0..self.servers.len() {
            self.set_mode(server, mode);
        }
    }

    pub fn set_mode(&mut self, server: usize, mode: Mode) {
        self.servers[server].mode = mode;
        for index in 0..self.agents.len() {
            let links = self.agents[index].links.iter();
            let links = links.filter(|link| link.server == server);
            for (link, stream) in Vec::from_iter(links.map(|link| (link.id, link.stream))) {
                let (delay, health) = match mode {
                    Mode::Healthy | Mode::CannotIssue | Mode::Overloaded => {
                        (1, StreamHealth::Fresh)
                    }
                    // The last heartbeat arrived up to three seconds ago.
                    Mode::Frozen | Mode::Partitioned => {
                        (500 + self.random(3_000), StreamHealth::Silent)
                    }
                    Mode::Stale => (2_000, StreamHealth::Stale),
                    _ => {
                        self.tell(1, index, Event::Failed(link, Failure::Dropped));
                        continue;
                    }
                };
                if let Some(stream) = stream {
                    self.post(
                        delay,
                        index,
                        Message::OnStream(link, stream, Event::Stream(link, health)),
                    );
                }
            }
        }
    }

    pub fn reset_counts(&mut self) {
        self.agents.iter_mut().for_each(|agent| agent.attempts = 0);
        self.servers
            .iter_mut()
            .for_each(|server| (server.handshakes, server.requests) = (0, 0));
    }

    pub fn is_served(&self, agent: &Agent) -> bool {
        agent.machine.has_fresh_stream()
            && agent
                .server()
                .is_some_and(|server| self.servers[server].mode == Mode::Healthy)
    }

    /// Returns how long it takes until the condition has held for each agent.
    pub fn time_until(&mut self, condition: impl Fn(&Self, &Agent) -> bool) -> Ms {
        let started_at = self.now;
        for index in 0..self.agents.len() {
            while !condition(self, &self.agents[index]) {
                assert!(
                    self.now - started_at < 300_000,
                    "{:#?}",
                    self.agents[index].machine
                );
                self.run(10);
            }
        }
        self.now - started_at
    }

    pub fn run(&mut self, duration: Ms) {
        for _ in 0..duration {
            self.now += 1;
            for (agent, message) in self.schedule.pop_front().unwrap_or_default() {
                self.deliver(agent, message);
            }
            for server in 0..self.servers.len() {
                self.serve_queue(server);
            }
        }
    }

    fn post(&mut self, delay: Ms, agent: usize, message: Message) {
        if self.schedule.len() < delay {
            self.schedule.resize_with(delay, Vec::new);
        }
        self.schedule[delay - 1].push((agent, message));
    }

    fn tell(&mut self, delay: Ms, agent: usize, event: Event<usize>) {
        self.post(delay, agent, Message::ToAgent(event));
    }

    fn deliver(&mut self, index: usize, message: Message) {
        let agent = &mut self.agents[index];
        match message {
            Message::ToAgent(Event::Timer) if agent.timer != Some(self.now) => {}
            Message::ToAgent(event) => {
                agent.is_call_denied |=
                    matches!(event, Event::RequestFailed(.., Failure::Denied(_)));
                self.step(index, event);
            }
            Message::OnStream(id, stream, event) => {
                let mut links = agent.links.iter_mut();
                let Some(link) = links.find(|link| link.id == id && link.stream == Some(stream))
                else {
                    return;
                };
                let has_recovered = self.servers[link.server].mode == Mode::Healthy;
                let event = match event {
                    Event::Stream(..) if has_recovered => Event::Stream(id, StreamHealth::Fresh),
                    event => event,
                };
                link.stream.take_if(|_| matches!(event, Event::Failed(..)));
                self.step(index, event);
            }
            Message::Hello(id) => {
                let Some(link) = agent.link(id) else { return };
                let server = &mut self.servers[link.server];
                if server.queue.is_empty() {
                    server.congested_since = self.now;
                }
                let is_burst = self.now - server.congested_since < BURST_WAIT
                    && server.mode != Mode::ShedsHandshakes;
                let wait = if is_burst { BURST_WAIT } else { SUSTAINED_WAIT };
                server.queue.push_back((index, id, self.now + wait));
            }
            Message::Response(call, link) if call == agent.call && agent.call_result.is_none() => {
                agent.call_result = Some(true);
                let had_svid = std::mem::replace(&mut agent.has_svid, true);
                self.step(index, Event::CallEnded(call, Some(link)));
                if !had_svid {
                    self.step(index, Event::Identity { has_svid: true });
                }
            }
            Message::Response(..) => {}
            Message::Enrol => self.call(index, CallKind::OwnSvid),
        }
    }

    fn serve_queue(&mut self, at: usize) {
        while let Some(&(agent, id, shed_at)) = self.servers[at].queue.front() {
            let Server {
                mode,
                round_trip,
                busy_until,
                ..
            } = self.servers[at];
            match self.agents[agent]
                .link(id)
                .map(|link| link.is_for_statement)
            {
                None => {}
                Some(_) if matches!(mode, Mode::Frozen | Mode::Partitioned) => return,
                Some(_) if shed_at <= self.now || mode == Mode::Stopped => {
                    self.tell(round_trip / 2, agent, Event::Failed(id, Failure::Dropped));
                }
                Some(_) if busy_until > self.now || mode == Mode::ShedsHandshakes => return,
                Some(is_for_statement) => {
                    self.servers[at].handshakes += 1;
                    let event = match mode {
                        _ if !is_for_statement => Event::Connected(id),
                        Mode::ResetsAfterHandshake => Event::Failed(id, Failure::Dropped),
                        _ => Event::Failed(id, Failure::StillUntrusted),
                    };
                    let delay = self.work(at, HANDSHAKE_COST) - round_trip / 2;
                    self.tell(delay, agent, event);
                }
            }
            self.servers[at].queue.pop_front();
        }
    }

    /// Returns the time until the response arrives.
    fn work(&mut self, at: usize, cost: Ms) -> Ms {
        let server = &mut self.servers[at];
        server.busy_until = server.busy_until.max(self.now) + cost;
        server.busy_until - self.now + server.round_trip
    }

    fn step(&mut self, index: usize, event: Event<usize>) {
        let now = Duration::from_millis(self.now as u64);
        for action in self.agents[index].machine.step(now, event) {
            self.perform(index, action);
        }
        let agent = &mut self.agents[index];
        assert!(agent.links.len() <= agent.machine.servers.len() + 1);
        let timer = agent
            .machine
            .wake_at()
            .map(|at| at.as_nanos().div_ceil(1_000_000) as Ms);
        if std::mem::replace(&mut agent.timer, timer) != timer
            && let Some(at) = timer
        {
            self.tell(at - self.now, index, Event::Timer);
        }
    }

    fn perform(&mut self, index: usize, action: Action<usize>) {
        let agent = &mut self.agents[index];
        match action {
            Action::Connect {
                link,
                address,
                fetch_statement,
            } => self.connect(index, link, address, fetch_statement),
            Action::Close(id) => agent.links.retain(|link| link.id != id),
            Action::CancelStream(id) => self.set_stream(index, id, None),
            Action::OpenStream(id) => {
                self.set_stream(index, id, Some(self.now));
                let Some((delay, mode)) = self.request(index, id) else {
                    return;
                };
                let event = match (mode, failure_of(mode)) {
                    (Mode::Stale, _) => Event::Stream(id, StreamHealth::Stale),
                    (Mode::CannotIssue, _) | (_, None) => Event::Stream(id, StreamHealth::Fresh),
                    (_, Some(failure)) => Event::Failed(id, failure),
                };
                self.post(delay, index, Message::OnStream(id, self.now, event));
            }
            Action::Measure(id) => {
                let (delay, mode) = self.request(index, id).unwrap_or((10_000, Mode::Frozen));
                let round_trip =
                    (mode == Mode::Healthy).then(|| Duration::from_millis(delay as u64));
                self.tell(delay, index, Event::Measured(id, round_trip));
            }
            Action::Send(call, id) => {
                let Some((delay, mode)) = self.request(index, id) else {
                    return;
                };
                match failure_of(mode) {
                    Some(failure) => {
                        self.tell(delay, index, Event::RequestFailed(call, id, failure))
                    }
                    None => self.post(delay, index, Message::Response(call, id)),
                }
            }
            Action::GiveUp(_) => {
                agent.call_result = Some(false);
                agent.is_denied |= agent.is_call_denied;
                // The caller does not back off, so that only the machine limits the attempts.
                if !agent.has_svid {
                    self.post(100, index, Message::Enrol);
                }
            }
            Action::Deny(_) => agent.is_denied = true,
        }
    }

    fn set_stream(&mut self, agent: usize, id: LinkId, stream: Option<Ms>) {
        let mut links = self.agents[agent].links.iter_mut();
        links.find(|link| link.id == id).unwrap().stream = stream;
    }

    /// Returns the delay of the response, if there is one.
    fn request(&mut self, agent: usize, id: LinkId) -> Option<(Ms, Mode)> {
        let server = self.agents[agent].link(id).unwrap().server;
        self.servers[server].requests += 1;
        let mode = self.servers[server].mode;
        (!matches!(mode, Mode::Frozen | Mode::Partitioned))
            .then(|| (self.work(server, REQUEST_COST), mode))
    }

    fn connect(&mut self, index: usize, id: LinkId, address: usize, is_for_statement: bool) {
        let server = if address == BALANCER {
            self.pick_backend()
        } else {
            address
        };
        let agent = &mut self.agents[index];
        agent.attempts += 1;
        let Server {
            mode, round_trip, ..
        } = self.servers[server];
        if address != BALANCER && (self.is_behind_balancer || mode == Mode::Partitioned) {
            return self.tell(
                RETRY_MAX.as_millis() as Ms,
                index,
                Event::Failed(id, Failure::TimedOut),
            );
        }
        if address != BALANCER && mode == Mode::Stopped {
            return self.tell(round_trip, index, Event::Failed(id, Failure::Unreachable));
        }
        agent.links.push(Link {
            id,
            server,
            is_for_statement,
            stream: None,
        });
        self.tell(round_trip, index, Event::Accepted(id));
        self.post(round_trip * 3 / 2, index, Message::Hello(id));
    }

    /// Picks a healthy server, if there is one.
    fn pick_backend(&mut self) -> usize {
        let all = 0..self.servers.len();
        let healthy = Vec::from_iter(all.filter(|one| self.servers[*one].mode == Mode::Healthy));
        match healthy.len() {
            0 => self.random(self.servers.len()),
            count => healthy[self.random(count)],
        }
    }
}

const fn failure_of(mode: Mode) -> Option<Failure> {
    Some(match mode {
        Mode::Healthy => return None,
        Mode::Stale | Mode::CannotIssue => Failure::Unavailable,
        Mode::Overloaded => Failure::Overloaded(Duration::from_secs(3)),
        Mode::RejectsSvid => Failure::Superseded,
        Mode::Bans => Failure::Denied(AgentDenial::Banned),
        _ => Failure::Dropped,
    })
}
