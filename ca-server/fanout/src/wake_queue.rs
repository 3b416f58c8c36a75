//! The order in which streams are woken: by urgency, then by arrival. A stream is queued at most once.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_queries::affected_agents::Urgency;
use mintmark_runtime::task::periodic::LoopWaker;

pub(super) type StreamId = u64;

/// Urgency and order of arrival.
type Rank = (Urgency, u64);

#[derive(Debug, Default)]
pub(super) struct WakeQueue {
    streams: BTreeMap<StreamId, Stream>,
    queue: BTreeMap<Rank, StreamId>,
    /// Deadlines use wall-clock time because SVID expiry does, even if the clock jumps.
    deadlines: BTreeSet<(Timestamp, StreamId)>,
    /// Counter that generates stream IDs and arrival sequence numbers.
    counter: u64,
}

#[derive(Debug)]
struct Stream {
    waker: LoopWaker,
    rank: Option<Rank>,
    deadline: Option<Timestamp>,
}

impl WakeQueue {
    pub(super) fn add(&mut self, waker: LoopWaker) -> StreamId {
        self.counter = self.counter.wrapping_add(1);
        let stream = Stream {
            waker,
            rank: None,
            deadline: None,
        };
        self.streams.insert(self.counter, stream);
        self.counter
    }

    pub(super) fn remove(&mut self, id: StreamId) {
        let Some(stream) = self.streams.remove(&id) else {
            return;
        };
        if let Some(rank) = stream.rank {
            self.queue.remove(&rank);
        }
        if let Some(deadline) = stream.deadline {
            self.deadlines.remove(&(deadline, id));
        }
    }

    pub(super) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    pub(super) fn has_queued(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Queues a stream, or raises its priority if it is already queued with a lower urgency.
    pub(super) fn push(&mut self, id: StreamId, urgency: Urgency) {
        let Some(stream) = self.streams.get_mut(&id) else {
            return;
        };
        if stream.rank.is_some_and(|(queued, _)| queued <= urgency) {
            return;
        }
        self.counter = self.counter.wrapping_add(1);
        let rank = (urgency, self.counter);
        if let Some(previous) = stream.rank.replace(rank) {
            self.queue.remove(&previous);
        }
        self.queue.insert(rank, id);
    }

    pub(super) fn push_all(&mut self, urgency: Urgency) {
        let ids: Vec<StreamId> = self.streams.keys().copied().collect();
        for id in ids {
            self.push(id, urgency);
        }
    }

    /// Queues the streams whose deadline has passed.
    pub(super) fn push_due(&mut self, now: Timestamp) {
        while self.next_deadline().is_some_and(|at| at <= now)
            && let Some((_, id)) = self.deadlines.pop_first()
        {
            if let Some(stream) = self.streams.get_mut(&id) {
                stream.deadline = None;
            }
            self.push(id, Urgency::Change);
        }
    }

    /// Replaces a stream's deadline. Returns true if the new deadline is the earliest of all streams.
    pub(super) fn set_deadline(&mut self, id: StreamId, deadline: Timestamp) -> bool {
        let is_earliest = self.next_deadline().is_none_or(|next| deadline < next);
        let Some(stream) = self.streams.get_mut(&id) else {
            return false;
        };
        if let Some(previous) = stream.deadline.replace(deadline) {
            self.deadlines.remove(&(previous, id));
        }
        self.deadlines.insert((deadline, id));
        is_earliest
    }

    pub(super) fn next_deadline(&self) -> Option<Timestamp> {
        self.deadlines.first().map(|(at, _)| *at)
    }

    /// Takes the most urgent stream off the queue, and returns its waker.
    pub(super) fn pop(&mut self) -> Option<LoopWaker> {
        let (_, id) = self.queue.pop_first()?;
        let stream = self.streams.get_mut(&id)?;
        stream.rank = None;
        Some(stream.waker.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_of(count: usize) -> (WakeQueue, Vec<StreamId>) {
        let mut queue = WakeQueue::default();
        let ids = (0..count).map(|_| queue.add(LoopWaker::new())).collect();
        (queue, ids)
    }

    fn order(queue: &WakeQueue) -> Vec<StreamId> {
        queue.queue.values().copied().collect()
    }

    #[test]
    fn a_denial_overtakes_a_broadcast() {
        let (mut queue, ids) = queue_of(4);
        queue.push_all(Urgency::Broadcast);
        assert!(queue.pop().is_some());
        queue.push(ids[2], Urgency::Change);
        queue.push(ids[3], Urgency::Denial);
        // A second broadcast neither repeats nor demotes a queued stream.
        queue.push_all(Urgency::Broadcast);
        assert_eq!(order(&queue), [ids[3], ids[2], ids[1], ids[0]]);
    }

    #[test]
    fn only_the_latest_deadline_of_an_open_stream_counts() {
        let (mut queue, ids) = queue_of(3);
        let at = Timestamp::from_unix_secs;
        assert!(queue.set_deadline(ids[0], at(10)));
        assert!(!queue.set_deadline(ids[1], at(10)));
        assert!(queue.set_deadline(ids[2], at(5)));
        queue.set_deadline(ids[0], at(20));
        queue.remove(ids[2]);
        queue.push_due(at(9));
        assert!(!queue.has_queued());
        queue.push_due(at(10));
        assert_eq!(order(&queue), [ids[1]]);
        assert_eq!(queue.next_deadline(), Some(at(20)));
    }
}
