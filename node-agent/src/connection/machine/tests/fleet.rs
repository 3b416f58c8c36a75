//! A discrete-event model of many machines and their servers.
//!
//! This module has the network and the faults. `cpu` and `cluster` model the servers' load, and `node` its sources.

use std::{collections::BTreeMap, time::Duration};

use mintmark_proto::urgency::Urgency;

use super::{
    cluster::{Cluster, Member, TICK},
    cpu::{Cpu, Lane, Work, cost},
    node::{Call, Purpose, Service, Svid},
};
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
/// The default quota of a server: half a core.
pub const QUOTA: usize = 500;

/// How the servers order their work.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Release {
    /// Release 0.6 ignores its CPU quota, and rotates at a fixed rate.
    Previous,
    #[default]
    Current,
}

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
    pub mode: Mode,
    pub cpu: Cpu,
    pub member: Member,
}

#[derive(Clone, Copy)]
enum RequestKind {
    Handshake { is_for_statement: bool },
    Stream,
    Measurement,
    Call(CallId, Purpose),
}

#[derive(Clone, Copy)]
pub struct Request {
    pub server: usize,
    pub lane: Lane,
    pub is_routine: bool,
    kind: RequestKind,
    agent: usize,
    link: LinkId,
    svid_version: usize,
    sent_at: Ms,
}

pub enum Job {
    Read(Request),
    Serve(Request),
    Refuse(Request),
    RaftTick(Ms),
    Commit(Ms),
    Heartbeats,
    ReportStaleness,
    /// Announces a taint to one agent, and then to the remaining ones.
    Taint(usize, Vec<usize>),
    Withdrawal(Ms),
}

struct Link {
    id: LinkId,
    server: usize,
    svid_version: usize,
    /// Identifies the open stream, so that the messages of a cancelled one are dropped.
    stream: Option<Ms>,
}

pub struct Agent {
    pub machine: Machine<usize>,
    /// Connections that were attempted.
    pub attempts: usize,
    pub requests: usize,
    pub is_denied: bool,
    /// Whether the last call succeeded, once it has ended.
    pub call_result: Option<bool>,
    pub calls: Vec<Call>,
    pub svids: [Svid; 2],
    /// 0 without an SVID.
    pub svid_version: usize,
    /// The servers reject earlier SVIDs than this one.
    presented_version: usize,
    last_call: u64,
    is_call_denied: bool,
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

    fn awaits(&self, request: &Request) -> bool {
        match request.kind {
            RequestKind::Call(id, _) => self.calls.iter().any(|call| call.id == id),
            RequestKind::Stream => self
                .link(request.link)
                .is_some_and(|link| link.stream == Some(request.sent_at)),
            _ => self.link(request.link).is_some(),
        }
    }

    fn link(&self, id: LinkId) -> Option<&Link> {
        self.links.iter().find(|link| link.id == id)
    }
}

pub enum Message {
    ToAgent(Event<usize>),
    OnStream(LinkId, Ms, Event<usize>),
    ToServer(Request),
    Response(CallId, LinkId, Option<Failure>),
    Review,
    Enrol,
}

#[derive(Default)]
pub struct Fleet {
    pub now: Ms,
    pub servers: Vec<Server>,
    pub agents: Vec<Agent>,
    pub cluster: Cluster,
    pub service: Service,
    pub has_load: bool,
    /// Whether the nodes have stopped starting calls.
    pub is_winding_down: bool,
    /// Whether a firewall drops all packets except those to the load balancer.
    is_behind_balancer: bool,
    /// The messages of each coming millisecond, with their agents.
    schedule: BTreeMap<Ms, Vec<(usize, Message)>>,
    next_message_at: Ms,
    random_state: u64,
}

impl Fleet {
    pub fn new(servers: usize, is_behind_balancer: bool, seed: u64) -> Self {
        let server = |_| Server {
            round_trip: 2,
            cpu: Cpu::new(QUOTA),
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
                requests: 0,
                is_denied: false,
                call_result: None,
                calls: Vec::new(),
                svids: Default::default(),
                svid_version: 0,
                presented_version: 0,
                last_call: 0,
                is_call_denied: false,
                links: Vec::new(),
                timer: None,
            });
            let addresses = order
                .into_iter()
                .chain(balancer)
                .map(|address| ServerAddress {
                    address,
                    may_be_balancer: address == BALANCER,
                    is_alternate: false,
                });
            self.step(index, Event::Servers(addresses.collect()));
            if has_svid {
                self.renew_identity(index);
            } else if self.has_load {
                // Even nodes that start together take a moment.
                let delay = 1 + self.random(3_000);
                self.post(delay, index, Message::Review);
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
        self.call_as(index, kind, Urgency::Normal);
    }

