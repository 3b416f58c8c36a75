//! The single task that decides which streams to wake when a command is applied, something expires, or the server's
//! staleness changes.
//!
//! The task wakes streams in small batches and yields between them. Waking all streams at once would fill the runtime's
//! queue, and delay denials, requests and Raft messages until the broadcast had finished.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mintmark_consensus::Consensus;
use mintmark_identity::clock::Timestamp;
use mintmark_queries::affected_agents::{
    Urgency, affected_agents, agents_with_changed_privileges, next_entry_expiry,
};
use mintmark_state::{State, StatePosition};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::shared_update::SharedUpdate;
use super::{EVENTS_PER_ROUND, PushStreams, STALENESS_CHECK_INTERVAL};

/// Number of streams woken between yields. Each wake-up causes about four polls, and Tokio resumes a yielding task
/// after at most 61 polls.
const WAKES_PER_YIELD: usize = 8;
/// Number of agents that the hub examines before it must wake a stream. Without this limit, continuous changes to
/// shared entries would starve the streams.
const VISITS_PER_WAKE: usize = 64;

pub(super) struct Hub {
    streams: PushStreams,
    consensus: Consensus,
    /// Position, time and shared update at the last dispatch.
    position: StatePosition,
    time: Timestamp,
    shared: Arc<SharedUpdate>,
    next_entry_expiry: Option<Timestamp>,
    events_in_round: usize,
}

impl Hub {
    pub(super) fn new(streams: PushStreams, consensus: Consensus) -> Self {
        let (position, shared) =
            consensus.read(|state| (state.position(), streams.shared_update(state)));
        Self {
            time: streams.0.clock.now(),
            streams,
            consensus,
            position,
            shared,
            next_entry_expiry: None,
            events_in_round: 0,
        }
    }

    pub(super) async fn run(mut self, token: CancellationToken) {
        let consensus = self.consensus.clone();
        let mut applied = consensus.watch_changes();
        let mut next_check = Instant::now();
        while !token.is_cancelled() {
            applied.mark_unchanged();
            if Instant::now() >= next_check {
                next_check = Instant::now() + STALENESS_CHECK_INTERVAL;
                self.check_staleness();
            }
            let visited = consensus.read(|state| self.dispatch(state));
            if self.wake_streams(visited / VISITS_PER_WAKE).await {
                continue;
            }
            tokio::select! {
                biased;
                () = token.cancelled() => return,
                changed = applied.changed() => if changed.is_err() { return },
                () = self.streams.0.hub_waker.wait() => {}
                () = sleep_until(next_check.min(Instant::now() + self.pause())) => {}
            }
        }
    }

    /// Queues the streams affected since the last call. Returns how many entries and agents were examined.
    fn dispatch(&mut self, state: &State) -> usize {
        let now = self.streams.0.clock.now();
        let affected = affected_agents(state, self.position, self.time, now);
        let events = state.events_after(self.position).map_or(0, |all| all.len());
        let shared = self.streams.shared_update(state);
        let mut open = self.streams.lock();
        open.wakes.push_due(now);
        if let Some(urgency) = shared.urgency_since(&self.shared) {
            open.wakes.push_all(urgency);
        }
        let (before, after) = (&self.shared.privileged_ids, &shared.privileged_ids);
        if !Arc::ptr_eq(before, after) {
            for (agent, urgency) in agents_with_changed_privileges(state, before, after).agents {
                open.queue_agent(agent, urgency);
            }
        }
        let visited = match &affected {
            Ok(affected) => {
                for (agent, urgency) in &affected.agents {
                    open.queue_agent(agent, *urgency);
                }
                affected.visited
            }
            Err(_) => {
                open.wakes.push_all(Urgency::BroadcastDenial);
                0
            }
        };
        self.events_in_round = self.events_in_round.saturating_add(events);
        if self.events_in_round >= EVENTS_PER_ROUND || affected.is_err() {
            self.events_in_round = 0;
            open.wakes.push_all(Urgency::Broadcast);
            open.left
                .retain(|agent, _| state.agent_record(agent).is_some());
            open.reports
                .retain(|agent| state.agent_record(agent).is_some());
        }
        drop(open);
        (self.position, self.time, self.shared) = (state.position(), now, shared);
        self.next_entry_expiry = next_entry_expiry(state, now);
        self.streams.count_visited(visited);
        visited
    }

    /// Wakes at least `count` queued streams, and at least one batch. Returns true if more are waiting.
    async fn wake_streams(&self, count: usize) -> bool {
        for _ in 0..=count / WAKES_PER_YIELD {
            if !self.streams.wake_next(WAKES_PER_YIELD) {
                return false;
            }
            tokio::task::yield_now().await;
        }
        true
    }

    fn check_staleness(&self) {
        let stale = self
            .streams
            .reports_stale(self.consensus.time_since_quorum());
        if self.streams.0.stale.swap(stale, Ordering::SeqCst) != stale {
            // A stale server cannot deliver denials, so its agents must fail over to another server.
            self.streams.lock().wakes.push_all(Urgency::BroadcastDenial);
        }
    }

    /// Time until the next entry expires or a stream's deadline passes. Bounded, in case the wall clock jumps.
    fn pause(&self) -> Duration {
        let deadline = self.streams.lock().wakes.next_deadline();
        let times = deadline.into_iter().chain(self.next_entry_expiry);
        let now = self.streams.0.clock.now();
        times
            .map(|at| at.since(now))
            .fold(STALENESS_CHECK_INTERVAL, Duration::min)
    }
}
