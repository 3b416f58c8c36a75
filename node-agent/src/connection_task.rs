//! The task that owns all connections to the servers. It performs the actions of [`Machine`], and reports the results.
//!
//! It chooses no server, repeats no attempt, and never waits for the disk.

use std::{collections::BTreeMap, future::poll_fn, io, sync::Arc, task::Poll, time::Duration};

use futures_util::{
    StreamExt as _,
    stream::{BoxStream, once},
};
use mintmark_identity::{entropy::draw_u64, spiffe_id::SpiffeId, tls::SvidSource as _};
use mintmark_runtime::{
    grpc::status::describe_with_causes, network::Address, sleep::sleep_until_or_forever,
    task::periodic::LoopWaker,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tonic::{Code, Status, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use self::connect::{Attempt, LinkError};
pub use self::{connect::Connector, dialer::Dialer};
use crate::{
    agent_svid::refusal::{CurrentServerRefusal, RefusalReason},
    code,
    connection::{
        Assignment, Command, Connection,
        address_book::Endpoint,
        failure::Failure,
        machine::{Action, CallId, Event, LinkId, Machine, StreamHealth},
        timing::{LINK_TIMEOUT, NEAR_MARGIN},
    },
    grpc_status::is_svid_rejected,
    pinning::is_key_mismatch,
    sync::{StreamEnd, UpdateStream},
};

mod connect;
mod dialer;

/// Number of health checks in a measurement. The fastest counts, since the others may have been queued.
const MEASUREMENT_SAMPLES: usize = 4;

pub struct ConnectionTask {
    pub connector: Connector,
    /// The reason why servers are rejecting the agent. Cleared as soon as any server accepts it.
    pub server_refusal: CurrentServerRefusal,
    /// Woken when a healthy server was reached.
    pub rotation_waker: LoopWaker,
    /// Whether a stream is open.
    pub connected: watch::Sender<bool>,
}

/// A result of the work on a link.
enum Outcome {
    Connected(Connection),
    Failed(LinkError),
    Event(Event<Endpoint>),
}

type Job<'a> = Option<BoxStream<'a, Outcome>>;

struct OpenLink<'a> {
    server: Endpoint,
    connection: Option<Connection>,
    /// Connects, or follows a stream.
    job: Job<'a>,
    measurement: Job<'a>,
}

struct Driver<'a> {
    task: &'a ConnectionTask,
    updates: &'a UpdateStream,
    machine: Machine<Endpoint>,
    started_at: Instant,
    svid_version: u64,
    agent_id: Option<SpiffeId>,
    links: BTreeMap<LinkId, OpenLink<'a>>,
    calls: BTreeMap<CallId, mpsc::UnboundedSender<Assignment>>,
    /// The last error of each server since the last fresh stream.
    errors: BTreeMap<Endpoint, (Failure, Status)>,
    has_logged_outage: bool,
}

impl ConnectionTask {
    /// Runs until it is dropped.
    pub async fn run(self, mut commands: mpsc::UnboundedReceiver<Command>) {
        let updates = &self.connector.updates;
        let addresses = &updates.servers.addresses;
        let mut address_changes = addresses.watch();
        address_changes.mark_changed();
        let mut bundle_changes = updates.trust.watch_bundle_changes();
        let mut driver = Driver {
            task: &self,
            updates,
            machine: Machine::new(draw_u64(&*updates.host.entropy), addresses.first_choice()),
            started_at: Instant::now(),
            svid_version: 0,
            agent_id: None,
            links: BTreeMap::new(),
            calls: BTreeMap::new(),
            errors: BTreeMap::new(),
            has_logged_outage: false,
        };
        loop {
            let wake_at = driver
                .machine
                .wake_at()
                .map(|time| driver.started_at + time);
            let event = tokio::select! {
                biased;
                Ok(()) = address_changes.changed() => Event::Servers(addresses.by_affinity()),
                Ok(()) = bundle_changes.changed() => {
                    driver.close_untrusted_links();
                    continue;
                }
                Some(command) = commands.recv() => driver.receive(command),
                (link, outcome) = next_outcome(&mut driver.links) => driver.record(link, outcome),
                () = sleep_until_or_forever(wake_at) => Event::Timer,
            };
            driver.step(event);
        }
    }
}

/// Polls the links in a fixed order, so that a simulation can be replayed. Cancel safe.
async fn next_outcome(links: &mut BTreeMap<LinkId, OpenLink<'_>>) -> (LinkId, Outcome) {
    poll_fn(|context| {
        for (id, link) in &mut *links {
            for job in [&mut link.job, &mut link.measurement] {
                match job.as_mut().map(|job| job.poll_next_unpin(context)) {
                    Some(Poll::Ready(Some(outcome))) => return Poll::Ready((*id, outcome)),
                    Some(Poll::Ready(None)) => *job = None,
                    Some(Poll::Pending) | None => {}
                }
            }
        }
        Poll::Pending
    })
    .await
}