    /// Replaces the agent's previous call.
    pub fn call_as(&mut self, index: usize, kind: CallKind<usize>, urgency: Urgency) {
        self.agents[index].call_result = None;
        self.end_call(index, CallId(self.agents[index].last_call), None);
        self.start_call(index, kind, Purpose::Probe, urgency, false);
    }

    pub fn start_call(
        &mut self,
        index: usize,
        kind: CallKind<usize>,
        purpose: Purpose,
        urgency: Urgency,
        is_routine: bool,
    ) {
        let agent = &mut self.agents[index];
        agent.last_call += 1;
        let id = CallId(agent.last_call);
        agent.calls.push(Call {
            id,
            purpose,
            urgency,
            is_routine,
        });
        self.step(index, Event::CallStarted(id, kind, urgency));
    }

    pub fn end_call(&mut self, index: usize, id: CallId, link: Option<LinkId>) {
        self.agents[index].calls.retain(|call| call.id != id);
        self.step(index, Event::CallEnded(id, link));
    }

    pub fn renew_identity(&mut self, index: usize) {
        self.agents[index].svid_version += 1;
        self.step(index, Event::Identity { has_svid: true });
    }

    /// Changes the health of the agent's stream, if it was open at this server at the given time.
    pub fn report_health(&mut self, index: usize, server: usize, time: Ms, health: StreamHealth) {
        let agent = &self.agents[index];
        if let Some(stream) = &agent.machine.stream
            && stream.health != health
            && stream.opened_at <= millis(time)
            && agent.server() == Some(server)
        {
            self.step(index, Event::Stream(stream.link, health));
        }
    }

    pub fn set_all(&mut self, mode: Mode) {
        for server in 0..self.servers.len() {
            self.set_mode(server, mode);
        }
    }

    pub fn set_mode(&mut self, server: usize, mode: Mode) {
        self.servers[server].mode = mode;
        if mode == Mode::Stopped {
            self.restart_member(server);
            for job in self.servers[server].cpu.restart() {
                if let Job::Read(request) | Job::Serve(request) | Job::Refuse(request) = job {
                    self.respond(request, Some(Failure::Dropped));
                }
            }
        }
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
        self.service = Service::default();
        for server in &mut self.servers {
            server.handshakes = 0;
            server.cpu.spent = 0;
            server.cpu.spent_beyond_routine = 0;
            server.cpu.runnable_max = 0;
        }
    }

    pub fn is_served(&self, agent: &Agent) -> bool {
        let link = agent.machine.stream_link().and_then(|id| agent.link(id));
        agent.machine.has_fresh_stream()
            && link.is_some_and(|link| {
                link.svid_version == agent.svid_version
                    && self.servers[link.server].mode == Mode::Healthy
            })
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
        let end = self.now + duration;
        while self.now < end {
            self.skip_idle_time(end);
            self.now += 1;
            if self.next_message_at <= self.now {
                for (agent, message) in self.schedule.remove(&self.now).unwrap_or_default() {
                    self.deliver(agent, message);
                }
                self.next_message_at = self.schedule.keys().next().copied().unwrap_or(Ms::MAX);
            }
            if self.has_load {
                self.request_tokens();
                self.run_cluster();
            }
            for server in 0..self.servers.len() {
                self.run_server(server);
            }
        }
    }

    fn skip_idle_time(&mut self, end: Ms) {
        let is_quiet = !self.has_load || self.is_winding_down;
        if is_quiet && self.servers.iter().all(|one| one.cpu.is_idle()) {
            let next = (self.now + 1)
                .next_multiple_of(TICK)
                .min(self.next_message_at)
                .min(end);
            self.now = self.now.max(next.saturating_sub(1));
        }
    }

    pub fn post(&mut self, delay: Ms, agent: usize, message: Message) {
        let at = self.now + delay.max(1);
        self.schedule.entry(at).or_default().push((agent, message));
        self.next_message_at = self.next_message_at.min(at);
    }

    fn tell(&mut self, delay: Ms, agent: usize, event: Event<usize>) {
        self.post(delay, agent, Message::ToAgent(event));
    }

