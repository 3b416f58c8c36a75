//! Limits how many agents renew a tainted authority's SVIDs at once.
//!
//! A turn ends when its agent reports that it is done, so the fleet proceeds as fast as the servers respond. Turns only
//! bring renewals forward: an agent that gets none still renews within the taint's spread.

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::spiffe_id::SpiffeId;
use tokio::time::Instant;

use super::wake_queue::StreamId;

/// The work in progress on a LAN, in SVIDs. It is enough to share commits, and ordinary renewals queue behind it.
const WINDOW: u32 = 160;
/// The cost of an agent's own renewal and its next handshake, in SVIDs.
const AGENT_COST: u32 = 8;
/// The window grows by [`WINDOW`] for each such delay on slow links, where agents mostly wait for commits.
const DELAY_PER_WINDOW: Duration = Duration::from_millis(200);
const WINDOWS_MAX: u32 = 4;
/// A turn ends after this long, because its agent may have failed or moved to another server.
const TURN_TIMEOUT: Duration = Duration::from_secs(5);
/// An older turn does not delay the next wave, so that slow agents cannot leave the rest of the window unused.
const WAVE_WAIT_MAX: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub(super) struct RenewalTurns {
    /// Agents and their costs.
    waiting: BTreeMap<StreamId, (SpiffeId, u32)>,
    /// Streams take turns in a circle from here, so one that asks again does not overtake the others.
    next: StreamId,
    /// Costs and start times. A turn outlasts its stream, because the agent reconnects with its new SVID.
    running: BTreeMap<SpiffeId, (u32, Instant)>,
}

impl RenewalTurns {
    pub(super) fn request(&mut self, stream: StreamId, agent: &SpiffeId, svid_count: u32) {
        if !self.is_running(agent) {
            // The count is not verified, so no agent may occupy the whole window.
            let cost = svid_count.saturating_add(AGENT_COST).min(WINDOW / 2);
            self.waiting.insert(stream, (agent.clone(), cost));
        }
    }

    pub(super) fn cancel_request(&mut self, stream: StreamId) {
        self.waiting.remove(&stream);
    }

    pub(super) fn finish(&mut self, stream: StreamId, agent: &SpiffeId) {
        self.cancel_request(stream);
        self.running.remove(agent);
    }

    pub(super) fn is_running(&self, agent: &SpiffeId) -> bool {
        self.running
            .get(agent)
            .is_some_and(|(_, since)| since.elapsed() < TURN_TIMEOUT)
    }

    /// Returns true if agents are waiting, and enough of the last wave has finished. Agents that start together share
    /// commits and thread wake-ups, which they would not if each took the place of one that has just finished.
    pub(super) fn is_wave_due(&self) -> bool {
        let now = Instant::now();
        let recent = self
            .running
            .values()
            .filter(|(_, since)| now.duration_since(*since) < WAVE_WAIT_MAX);
        !self.waiting.is_empty() && recent.map(|(cost, _)| cost).sum::<u32>() <= WINDOW / 2
    }

    /// Starts as many turns as fit, and returns their streams. `link_delay` is how much longer a commit takes than on
    /// a LAN.
    pub(super) fn start(&mut self, link_delay: Duration) -> Vec<StreamId> {
        let now = Instant::now();
        self.running
            .retain(|_, (_, since)| now.duration_since(*since) < TURN_TIMEOUT);
        let windows = 1 + link_delay.as_millis() / DELAY_PER_WINDOW.as_millis();
        let window = WINDOW * u32::try_from(windows).unwrap_or(u32::MAX).min(WINDOWS_MAX);
        let mut used: u32 = self.running.values().map(|(cost, _)| cost).sum();
        let mut started = Vec::new();
        while used < window
            && let Some((stream, (agent, cost))) = self.pop_next()
        {
            used += cost;
            self.running.insert(agent, (cost, now));
            started.push(stream);
        }
        started
    }

    fn pop_next(&mut self) -> Option<(StreamId, (SpiffeId, u32))> {
        let stream = *self
            .waiting
            .range(self.next..)
            .chain(&self.waiting)
            .next()?
            .0;
        self.next = stream.wrapping_add(1);
        self.waiting.remove_entry(&stream)
    }
}

#[cfg(test)]
mod tests {
    use mintmark_state::testing::test_spiffe_id;

    use super::*;

    const LAN: Duration = Duration::ZERO;

    fn agent(number: u64) -> SpiffeId {
        test_spiffe_id(&format!("/agent-{number}"))
    }

    fn fleet(svid_count: u32) -> RenewalTurns {
        let mut turns = RenewalTurns::default();
        for number in 0..200 {
            turns.request(number, &agent(number), svid_count);
        }
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn a_turn_ends_with_a_report_or_a_timeout_but_not_with_its_stream() {
        let mut turns = fleet(2);
        assert_eq!(turns.start(LAN).len(), 16);
        turns.cancel_request(0);
        turns.request(1_000, &agent(0), 2);
        assert!(turns.start(LAN).is_empty());
        // One agent renews without a turn, and another disconnects.
        turns.finish(16, &agent(16));
        turns.cancel_request(17);
        turns.finish(1_000, &agent(0));
        assert_eq!(turns.start(LAN), [18]);
        tokio::time::advance(TURN_TIMEOUT).await;
        turns.request(1, &agent(1), 2);
        assert_eq!(turns.start(LAN), (19..35).collect::<Vec<StreamId>>());
    }

    #[tokio::test(start_paused = true)]
    async fn agents_that_finish_one_by_one_are_replaced_in_waves() {
        let (mut turns, mut waves) = (fleet(2), Vec::new());
        for number in 0..200 {
            if turns.is_wave_due() {
                waves.push(turns.start(LAN).len());
            }
            turns.finish(number, &agent(number));
        }
        assert_eq!(waves, [vec![16], vec![8; 23]].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_agents_delay_the_next_wave_only_briefly() {
        let mut turns = fleet(2);
        turns.start(LAN);
        turns.finish(0, &agent(0));
        assert!(!turns.is_wave_due());
        tokio::time::advance(WAVE_WAIT_MAX).await;
        assert!(turns.is_wave_due());
    }

    #[test]
    fn fewer_large_agents_fit_and_more_on_slow_links() {
        assert_eq!(fleet(32).start(LAN).len(), 4);
        assert_eq!(fleet(u32::MAX).start(LAN).len(), 2);
        assert_eq!(fleet(2).start(DELAY_PER_WINDOW).len(), 32);
        assert_eq!(fleet(2).start(Duration::from_secs(4)).len(), 64);
    }
}
