//! One agent's push stream.
//!
//! The agent is reauthorized before every message, including the first (`StreamCaller`). The stream closes when the
//! connection's SVID is superseded, so that the agent reconnects with the new SVID. A ban or eviction is sent as the
//! final message, and only after it has been confirmed with a read index.

use std::time::Duration;

use async_stream::try_stream;
use mintmark_access::{AccessDenied, AgentCaller, AgentDenial, Caller};
use mintmark_fanout::acknowledgements::{ServedVersion, host_name};
use mintmark_fanout::large_updates::LargeUpdatePermit;
use mintmark_fanout::update::{
    AgentSyncState, AgentUpdate, ResumePoint, position_from_wire, position_to_wire,
};
use mintmark_fanout::{PushStreams, STALENESS_CHECK_INTERVAL, StreamSubscription};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::agent::v1::agent_message::{Acknowledge, Body as AgentBody};
use mintmark_proto::mintmark::agent::v1::server_message::Body;
use mintmark_queries::entry_delta::entry_count_of_agent;
use mintmark_runtime::sleep::sleep_until_or_forever;
use mintmark_signer::issuance::batch::LoadShedder as _;
use mintmark_state::State;
use tokio::time::Instant;
use tokio_stream::{Stream, StreamExt};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::epoch_conflict::has_conflicting_epoch;
use super::{MintmarkAgentService, resume_point};
use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::request::stream_caller::StreamCaller;

pub type ServerStream =
    std::pin::Pin<Box<dyn Stream<Item = Result<wire::ServerMessage, Status>> + Send>>;

/// Retry delay for an agent that has too many streams. Keep-alives close dead streams within twice this delay.
const STREAM_LIMIT_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The longest silence on a stream. An agent needs the rest of five seconds to get a withdrawal from another server.
pub const HEARTBEAT_INTERVAL_MS: u32 = 3_000;
/// Heartbeats are aligned to multiples of this period, so that an idle server wakes up once for many streams. A longer
/// period would make requests wait behind a large fleet's heartbeats.
const HEARTBEAT_ALIGNMENT_MS: u64 = 500;
/// The average interval at which this server's agents fetch the statement for a new bundle.
const STATEMENT_INTERVAL_MS: u32 = 30;

pub fn serve_push_stream(
    service: MintmarkAgentService,
    stream_caller: StreamCaller,
    caller: Caller,
    agent: AgentCaller,
    messages: Streaming<wire::AgentMessage>,
) -> ServerStream {
    // All steps except the idle wait are boxed, because the stream always occupies as much memory as its largest state.
    let opening = Box::pin(Session::open(
        service,
        stream_caller,
        caller,
        agent,
        messages,
    ));
    Box::pin(try_stream! {
        let (mut session, mut outgoing) = opening.await?;
        loop {
            // A busy stream needs heartbeats too, because they carry the time and prompt the agent's reports.
            if matches!(outgoing.last(), Some(Body::Heartbeat(_))) {
                session.schedule_heartbeat();
            }
            for body in outgoing {
                yield message(body);
            }
            // The response body only polls the stream again after it has forwarded the last slice.
            session.large_update = None;
            outgoing = match session.wait().await? {
                Wake::Change => Box::pin(session.next_messages()).await?,
                Wake::Heartbeat => vec![session.heartbeat()],
                Wake::End => break,
            };
        }
    })
}

type Outgoing = Vec<Body>;

/// The reason that an idle stream woke up.
enum Wake {
    Change,
    Heartbeat,
    End,
}

struct Session {
    guard: RequestGuard,
    push_streams: PushStreams,
    shutdown: CancellationToken,
    subscription: StreamSubscription,
    stream_caller: StreamCaller,
    agent: AgentCaller,
    begin: wire::agent_message::Begin,
    messages: Streaming<wire::AgentMessage>,
    sync_state: AgentSyncState,
    reported_stale: bool,
    large_update: Option<LargeUpdatePermit>,
    /// Whether the agent has been notified of its ban or eviction.
    is_finished: bool,
    heartbeat_at: Option<Instant>,
}