    fn deliver(&mut self, index: usize, message: Message) {
        let agent = &mut self.agents[index];
        match message {
            Message::ToAgent(Event::Timer) if agent.timer != Some(self.now) => {}
            Message::ToAgent(event) => self.step(index, event),
            Message::OnStream(id, stream, event) => {
                let mut links = agent.links.iter_mut();
                let Some(link) = links.find(|link| link.id == id && link.stream == Some(stream))
                else {
                    return;
                };
                let has_recovered =
                    !self.has_load && self.servers[link.server].mode == Mode::Healthy;
                let event = match event {
                    Event::Stream(..) if has_recovered => Event::Stream(id, StreamHealth::Fresh),
                    event => event,
                };
                link.stream.take_if(|_| matches!(event, Event::Failed(..)));
                self.step(index, event);
                if self.has_load {
                    self.review(index);
                }
            }
            Message::ToServer(request) => {
                let server = &mut self.servers[request.server];
                match (server.mode, request.kind) {
                    (Mode::Stopped, _) => self.respond(request, Some(Failure::Dropped)),
                    (Mode::ShedsHandshakes, RequestKind::Handshake { .. }) => {
                        self.tell(1_400, index, Event::Failed(request.link, Failure::Dropped));
                    }
                    (Mode::Frozen | Mode::Partitioned, RequestKind::Measurement) => {
                        self.tell(10_000, index, Event::Measured(request.link, None));
                    }
                    (
                        Mode::Frozen | Mode::Partitioned,
                        RequestKind::Stream | RequestKind::Call(..),
                    ) => {}
                    _ => server
                        .cpu
                        .spawn(Job::Read(request), cost::ARRIVAL, request.is_routine),
                }
            }
            Message::Response(call, link, failure) => {
                self.receive_response(index, call, link, failure)
            }
            Message::Review => self.review(index),
            Message::Enrol => self.call(index, CallKind::OwnSvid),
        }
    }

    /// Mirrors `ServerClient::call_as`.
    fn receive_response(
        &mut self,
        index: usize,
        id: CallId,
        link: LinkId,
        failure: Option<Failure>,
    ) {
        let agent = &mut self.agents[index];
        let Some(&call) = agent.calls.iter().find(|call| call.id == id) else {
            return;
        };
        let is_persistent = call.urgency == Urgency::Expiring || call.purpose == Purpose::Probe;
        let result = match failure {
            None => Ok(()),
            Some(Failure::Overloaded(hint)) if !is_persistent => Err(Some(hint.as_millis() as Ms)),
            Some(failure) => {
                agent.is_call_denied |= matches!(failure, Failure::Denied(_));
                return self.step(index, Event::RequestFailed(id, link, failure));
            }
        };
        self.end_call(index, id, Some(link));
        self.record_result(index, call.purpose, result);
    }

    fn run_server(&mut self, at: usize) {
        let server = &mut self.servers[at];
        if matches!(server.mode, Mode::Frozen | Mode::Partitioned) || !server.cpu.tick(self.now) {
            return;
        }
        while let Some(job) = self.servers[at]
            .cpu
            .run(|job| matches!(job, Job::Serve(one) if self.agents[one.agent].awaits(one)))
        {
            match job {
                Job::Read(request) => self.admit(request),
                Job::Serve(request) => self.serve(request),
                Job::Refuse(request) => {
                    let hint_max = if request.lane == Lane::Background {
                        30_000
                    } else {
                        10_000
                    };
                    let hint = millis(hint_max / 2 + self.random(hint_max / 2));
                    self.respond(request, Some(Failure::Overloaded(hint)));
                }
                Job::Taint(agent, remaining) => {
                    self.receive_taint(agent);
                    self.announce_taint(at, remaining);
                }
                job => self.finish_cluster_job(at, &job),
            }
        }
    }

    fn admit(&mut self, request: Request) {
        let cost = match request.kind {
            RequestKind::Measurement => return self.serve(request),
            RequestKind::Handshake { .. } => cost::HANDSHAKE,
            RequestKind::Stream => cost::REQUEST,
            RequestKind::Call(..) if self.servers[request.server].member.is_stale => {
                return self.serve(request);
            }
            RequestKind::Call(_, purpose) => purpose.cost(),
        };
        let work = Work {
            job: Job::Serve(request),
            cost,
            is_routine: request.is_routine,
        };
        self.servers[request.server]
            .cpu
            .enqueue(self.now, request.lane, work);
    }

    fn serve(&mut self, request: Request) {
        let server = &mut self.servers[request.server];
        let mode = if server.member.is_stale {
            Mode::Stale
        } else {
            server.mode
        };
        let presented = &mut self.agents[request.agent].presented_version;
        let failure = match request.kind {
            RequestKind::Handshake { is_for_statement } => {
                server.handshakes += 1;
                (is_for_statement && mode == Mode::ResetsAfterHandshake).then_some(Failure::Dropped)
            }
            // The agent reports the rejection of its previous SVID as a dropped link.
            _ if request.svid_version < *presented => Some(Failure::Dropped),
            RequestKind::Stream => {
                *presented = request.svid_version;
                failure_of(mode).filter(|_| mode != Mode::CannotIssue)
            }
            RequestKind::Call(..) if self.has_load && mode == Mode::Healthy => {
                return self.cluster.propose(request);
            }
            _ => failure_of(mode),
        };
        self.respond(request, failure);
    }

