//! The leader's queue of commands waiting to be written to the log.
//!
//! Bulk commands (issuance and enrolment) are written last and shed first, so a ban or any other command never waits
//! behind them and is never refused because of them.

use std::collections::VecDeque;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::raft::v1::{Intent, command::Body};
use mintmark_state::ISSUANCE_CLOCK_SKEW_MAX;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use super::super::{PendingCommand, ProposeOutcome};
use super::answer;
use crate::group_commit::GroupCommit;

/// Maximum number of commands per log entry.
const BATCH_COMMANDS_MAX: usize = 256;
/// Maximum entry size in bytes, which keeps replication fast. A single command may exceed it.
const BATCH_BYTES_MAX: usize = 128 * 1024;
/// Length of the bulk queue at which enrolments are shed.
const ENROLMENTS_MAX: usize = 1024;
/// Length of the bulk queue at which issuance is also shed. It is higher than the enrolment limit so that enrolments
/// cannot crowd out renewals.
const BULK_MAX: usize = 2 * ENROLMENTS_MAX;
/// Maximum number of queued non-bulk commands. Beyond this limit, commands back up in the channel.
const REGULAR_MAX: usize = 1024;

#[derive(Default)]
pub(super) struct Backlog {
    regular: VecDeque<PendingCommand>,
    bulk: VecDeque<PendingCommand>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.regular.is_empty() && self.bulk.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.regular.len() + self.bulk.len()
    }

    pub(super) fn bulk_size(&self) -> Option<usize> {
        bulk_size(self.regular.iter().chain(&self.bulk))
    }

    fn has_room(&self) -> bool {
        self.regular.len() < REGULAR_MAX
    }

    pub(super) fn push(&mut self, pending: PendingCommand) {
        let Some((_, limit)) = size_and_queue_limit(&pending) else {
            return self.regular.push_back(pending);
        };
        while self.bulk.front().is_some_and(is_abandoned) {
            self.bulk.pop_front();
        }
        if self.bulk.len() < limit {
            self.bulk.push_back(pending);
        } else {
            answer(pending.verdict, ProposeOutcome::Overloaded);
        }
    }

    /// Takes the commands that are already in the channel.
    fn receive_ready(&mut self, channel: &mut mpsc::Receiver<PendingCommand>) {
        for _ in 0..channel.len() {
            if self.has_room()
                && let Ok(pending) = channel.try_recv()
            {
                self.push(pending);
            }
        }
    }

    /// Receives commands until the next entry is due. Any regular command makes it due.
    pub(super) async fn receive_group(
        &mut self,
        channel: &mut mpsc::Receiver<PendingCommand>,
        group: &GroupCommit,
    ) {
        self.receive_ready(channel);
        while let Some(due) = self.bulk_size().and_then(|size| group.hold_until(size))
            && let Ok(Some(pending)) = timeout_at(due, channel.recv()).await
        {
            self.push(pending);
            self.receive_ready(channel);
        }
    }

    /// Drains the channel until `event` completes, so that bulk commands cannot fill it.
    pub(super) async fn receive_until<T>(
        &mut self,
        channel: &mut mpsc::Receiver<PendingCommand>,
        event: impl Future<Output = T>,
    ) -> T {
        let mut event = std::pin::pin!(event);
        loop {
            tokio::select! {
                biased;
                output = &mut event => return output,
                Some(pending) = channel.recv(), if self.has_room() => self.push(pending),
            }
        }
    }

    /// Removes all commands and returns their proposers' reply channels.
    pub(super) fn take_all(&mut self) -> impl Iterator<Item = oneshot::Sender<ProposeOutcome>> {
        let all = self.regular.drain(..).chain(self.bulk.drain(..));
        all.map(|pending| pending.verdict)
    }

    /// Dequeues the commands for one entry, which will be timestamped with `time`. Intents that would be stale by then
    /// are shed, because `apply()` would deny each of them with an audit event that blames clock skew.
    pub(super) fn next_entry(&mut self, time: Timestamp) -> Vec<PendingCommand> {
        let (mut entry, mut bytes) = (Vec::new(), 0_usize);
        for queue in [&mut self.regular, &mut self.bulk] {
            while entry.len() < BATCH_COMMANDS_MAX
                && let Some(pending) = queue.pop_front()
            {
                if is_abandoned(&pending) {
                    continue;
                }
                if let Some(Body::IssueBatch(batch)) = &pending.command.body
                    && batch.intents.iter().any(|intent| is_too_old(intent, time))
                {
                    answer(pending.verdict, ProposeOutcome::Overloaded);
                    continue;
                }
                bytes = bytes.saturating_add(pending.command.encoded_len());
                if bytes > BATCH_BYTES_MAX && !entry.is_empty() {
                    queue.push_front(pending);
                    return entry;
                }
                entry.push(pending);
            }
        }
        entry
    }
}