impl Session {
    async fn open(
        service: MintmarkAgentService,
        stream_caller: StreamCaller,
        caller: Caller,
        agent: AgentCaller,
        mut messages: Streaming<wire::AgentMessage>,
    ) -> Result<(Box<Self>, Outgoing), Status> {
        let begin = begin(&mut messages, &service.guard).await?;
        let resume_from = resume_point(&begin);
        let mut session = Box::new(Self {
            // Registered before the state is read, so that no change is missed.
            subscription: subscribe(&service.push_streams, &agent, &begin)?,
            shutdown: service.tasks.cancellation_token(),
            guard: service.guard,
            push_streams: service.push_streams,
            stream_caller,
            agent,
            begin,
            messages,
            sync_state: AgentSyncState::default(),
            reported_stale: false,
            large_update: None,
            is_finished: false,
            heartbeat_at: None,
        });
        // This is the only place where an agent can trigger a scan of all its entries on demand.
        let mut turn = session.guard.acquire_query_slot(&caller).await;
        session
            .guard
            .admission
            .admit_sync(&session.agent.id)
            .await
            .map_err(ApiError::from)?;
        session.check_room_to_open(resume_from)?;
        let resume = |state: &State, now| {
            let shared = session.push_streams.shared_update(state);
            let agent = &session.agent.id;
            let sync = AgentSyncState::new(&session.begin);
            turn.run_timed(|| sync.resume(state, shared, agent, resume_from, now))
        };
        let opened = session.stream_caller.read(&session.guard, resume).await;
        drop(turn);
        let read = match opened {
            Ok(opened) => {
                let (sync_state, news) = opened.map_err(|_| ApiError::ServerBehind)?;
                session.sync_state = sync_state;
                Ok(Some(news))
            }
            Err(error) => Err(error),
        };
        let mut outgoing = session.messages_for(read)?;
        if session.begin.wants_heartbeats && !session.is_finished {
            outgoing.push(session.heartbeat());
        }
        Ok((session, outgoing))
    }

    /// Sheds the request early if there is no capacity to send a full update, to avoid the cost of building it.
    fn check_room_to_open(&self, resume_from: Option<ResumePoint>) -> Result<(), ApiError> {
        let now = self.guard.host.clock.now();
        let size = self.guard.consensus.read(|state| {
            let seen = resume_from.and_then(|seen| seen.position_in(state));
            if seen.is_some_and(|seen| state.events_after(seen).is_ok()) {
                0
            } else {
                entry_count_of_agent(state, &self.agent.id, now)
            }
        });
        self.admit(size).map(drop)
    }

    fn admit(&self, size: usize) -> Result<Option<LargeUpdatePermit>, ApiError> {
        let admitted = self
            .push_streams
            .large_updates()
            .admit(&self.agent.id, size);
        admitted.map_err(|_| self.guard.admission.shed(1).into())
    }

    fn heartbeat(&self) -> Body {
        // A server whose own clock is wrong reports itself as stale.
        let now = (!self.reported_stale).then(|| self.guard.host.clock.now());
        Body::Heartbeat(wire::Heartbeat {
            interval_ms: HEARTBEAT_INTERVAL_MS,
            time_ms: now.map_or(0, Timestamp::unix_millis),
            accepts_reports: true,
        })
    }

    fn schedule_heartbeat(&mut self) {
        let now_ms = self.guard.host.clock.now().unix_millis().unsigned_abs();
        let delay_ms = u64::from(HEARTBEAT_INTERVAL_MS) - now_ms % HEARTBEAT_ALIGNMENT_MS;
        let at = Instant::now() + Duration::from_millis(delay_ms);
        self.heartbeat_at = self.begin.wants_heartbeats.then_some(at);
    }