    pub fn respond(&mut self, request: Request, failure: Option<Failure>) {
        let delay = self.servers[request.server].round_trip / 2;
        let link = request.link;
        let message = match request.kind {
            RequestKind::Handshake { is_for_statement } => Message::ToAgent(match failure {
                Some(_) => Event::Failed(link, Failure::Dropped),
                None if is_for_statement => Event::Failed(link, Failure::StillUntrusted),
                None => Event::Connected(link),
            }),
            RequestKind::Stream => {
                let event = match failure {
                    None => Event::Stream(link, StreamHealth::Fresh),
                    Some(Failure::Unavailable) => Event::Stream(link, StreamHealth::Stale),
                    Some(failure) => Event::Failed(link, failure),
                };
                Message::OnStream(link, request.sent_at, event)
            }
            RequestKind::Measurement => {
                let round_trip = millis(self.now + delay - request.sent_at);
                Message::ToAgent(Event::Measured(
                    link,
                    failure.is_none().then_some(round_trip),
                ))
            }
            RequestKind::Call(call, _) => Message::Response(call, link, failure),
        };
        // The agent checks a denial with a statement.
        let trips = if matches!(failure, Some(Failure::Denied(_))) {
            3
        } else {
            1
        };
        self.post(delay * trips, request.agent, message);
    }

    fn step(&mut self, index: usize, event: Event<usize>) {
        if let Some(server) = self.agents[index].server() {
            self.servers[server].member.streams -= 1;
        }
        for action in self.agents[index].machine.step(millis(self.now), event) {
            self.perform(index, action);
        }
        if let Some(server) = self.agents[index].server() {
            self.servers[server].member.streams += 1;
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
                self.send(index, id, RequestKind::Stream, Lane::Stream, false);
            }
            Action::Measure(id) => {
                self.send(index, id, RequestKind::Measurement, Lane::Stream, false)
            }
            Action::Send(id, link) => {
                agent.requests += 1;
                let call = agent.calls.iter_mut().find(|call| call.id == id).unwrap();
                let lane = match call.urgency {
                    _ if agent.svid_version == 0 => Lane::Anonymous,
                    Urgency::Background if call.purpose == Purpose::OwnSvid => {
                        Lane::BackgroundOwnSvid
                    }
                    Urgency::Background => Lane::Background,
                    _ if call.purpose == Purpose::OwnSvid => Lane::Expiring,
                    Urgency::Expiring => Lane::Expiring,
                    Urgency::Normal => Lane::Normal,
                    Urgency::Deferrable => Lane::Deferrable,
                };
                let is_routine = std::mem::take(&mut call.is_routine);
                let kind = RequestKind::Call(id, call.purpose);
                self.send(index, link, kind, lane, is_routine);
            }
            Action::GiveUp(id) => {
                agent.is_denied |= agent.is_call_denied;
                let call = agent
                    .calls
                    .extract_if(.., |call| call.id == id)
                    .next()
                    .unwrap();
                self.record_result(index, call.purpose, Err(None));
            }
            Action::Deny(_) => agent.is_denied = true,
        }
    }

    fn set_stream(&mut self, agent: usize, id: LinkId, stream: Option<Ms>) {
        let mut links = self.agents[agent].links.iter_mut();
        links.find(|link| link.id == id).unwrap().stream = stream;
    }

    fn send(
        &mut self,
        agent: usize,
        link: LinkId,
        kind: RequestKind,
        lane: Lane,
        is_routine: bool,
    ) {
        let &Link {
            server,
            svid_version,
            ..
        } = self.agents[agent].link(link).unwrap();
        let request = Request {
            server,
            lane,
            is_routine,
            kind,
            agent,
            link,
            svid_version,
            sent_at: self.now,
        };
        // TCP has its own handshake.
        let trips = if lane == Lane::Handshake { 3 } else { 1 };
        self.post(
            self.servers[server].round_trip * trips / 2,
            agent,
            Message::ToServer(request),
        );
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
            svid_version: agent.svid_version,
            stream: None,
        });
        self.tell(round_trip, index, Event::Accepted(id));
        self.send(
            index,
            id,
            RequestKind::Handshake { is_for_statement },
            Lane::Handshake,
            false,
        );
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

const fn millis(time: Ms) -> Duration {
    Duration::from_millis(time as u64)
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