/// Classifies a bulk command. Returns `None` for a regular one.
fn size_and_queue_limit(pending: &PendingCommand) -> Option<(usize, usize)> {
    match pending.command.body.as_ref()? {
        Body::IssueBatch(batch) => Some((batch.intents.len(), BULK_MAX)),
        Body::AttestNode(_) | Body::RecordResume(_) | Body::ExchangeToken(_) => {
            Some((1, ENROLMENTS_MAX))
        }
        _ => None,
    }
}

/// Counts the intents and enrolments. Returns `None` if there is also a regular command.
pub(super) fn bulk_size<'a>(
    commands: impl IntoIterator<Item = &'a PendingCommand>,
) -> Option<usize> {
    let classes = commands.into_iter().map(size_and_queue_limit);
    classes.map(|class| class.map(|(size, _)| size)).sum()
}

/// Returns true if an attestation shares its entry with other commands.
pub(super) fn is_crowd(entry: &[PendingCommand]) -> bool {
    let attests = |one: &PendingCommand| matches!(one.command.body, Some(Body::AttestNode(_)));
    entry.len() > 1 && entry.iter().any(attests)
}

/// Whether the proposer has stopped waiting, in which case the command was never accepted.
fn is_abandoned(pending: &PendingCommand) -> bool {
    pending.verdict.is_closed()
}

/// Whether an intent is too old to be accepted at `time`. An intent without a lifetime is malformed and is left for
/// `apply()` to report.
fn is_too_old(intent: &Intent, time: Timestamp) -> bool {
    let earliest = time.saturating_sub(SVID_BACKDATE.saturating_add(ISSUANCE_CLOCK_SKEW_MAX));
    intent.not_before_ms < intent.not_after_ms
        && (intent.not_before_ms < earliest.unix_millis()
            || intent.not_after_ms <= time.unix_millis())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::raft::v1 as pb;

    use super::*;

    const NOW: Timestamp = Timestamp::from_unix_millis(1_000_000);

    fn pending(body: Body) -> (PendingCommand, oneshot::Receiver<ProposeOutcome>) {
        let (verdict, outcome) = oneshot::channel();
        let command = pb::Command {
            body: Some(body),
            ..pb::Command::default()
        };
        (PendingCommand { command, verdict }, outcome)
    }

    fn issue(not_before_ms: i64, not_after_ms: i64) -> Body {
        let intents = vec![Intent {
            not_before_ms,
            not_after_ms,
            ..Intent::default()
        }];
        Body::IssueBatch(pb::IssueBatch { intents })
    }

    #[tokio::test(start_paused = true)]
    async fn a_ban_overtakes_a_flood_of_enrolments_while_the_disk_stalls() {
        let (sender, mut channel) = mpsc::channel(8);
        let mut backlog = Backlog::default();
        let ban = Body::BanAgent(pb::BanAgent::default());
        let flood = vec![Body::AttestNode(pb::AttestNode::default()); 5_000];
        let propose = async {
            let mut outcomes = Vec::new();
            for body in flood
                .into_iter()
                .chain([issue(990_000, 2_000_000), ban.clone()])
            {
                let (command, outcome) = pending(body);
                sender.send(command).await.unwrap();
                outcomes.push(outcome);
            }
            outcomes
        };
        let mut outcomes = backlog.receive_until(&mut channel, propose).await;
        backlog.receive_ready(&mut channel);
        let shed: Vec<bool> = outcomes
            .iter_mut()
            .map(|outcome| outcome.try_recv() == Ok(ProposeOutcome::Overloaded))
            .collect();
        let count = shed.iter().filter(|shed| **shed).count();
        assert_eq!(count, 5_000 - ENROLMENTS_MAX);
        assert!(shed.ends_with(&[false, false]), "the renewal and the ban");
        let entry = backlog.next_entry(NOW);
        assert_eq!(entry.len(), BATCH_COMMANDS_MAX);
        assert_eq!(entry[0].command.body, Some(ban));
    }

    #[test]
    fn intents_that_are_too_old_for_the_time_stamp_are_shed() {
        for (not_before_ms, not_after_ms, is_shed) in [
            (985_000, 2_000_000, false),
            (984_999, 2_000_000, true),
            (989_000, 1_000_001, false),
            (989_000, 1_000_000, true),
        ] {
            let mut backlog = Backlog::default();
            let (command, mut outcome) = pending(issue(not_before_ms, not_after_ms));
            backlog.push(command);
            let entry = backlog.next_entry(NOW);
            assert_eq!(entry.is_empty(), is_shed, "{not_before_ms}..{not_after_ms}");
            let outcome = outcome.try_recv().ok();
            assert_eq!(outcome, is_shed.then_some(ProposeOutcome::Overloaded));
        }
    }

    #[test]
    fn a_command_whose_proposer_has_gone_is_not_written() {
        let mut backlog = Backlog::default();
        backlog.push(pending(issue(990_000, 2_000_000)).0);
        assert!(backlog.next_entry(NOW).is_empty() && backlog.is_empty());
    }
}