    /// Records acknowledgements and reports until there is something to send, or the stream ends.
    async fn wait(&mut self) -> Result<Wake, Status> {
        while !self.is_finished {
            let incoming = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Err(ApiError::ShuttingDown.into()),
                // Checked first, because the agent may send messages indefinitely.
                () = self.subscription.wait_for_change() => return Ok(Wake::Change),
                () = sleep_until_or_forever(self.heartbeat_at) => return Ok(Wake::Heartbeat),
                incoming = self.messages.next() => incoming.transpose()?,
            };
            let Some(message) = incoming else { break };
            match &message.body {
                Some(AgentBody::Acknowledge(acknowledge)) => {
                    self.record_acknowledgement(acknowledge)
                }
                Some(AgentBody::Report(report)) => self
                    .subscription
                    .record_report(host_name(&self.begin), report),
                Some(AgentBody::Begin(_)) | None => Err(ApiError::invalid(
                    "body",
                    "is an unexpected or unknown message",
                ))?,
            }
        }
        Ok(Wake::End)
    }

    fn record_acknowledgement(&self, acknowledge: &Acknowledge) {
        let position = acknowledge.position.as_ref().map(position_from_wire);
        let served = ServedVersion {
            bundle_sequence: acknowledge.bundle_sequence,
            taint_cleared_up_to: position.filter(|_| acknowledge.holds_nothing_tainted),
            post_quantum: self.stream_caller.is_post_quantum(),
        };
        let queue = &self.guard.acknowledgements;
        queue.record_from_stream(&self.agent.id, served, &self.begin);
    }

    async fn next_messages(&mut self) -> Result<Outgoing, ApiError> {
        let next = |state: &State, now| {
            let shared = self.push_streams.shared_update(state);
            self.sync_state
                .next_update(state, shared, &self.agent.id, now)
        };
        let read = self.stream_caller.read(&self.guard, next).await;
        self.messages_for(read)
    }

    fn messages_for(
        &mut self,
        read: Result<Option<AgentUpdate>, ApiError>,
    ) -> Result<Outgoing, ApiError> {
        let news = match read {
            Ok(news) => news,
            Err(error) => {
                self.is_finished = true;
                return Ok(vec![last_message(&self.guard, error)?]);
            }
        };
        self.push_streams
            .count_visited(self.sync_state.take_entries_visited());
        self.large_update = self.admit(news.as_ref().map_or(0, AgentUpdate::size))?;
        let age = self.guard.consensus.time_since_quorum();
        let stale = self.push_streams.reports_stale(age);
        // Send the staleness status before the update, so that an agent looking for a better server can evaluate this
        // server immediately.
        let flipped = (stale != self.reported_stale).then(|| staleness(age, stale));
        self.reported_stale = stale;
        self.subscription.wake_at(self.next_deadline());
        let update = news.map(|news| {
            let agents = u32::try_from(self.push_streams.agent_count()).unwrap_or(u32::MAX);
            Body::Update(wire::Update {
                statement_spread_ms: agents.saturating_mul(STATEMENT_INTERVAL_MS),
                key_revocations: self.sync_state.take_key_revocations(&mut self.begin),
                ..news.into_wire()
            })
        });
        Ok(flipped.into_iter().chain(update).collect())
    }

    /// Returns the next time this stream must wake up, even if the state does not change.
    fn next_deadline(&self) -> Timestamp {
        let soon = self
            .guard
            .host
            .clock
            .now()
            .saturating_add(STALENESS_CHECK_INTERVAL);
        // If there is no valid SVID, the agent has just been told that its authority was revoked, and the stream must
        // be closed.
        let svid_expiry = self.stream_caller.svid_expiry().unwrap_or(soon);
        // The hub only reports staleness changes that it observes, and it may miss a brief one.
        let recheck = (self.reported_stale != self.push_streams.was_stale()).then_some(soon);
        let others = recheck
            .into_iter()
            .chain(self.sync_state.name_conflict_expiry());
        others.fold(svid_expiry, Timestamp::min)
    }
}

/// Returns the message that tells a banned or evicted agent to discard its identity. After any other error, the agent
/// should reconnect, possibly with a different SVID.
fn last_message(guard: &RequestGuard, error: ApiError) -> Result<Body, ApiError> {
    let banned = match &error {
        ApiError::Denied(AccessDenied::Agent { source, .. }) => match source {
            AgentDenial::Banned => true,
            AgentDenial::NotAttested => false,
            AgentDenial::Expired | AgentDenial::NotActive => return Err(error),
        },
        _ => return Err(error),
    };
    Ok(Body::Update(discard(guard, banned)))
}

fn subscribe(
    push_streams: &PushStreams,
    agent: &AgentCaller,
    begin: &wire::agent_message::Begin,
) -> Result<StreamSubscription, ApiError> {
    let subscription = push_streams.subscribe(&agent.id, host_name(begin));
    subscription.ok_or(ApiError::RateLimited {
        wait: STREAM_LIMIT_RETRY_DELAY,
    })
}

/// Reads the first message, which carries the agent's resume position.
async fn begin(
    messages: &mut Streaming<wire::AgentMessage>,
    guard: &RequestGuard,
) -> Result<wire::agent_message::Begin, Status> {
    let first = messages.next().await.transpose()?;
    let Some(AgentBody::Begin(begin)) = first.and_then(|message| message.body) else {
        return Err(ApiError::invalid("begin", "must be the first message").into());
    };
    let is_other = |state: &State| has_conflicting_epoch(&begin, state);
    if guard.consensus.read(is_other) {
        Err(ApiError::ServerBehind.into())
    } else {
        Ok(begin)
    }
}

fn message(body: Body) -> wire::ServerMessage {
    wire::ServerMessage { body: Some(body) }
}

fn staleness(age: Option<Duration>, stale: bool) -> Body {
    if stale {
        Body::Stale(wire::Stale {
            seconds: age.map_or(0, |age| age.as_secs()),
        })
    } else {
        Body::Fresh(wire::Fresh {})
    }
}

fn discard(guard: &RequestGuard, banned: bool) -> wire::Update {
    let position = guard.consensus.read(|state| state.position());
    wire::Update {
        position: Some(position_to_wire(position)),
        banned,
        evicted: !banned,
        ..Default::default()
    }
}
