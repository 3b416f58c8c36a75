//! Hedged calls: tries servers in order until one responds.
//!
//! - If a server fails, the next server is tried immediately. If it does not respond, the next server is tried after a
//!   delay that doubles each time.
//! - At most [`CONCURRENT_CALLS_MAX`] requests are in flight, plus one retry. The oldest is abandoned to make room.
//! - A server is only retried while a request to another server is still pending. Servers that fail promptly are
//!   retried in turn at a steady pace, so that a silent server does not hide their recovery.
//! - If a server cannot be verified, the call does not wait long for silent ones, since it may need a newer bundle.
//! - If one server denies the agent, all others are queried immediately, and a denial by the majority is final.
//! - A call completes within [`CALL_DEADLINE`].

use std::{
    collections::{BTreeSet, VecDeque},
    future::poll_fn,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use mintmark_runtime::{network::Address, sleep::sleep_until_or_forever};
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use super::hedge_delay::HedgeDelays;

/// Overall deadline of a call, longer than an election.
pub(super) const CALL_DEADLINE: Duration = Duration::from_secs(20);
/// Maximum concurrent requests, unless a server has denied the agent.
const CONCURRENT_CALLS_MAX: usize = 2;
/// A server that has not responded for this long counts as silent. This allows for a handshake on a slow link.
const SILENCE_MIN: Duration = Duration::from_secs(3);

/// The classification of a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CallFailure {
    /// This server is unavailable, but another may respond.
    ServerUnavailable,
    /// The current bundle cannot verify the server. If that applies to most servers, the bundle is outdated and the
    /// call fails early.
    UnverifiedServer,
    /// The agent is denied, or its bundle is already current. This result is accepted if most servers agree or no
    /// server contradicts it.
    NeedsConfirmation,
    /// Every server would reject the request.
    RequestRejected,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ServerObservation {
    /// A hedged request was sent to this server because another server had not responded yet.
    HedgedRequestSent,
    /// The server responded after this duration.
    Answered(Duration),
    Failed,
    /// A server that was tried later responded first.
    SlowerThanOtherServer,
}

/// Tries `servers` in order, as described in the module documentation.
///
/// # Errors
/// Returns the highest-priority error: a rejected request, then a denial, then an unverifiable server, and otherwise
/// the last failure.
pub(super) async fn call_with_hedging<T, E, F>(
    servers: Vec<Address>,
    mut hedge_delays: HedgeDelays,
    send_request: impl Fn(Address) -> F,
    classify_failure: impl Fn(&Address, &E) -> CallFailure,
    observe: impl Fn(&Address, ServerObservation),
) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
    E: From<Status>,
{
    let end = Instant::now() + CALL_DEADLINE;
    let mut failures = Failures::of(servers.len());
    let mut round = CallRound::new(servers);
    let mut due = Instant::now() + hedge_delays.next_delay();
    let mut retry_at = None::<Instant>;
    round.ask_next(&send_request);
    while !round.asked.is_empty() {
        let silent_at = round.all_asked_at().filter(|_| failures.stranger.is_some());
        let silent_at = silent_at.map(|at| at + SILENCE_MIN.max(hedge_delays.retry_delay()));
        tokio::select! {
            biased;
            // Prefer a response that has arrived, even if the deadline has passed.
            (asked, answer) = round.answered() => match answer {
                Ok(answer) => {
                    for earlier in round.asked_before(&asked) {
                        observe(&earlier.server, ServerObservation::SlowerThanOtherServer);
                    }
                    observe(&asked.server, ServerObservation::Answered(asked.since.elapsed()));
                    return Ok(answer);
                }
                Err(error) => {
                    let failure = classify_failure(&asked.server, &error);
                    failures.note(failure, error);
                    match failure {
                        // Only an unavailable server is worth retrying.
                        CallFailure::ServerUnavailable => round.queue_retry(asked, &observe),
                        CallFailure::UnverifiedServer => observe(&asked.server, ServerObservation::Failed),
                        CallFailure::NeedsConfirmation | CallFailure::RequestRejected => {}
                    }
                    if failures.most_agree() {
                        break;
                    }
                    if !failures.is_final() && round.ask_next(&send_request) {
                        due = Instant::now() + hedge_delays.next_delay();
                        // Query all remaining servers, so that a dead server cannot prevent the others from
                        // contradicting the denial.
                        while failures.denial.is_some() && round.ask_next(&send_request) {}
                    }
                    let delay = hedge_delays.retry_delay();
                    retry_at = Some(Instant::now() + delay);
                    if failures.ends_after_patience(&round) {
                        retry_at = None;
                        due = due.min(Instant::now() + delay * 2);
                    }
                }
            },
            () = sleep_until(due.min(end)) => {
                if due >= end || failures.ends_after_patience(&round) {
                    break;
                }
                if let Some(later) = hedge_delays.postponed_until() {
                    due = later;
                    continue;
                }
                if let Some(given_up) = round.ask_too(&send_request, &observe) {
                    observe(&given_up, ServerObservation::SlowerThanOtherServer);
                    round.again.push_back(given_up);
                }
                hedge_delays.double();
                due = Instant::now() + hedge_delays.next_delay();
                retry_at = retry_at.map(|_| Instant::now() + hedge_delays.retry_delay());
            }
            () = sleep_until_or_forever(silent_at), if !hedge_delays.is_any_server_responsive() => {
                // A health check may have succeeded during the wait.
                if !hedge_delays.is_any_server_responsive() {
                    // The servers may only be busy, so their connections stay open for the next call.
                    round.abandon_all(ServerObservation::Failed, &observe);
                }
            }
            () = sleep_until_or_forever(retry_at), if round.fresh.is_empty() => {
                let delay = hedge_delays.retry_delay();
                retry_at = Some(Instant::now() + delay);
                if hedge_delays.postponed_until().is_none() && round.retry(&send_request) {
                    // Leaves time for a response or a health check before the next hedge.
                    due = due.max(Instant::now() + delay / 2);
                }
            }
        }
    }
    let error = failures.into_error(!round.asked.is_empty());
    round.abandon_all(ServerObservation::SlowerThanOtherServer, &observe);
    Err(error)
}

/// A request that is awaiting its response.
struct PendingCall<F> {
    server: Address,
    since: Instant,
    answer: Pin<Box<F>>,
}

/// The servers of one call, by status.
struct CallRound<F> {
    /// Not tried yet.
    fresh: VecDeque<Address>,
    /// Failed, and eligible for a retry.
    again: VecDeque<Address>,
    /// The part of `again` that failed without having been silent.
    failed_promptly: BTreeSet<Address>,
    /// In flight, oldest first.
    asked: Vec<PendingCall<F>>,
}

impl<F> CallRound<F> {
    fn new(servers: Vec<Address>) -> Self {
        Self {
            fresh: servers.into(),
            again: VecDeque::new(),
            failed_promptly: BTreeSet::new(),
            asked: Vec::with_capacity(CONCURRENT_CALLS_MAX),
        }
    }

    fn ask(&mut self, server: Address, ask: impl Fn(Address) -> F) {
        self.failed_promptly.remove(&server);
        self.asked.push(PendingCall {
            answer: Box::pin(ask(server.clone())),
            since: Instant::now(),
            server,
        });
    }

    /// Sends the request to the next untried server, if any.
    fn ask_next(&mut self, ask: impl Fn(Address) -> F) -> bool {
        let next = self.fresh.pop_front();
        next.map(|server| self.ask(server, ask)).is_some()
    }

    /// Sends a hedged request, if a server is left. Returns the server that was abandoned to make room.
    fn ask_too(
        &mut self,
        ask: impl Fn(Address) -> F,
        observe: impl Fn(&Address, ServerObservation),
    ) -> Option<Address> {
        let next = self.fresh.pop_front().or_else(|| self.again.pop_front())?;
        let given_up =
            (self.asked.len() >= CONCURRENT_CALLS_MAX).then(|| self.asked.remove(0).server);
        observe(&next, ServerObservation::HedgedRequestSent);
        self.ask(next, ask);
        given_up
    }

    fn abandon_all(
        &mut self,
        seen: ServerObservation,
        observe: impl Fn(&Address, ServerObservation),
    ) {
        for pending in self.asked.drain(..) {
            observe(&pending.server, seen);
        }
    }

    fn queue_retry(
        &mut self,
        failed: PendingCall<F>,
        observe: impl Fn(&Address, ServerObservation),
    ) {
        observe(&failed.server, ServerObservation::Failed);
        if failed.since.elapsed() < SILENCE_MIN {
            self.failed_promptly.insert(failed.server.clone());
        }
        self.again.push_back(failed.server);
    }

    /// Retries the next server that failed promptly, if there is room. No pending request is abandoned for it.
    fn retry(&mut self, ask: impl Fn(Address) -> F) -> bool {
        if self.asked.len() > CONCURRENT_CALLS_MAX {
            return false;
        }
        let at = self
            .again
            .iter()
            .position(|one| self.failed_promptly.contains(one));
        let next = at.and_then(|at| self.again.remove(at));
        next.map(|server| self.ask(server, ask)).is_some()
    }

    /// Returns when the newest pending request was sent, unless a server has not been tried yet.
    fn all_asked_at(&self) -> Option<Instant> {
        let newest = self.asked.last().filter(|_| self.fresh.is_empty());
        newest.map(|one| one.since)
    }

    /// Returns the pending requests that were sent before this one.
    fn asked_before(&self, pending_call: &PendingCall<F>) -> impl Iterator<Item = &PendingCall<F>> {
        let since = pending_call.since;
        self.asked.iter().filter(move |one| one.since < since)
    }
}

impl<T, E, F: Future<Output = Result<T, E>>> CallRound<F> {
    /// Waits for the next response. Cancel safe.
    async fn answered(&mut self) -> (PendingCall<F>, Result<T, E>) {
        poll_fn(|context| self.poll(context)).await
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<(PendingCall<F>, Result<T, E>)> {
        let mut asked = self.asked.iter_mut().enumerate();
        let answered = asked.find_map(|(at, one)| match one.answer.as_mut().poll(context) {
            Poll::Ready(answer) => Some((at, answer)),
            Poll::Pending => None,
        });
        match answered {
            Some((at, answer)) => Poll::Ready((self.asked.remove(at), answer)),
            None => Poll::Pending,
        }
    }
}

/// The last failure of each kind.
struct Failures<E> {
    of_request: Option<E>,
    denial: Option<E>,
    stranger: Option<E>,
    of_server: Option<E>,
    /// Server counts: the total, how many denied the agent, and how many could not be verified.
    servers: usize,
    denials: usize,
    strangers: usize,
}

impl<E: From<Status>> Failures<E> {
    const fn of(servers: usize) -> Self {
        Self {
            of_request: None,
            denial: None,
            stranger: None,
            of_server: None,
            servers,
            denials: 0,
            strangers: 0,
        }
    }

    fn note(&mut self, failure: CallFailure, error: E) {
        // Neither kind is retried, so each server counts once.
        self.denials += usize::from(failure == CallFailure::NeedsConfirmation);
        self.strangers += usize::from(failure == CallFailure::UnverifiedServer);
        let kept = match failure {
            CallFailure::RequestRejected => &mut self.of_request,
            CallFailure::NeedsConfirmation => &mut self.denial,
            CallFailure::UnverifiedServer => &mut self.stranger,
            CallFailure::ServerUnavailable => &mut self.of_server,
        };
        *kept = Some(error);
    }

    /// Returns true if trying another server is pointless.
    const fn is_final(&self) -> bool {
        self.of_request.is_some()
    }

    /// Returns true if most servers deny the agent or cannot be verified. Servers confirm denials with a read index, so
    /// a single denial is correct unless that server is faulty. A majority is still required, because deleting an
    /// identity by mistake is costly.
    const fn most_agree(&self) -> bool {
        let most = self.servers / 2;
        self.denials > most || self.strangers > most
    }

    /// Returns true if the call should end when the hedge delay expires. Pending requests are given until then, because
    /// a rejection may only mean that another server has just processed the same request.
    fn ends_after_patience<F>(&self, round: &CallRound<F>) -> bool {
        let all_asked = round.fresh.is_empty();
        self.is_final() || (self.denial.is_some() && all_asked)
    }

    fn into_error(self, silent: bool) -> E {
        let none = || {
            E::from(if silent {
                Status::deadline_exceeded("no server responded in time")
            } else {
                Status::unavailable("no server is configured")
            })
        };
        let server = self.stranger.or(self.of_server);
        let told = self.of_request.or(self.denial);
        told.or(server).unwrap_or_else(none)
    }
}

#[cfg(test)]
mod tests;
