//! One agent's push stream.
//!
//! Always: the agent is looked at again before every message, the first one too (`StreamCaller`). The stream
//! ends when the agent's SVID of this connection is no longer its current one, so that it reconnects with
//! the new one; a ban or an eviction is its last message, sent only when a read index confirms it.
//!
//! Not here: what an update holds (`fanout::update`).

use std::time::Duration;

use async_stream::try_stream;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::agent::v1::server_message::Body;
use tokio_stream::{Stream, StreamExt};
use tonic::{Status, Streaming};

use super::epoch_conflict::has_conflicting_epoch;
use super::{MintmarkAgentService, resume_position};
use crate::fanout::acknowledgements::{ServedVersion, host_name};
use crate::fanout::update::{AgentSyncState, position_from_wire, position_to_wire};
use crate::fanout::{PushStreams, StreamSubscription};
use crate::policy::{AccessDenied, AgentCaller, AgentDenial, Caller};
use crate::request::error::ApiError;
use crate::request::stream_caller::StreamCaller;
use crate::request::{LEADER_SILENCE_MAX, RequestGuard};
use crate::state::State;

/// What the method returns.
pub type ServerStream =
    std::pin::Pin<Box<dyn Stream<Item = Result<wire::ServerMessage, Status>> + Send>>;

/// When an agent with too many streams may try again: those that were lost have ended by then.
const STREAM_LIMIT_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How often staleness and the agent's standing are looked at when nothing else happens.
const STALENESS_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub fn serve_push_stream(
    service: MintmarkAgentService,
    mut stream_caller: StreamCaller,
    caller: Caller,
    agent: AgentCaller,
    mut messages: Streaming<wire::AgentMessage>,
) -> ServerStream {
    Box::pin(try_stream! {
        let gate = &service.guard;
        let begin = begin(&mut messages, gate).await?;
        let resume_from = resume_position(&begin);
        // Registered before the state is read, so that nothing falls between.
        let subscription = subscribe(&service.push_streams, &agent, &begin)?;
        let mut turn = gate.acquire_query_slot(&caller).await;
        let begin_at = |state: &State, now| AgentSyncState::resume(state, &agent.id, resume_from, now);
        let open = |state: &State, now| turn.run_timed(|| begin_at(state, now));
        let opened = match stream_caller.read(gate, open).await {
            Ok(opened) => opened.map_err(|_| ApiError::ServerBehind)?,
            Err(error) => {
                yield last_message(gate, error)?;
                return;
            }
        };
        drop(turn);
        let (mut told, news) = opened;
        // Before the first update, so that an agent that seeks a better server knows this one at once.
        let age = gate.consensus.time_since_quorum();
        let mut stale = is_stale(age);
        if stale {
            yield message(staleness(age, stale));
        }
        yield message(Body::Update(news.into_wire()));
        let mut schedule = tokio::time::interval(STALENESS_CHECK_INTERVAL);
        schedule.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let token = service.tasks.cancellation_token();
        loop {
            // `?` and `yield` are for outside of the macro.
            let next = tokio::select! {
                biased;
                () = token.cancelled() => WakeReason::End,
                () = subscription.wait_for_change() => WakeReason::Look,
                // Checked before the agent's messages, which may never end.
                _ = schedule.tick() => WakeReason::Tick,
                incoming = messages.next() => WakeReason::Message(incoming.transpose()),
            };
            match next {
                WakeReason::End => Err(ApiError::ShuttingDown)?,
                WakeReason::Look => {}
                WakeReason::Message(incoming) => match incoming? {
                    Some(message) => {
                        note(gate, &agent, &begin, message)?;
                        continue;
                    }
                    None => break,
                },
                WakeReason::Tick => {
                    let age = gate.consensus.time_since_quorum();
                    let now_stale = is_stale(age);
                    if now_stale != stale {
                        stale = now_stale;
                        yield message(staleness(age, stale));
                    }
                }
            }
            let mut turn = gate.acquire_query_slot(&caller).await;
            let look = |state: &State, now| turn.run_timed(|| told.next_update(state, &agent.id, now));
            let looked = stream_caller.read(gate, look).await;
            drop(turn);
            match looked {
                Ok(None) => {}
                Ok(Some(news)) => yield message(Body::Update(news.into_wire())),
                Err(error) => {
                    yield last_message(gate, error)?;
                    break;
                }
            }
        }
    })
}

/// The message that makes an agent discard its identity, if that is why the stream ends. Otherwise it should come
/// back, perhaps with another SVID.
fn last_message(guard: &RequestGuard, error: ApiError) -> Result<wire::ServerMessage, ApiError> {
    let banned = match &error {
        ApiError::Denied(AccessDenied::Agent { source, .. }) => match source {
            AgentDenial::Banned => true,
            AgentDenial::NotAttested => false,
            AgentDenial::Expired | AgentDenial::NotActive => return Err(error),
        },
        _ => return Err(error),
    };
    Ok(message(Body::Update(discard(guard, banned))))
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

/// The first message, which says from where on the agent wants to know.
async fn begin(
    messages: &mut Streaming<wire::AgentMessage>,
    guard: &RequestGuard,
) -> Result<wire::agent_message::Begin, Status> {
    let first = messages.next().await.transpose()?;
    let Some(wire::agent_message::Body::Begin(begin)) = first.and_then(|message| message.body)
    else {
        return Err(ApiError::invalid("begin", "must be the first message").into());
    };
    let is_other = |state: &State| has_conflicting_epoch(&begin, state);
    match guard.consensus.read(is_other) {
        true => Err(ApiError::ServerBehind.into()),
        false => Ok(begin),
    }
}

/// Why the stream woke up.
enum WakeReason {
    End,
    Look,
    Message(Result<Option<wire::AgentMessage>, Status>),
    Tick,
}

fn message(body: Body) -> wire::ServerMessage {
    wire::ServerMessage { body: Some(body) }
}

fn is_stale(quorum_age: Option<Duration>) -> bool {
    quorum_age.is_none_or(|age| age > LEADER_SILENCE_MAX)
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

/// Takes note of what the agent says.
fn note(
    guard: &RequestGuard,
    agent: &AgentCaller,
    begin: &wire::agent_message::Begin,
    message: wire::AgentMessage,
) -> Result<(), ApiError> {
    match message.body {
        Some(wire::agent_message::Body::Acknowledge(acknowledge)) => {
            let position = acknowledge.position.as_ref().map(position_from_wire);
            let taint_cleared_up_to = position.filter(|_| acknowledge.holds_nothing_tainted);
            let served = ServedVersion {
                bundle_sequence: acknowledge.bundle_sequence,
                taint_cleared_up_to,
            };
            guard
                .acknowledgements
                .record_from_stream(&agent.id, served, begin);
            Ok(())
        }
        _ => Err(ApiError::invalid(
            "body",
            "is neither expected nor known here",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_is_stale_after_two_seconds_without_its_leader() {
        assert!(!is_stale(Some(Duration::from_secs(2))));
        assert!(is_stale(Some(Duration::from_millis(2_001))));
        assert!(is_stale(None), "it has not heard of one yet");
    }
}