impl<'a> Driver<'a> {
    fn receive(&mut self, command: Command) -> Event<Endpoint> {
        match command {
            Command::SetSvidVersion(version) => {
                let agent_id = self
                    .updates
                    .own_svid
                    .svid()
                    .map(|own| own.spiffe_id().clone());
                // The stream of another agent ID would deliver the wrong entries.
                if self.agent_id != agent_id {
                    self.agent_id = agent_id;
                    self.step(Event::Identity { has_svid: false });
                }
                self.svid_version = version;
                self.errors.clear();
                Event::Identity {
                    has_svid: version != 0,
                }
            }
            Command::StartCall(call, kind, urgency, assignments) => {
                self.calls.insert(call, assignments);
                Event::CallStarted(call, kind, urgency)
            }
            Command::Report(event) => {
                if let Event::CallEnded(call, _) = &event {
                    self.calls.remove(call);
                }
                event
            }
        }
    }

    fn record(&mut self, id: LinkId, outcome: Outcome) -> Event<Endpoint> {
        match (outcome, self.links.get_mut(&id)) {
            (Outcome::Event(event), _) => event,
            (Outcome::Connected(connection), Some(link)) => {
                self.errors.remove(&link.server);
                link.connection = Some(connection);
                Event::Connected(id)
            }
            (Outcome::Failed(LinkError { failure, status }), Some(link)) => {
                // The rejection of an earlier SVID says nothing about the current one.
                let is_current = link
                    .connection
                    .as_ref()
                    .is_none_or(|one| one.svid_version == self.svid_version);
                if let Some(status) = status.filter(|_| is_current) {
                    let server = link.server.clone();
                    self.record_error(server, failure, status);
                }
                Event::Failed(id, failure)
            }
            (_, None) => Event::Timer,
        }
    }

    fn record_error(&mut self, server: Endpoint, failure: Failure, status: Status) {
        tracing::debug!(%server, ?failure, reason = describe_with_causes(&status), "a server failed");
        let has_other_stream =
            self.machine.is_settled() && self.machine.stream().is_some_and(|(at, _)| *at != server);
        if is_svid_rejected(&status) && !has_other_stream {
            self.updates.request_new_svid(self.svid_version);
        }
        self.errors.insert(server, (failure, status));
    }

    /// A connection must not outlive the revocation of its server's authority, unless it delivered that revocation.
    fn close_untrusted_links(&mut self) {
        let (state, trusted) = (
            self.updates.cache.current(),
            self.updates.trust.current_authorities(),
        );
        let is_from_stream = state.cluster_authorities == Some(trusted);
        let exempt = self.machine.stream_link().filter(|_| is_from_stream);
        let untrusted = self.links.iter().filter_map(|(id, link)| {
            let tls = &link.connection.as_ref()?.tls;
            (exempt != Some(*id) && !self.task.connector.is_server(tls)).then_some(*id)
        });
        for link in Vec::from_iter(untrusted) {
            self.step(Event::Failed(link, Failure::Dropped));
        }
    }

    fn step(&mut self, event: Event<Endpoint>) {
        let before = self
            .machine
            .stream()
            .map(|(server, health)| (server.clone(), health));
        let was_settled = self.machine.is_settled();
        for action in self.machine.step(self.started_at.elapsed(), event) {
            self.perform(action);
        }
        if self.machine.stream() != before.as_ref().map(|(server, health)| (server, *health)) {
            self.publish_stream(before.map(|(_, health)| health));
        } else if self.machine.is_settled() && !was_settled {
            // The stream of a new SVID has replaced the previous one, at the same server.
            self.publish_stream(None);
        }
        if self.machine.is_cut_off() {
            self.report_outage();
        }
    }

    /// Returns `None` if the action's link or call has already ended.
    fn perform(&mut self, action: Action<Endpoint>) -> Option<()> {
        match action {
            Action::Connect {
                link,
                address,
                fetch_statement,
            } => {
                self.connect(link, address, fetch_statement);
            }
            Action::OpenStream(id) => {
                let link = self.links.get_mut(&id)?;
                let channel = link.connection.clone()?.channel;
                link.job = Some(follow_stream(
                    self.updates,
                    id,
                    link.server.name.clone(),
                    channel,
                ));
            }
            Action::CancelStream(id) => self.links.get_mut(&id)?.job = None,
            Action::Measure(id) => {
                let link = self.links.get_mut(&id)?;
                let measuring = timeout(LINK_TIMEOUT, measure(link.connection.clone()?.channel));
                let measured = once(measuring)
                    .map(move |result| Outcome::Event(Event::Measured(id, result.ok().flatten())));
                link.measurement = Some(measured.boxed());
            }
            Action::Close(id) => drop(self.links.remove(&id)),
            Action::Send(call, id) => {
                let connection = self.links.get(&id)?.connection.clone()?;
                self.calls.get(&call)?.send(Ok((id, connection))).ok()?;
            }
            Action::GiveUp(call) => self
                .calls
                .remove(&call)?
                .send(Err(self.outage_cause()))
                .ok()?,
            Action::Deny(denial) => self.updates.deny(denial),
        }
        Some(())
    }

