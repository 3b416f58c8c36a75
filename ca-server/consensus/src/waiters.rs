//! Callers that wait for their commands to be applied.
//!
//! Responsible for: handing the result of a command to its proposer when it is applied
//! here. Always holds: a ticket is answered once; tickets of an earlier run of this
//! server, met again when the log is replayed, answer nobody. Not here: how the command
//! gets into the log ([`super::propose`]).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::StatePosition;
use tokio::sync::oneshot;

/// Marks a command among all of all servers and runs.
pub type CommandId = [u8; 16];

/// A command was applied on this server.
#[derive(Debug, Clone, PartialEq)]
pub struct LocallyApplied {
    /// What apply returned here.
    pub result: pb::CommandResult,
    /// Where the state stood then.
    pub position: StatePosition,
}

/// The open tickets of this server. A clone shares them.
#[derive(Debug, Clone)]
pub struct CommandWaiters(Arc<Mutex<OpenCommands>>);

#[derive(Debug)]
struct OpenCommands {
    run: u64,
    next: u64,
    waiting: BTreeMap<CommandId, oneshot::Sender<LocallyApplied>>,
}

/// An open ticket; dropping it closes it.
#[derive(Debug)]
pub struct CommandWaiter {
    command_id: CommandId,
    wait_until_applied: oneshot::Receiver<LocallyApplied>,
    command_waiters: CommandWaiters,
}

impl CommandWaiters {
    /// No tickets, of a new run.
    #[must_use]
    pub fn new(entropy: &dyn Entropy) -> Self {
        Self(Arc::new(Mutex::new(OpenCommands {
            run: draw_u64(entropy),
            next: 0,
            waiting: BTreeMap::new(),
        })))
    }

    /// A new ticket.
    #[must_use]
    pub fn register(&self) -> CommandWaiter {
        let (send, applied) = oneshot::channel();
        let mut open = self.lock();
        let ticket: CommandId = {
            let mut ticket = [0; 16];
            let (run, number) = ticket.split_at_mut(8);
            run.copy_from_slice(&open.run.to_be_bytes());
            number.copy_from_slice(&open.next.to_be_bytes());
            ticket
        };
        open.next = open.next.wrapping_add(1);
        open.waiting.insert(ticket, send);
        CommandWaiter {
            command_id: ticket,
            wait_until_applied: applied,
            command_waiters: self.clone(),
        }
    }

    /// Tells whoever waits for this ticket, if it is one of ours.
    pub fn notify_applied(&self, command_id: &[u8], applied: impl FnOnce() -> LocallyApplied) {
        let Ok(command_id) = CommandId::try_from(command_id) else {
            return;
        };
        let waiter = self.lock().waiting.remove(&command_id);
        if let Some(waiter) = waiter {
            // A proposer that gave up has said "unknown" already.
            let _ = waiter.send(applied());
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenCommands> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl CommandWaiter {
    /// The ticket, for the command.
    #[must_use]
    pub fn command_id(&self) -> CommandId {
        self.command_id
    }

    /// Waits until the command was applied here. Cancel safe.
    pub async fn wait_until_applied(&mut self) -> LocallyApplied {
        match (&mut self.wait_until_applied).await {
            Ok(applied) => applied,
            // The sender goes only with an answer or with this value.
            Err(_) => std::future::pending().await,
        }
    }

    /// The answer, if it is there.
    pub fn try_result(&mut self) -> Option<LocallyApplied> {
        self.wait_until_applied.try_recv().ok()
    }
}

impl Drop for CommandWaiter {
    fn drop(&mut self) {
        self.command_waiters.lock().waiting.remove(&self.command_id);
    }
}