    fn connect(&mut self, id: LinkId, server: Endpoint, fetch_statement: bool) {
        let attempt = Attempt::<'a> {
            connector: &self.task.connector,
            link: id,
            server: server.clone(),
            svid_version: self.svid_version,
        };
        let connecting = once(attempt.run(fetch_statement))
            .map(|result| result.map_or_else(Outcome::Failed, Outcome::Connected));
        let link = OpenLink {
            server,
            connection: None,
            job: Some(connecting.boxed()),
            measurement: None,
        };
        self.links.insert(id, link);
    }

    fn publish_stream(&mut self, previous: Option<StreamHealth>) {
        let (stream, metrics) = (self.machine.stream(), &self.updates.metrics);
        let is_fresh = matches!(stream, Some((_, StreamHealth::Fresh)));
        metrics.connected.set(i64::from(stream.is_some()));
        metrics.quorum_reachable.set(i64::from(is_fresh));
        self.task.connected.send_replace(stream.is_some());
        let Some((server, _)) = stream else { return };
        let last = self
            .updates
            .servers
            .stream_server
            .send_replace(Some(server.clone()));
        metrics
            .failovers
            .inc_by(u64::from(last.is_some_and(|last| last != *server)));
        self.task.server_refusal.set(None);
        self.has_logged_outage = false;
        if is_fresh && previous != Some(StreamHealth::Fresh) {
            self.errors.clear();
            self.task.rotation_waker.wake();
        }
    }

    /// Returns the error for a call that reached no server. It is never a denial, which only the machine confirms.
    fn outage_cause(&self) -> Status {
        let errors = self.errors.values();
        match errors
            .max_by_key(|(failure, status)| (failure.significance(), is_key_mismatch(status)))
        {
            Some((_, status)) if status.code() == Code::Unavailable => status.clone(),
            Some((_, status)) => Status::unavailable(describe_with_causes(status)),
            None => {
                let mut status = Status::unavailable(match self.svid_version {
                    0 => "no server has responded with an SVID for the agent yet",
                    _ => "no server responded in time",
                });
                status.set_source(Arc::new(io::Error::from(io::ErrorKind::TimedOut)));
                status
            }
        }
    }

    fn report_outage(&mut self) {
        let (cause, refusal) = (self.outage_cause(), &self.task.server_refusal);
        // The renewal of the agent's SVID would find the same problem, but much later.
        if is_key_mismatch(&cause)
            && refusal.get().is_none()
            && let Some(own) = self.updates.own_svid.svid()
        {
            let state = self.updates.cache.current();
            let reason = RefusalReason::trust_domain_key_mismatch(&state, own.spiffe_id());
            tracing::warn!(%reason, "cannot authenticate the servers");
            refusal.set(Some(reason));
        }
        if !std::mem::replace(&mut self.has_logged_outage, true) {
            tracing::warn!(
                code = %code::NO_SERVER, status = describe_with_causes(&cause),
                "no server is reachable; serving cached SVIDs to workloads. Check that the servers are running \
                 (`mintmark cluster status` on a server)"
            );
        }
    }
}

/// Reports the stream's health before it applies the first message, so a stream that is cancelled changes nothing.
fn follow_stream(
    updates: &UpdateStream,
    link: LinkId,
    server: Address,
    channel: Channel,
) -> BoxStream<'_, Outcome> {
    Box::pin(async_stream::stream! {
        let end = match Box::pin(updates.open(server, channel)).await {
            Ok(mut stream) => loop {
                yield Outcome::Event(Event::Stream(link, stream.health()));
                if let Err(end) = stream.follow_until_health_changes().await {
                    break end;
                }
            },
            Err(end) => end,
        };
        yield match end {
            StreamEnd::Reopen => Outcome::Event(Event::Reopen(link)),
            StreamEnd::Denied => Outcome::Event(Event::Identity { has_svid: false }),
            StreamEnd::Failed(status) => Outcome::Failed(status.into()),
        };
    })
}

/// Measures the round-trip time to a ready server. Behind a proxy, the time to connect would only measure the proxy.
async fn measure(channel: Channel) -> Option<Duration> {
    let (mut client, mut fastest) = (HealthClient::new(channel), Duration::MAX);
    for _ in 0..MEASUREMENT_SAMPLES {
        let started = Instant::now();
        let is_ready = match client.check(HealthCheckRequest::default()).await {
            Ok(response) => response.into_inner().status() == ServingStatus::Serving,
            // A proxy may not route health checks.
            Err(status) => status.code() == Code::Unimplemented,
        };
        fastest = fastest.min(is_ready.then(|| started.elapsed())?);
        if fastest <= NEAR_MARGIN {
            break;
        }
    }
    Some(fastest)
}
