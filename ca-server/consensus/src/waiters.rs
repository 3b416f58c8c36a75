//! Delivers a command's result to its proposer ([`super::propose`]) when it is applied locally.
//!
//! Each waiter is notified once. Commands replayed from a previous run of this server do not trigger notifications.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_proto::mintmark::raft::v1 as pb;
use mintmark_state::StatePosition;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

/// Identifies a command uniquely across all servers and runs.
pub type CommandId = [u8; 16];

/// The outcome of applying a command on this server.
#[derive(Debug, Clone, PartialEq)]
pub struct LocallyApplied {
    pub result: pb::CommandResult,
    /// The state's position after the command.
    pub position: StatePosition,
}

/// The registered waiters of this server. Clones share state.
#[derive(Debug, Clone)]
pub struct CommandWaiters(Arc<Mutex<OpenCommands>>);

#[derive(Debug)]
struct OpenCommands {
    run: u64,
    next: u64,
    waiting: BTreeMap<CommandId, oneshot::Sender<LocallyApplied>>,
}

/// Waits for one command. Dropping it deregisters it.
#[derive(Debug)]
pub struct CommandWaiter {
    command_id: CommandId,
    wait_until_applied: oneshot::Receiver<LocallyApplied>,
    command_waiters: CommandWaiters,
}

impl CommandWaiters {
    /// Creates an empty registry with a random run ID.
    #[must_use]
    pub fn new(entropy: &dyn Entropy) -> Self {
        Self(Arc::new(Mutex::new(OpenCommands {
            run: draw_u64(entropy),
            next: 0,
            waiting: BTreeMap::new(),
        })))
    }

    /// Registers a waiter under a new command ID.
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

    /// Notifies the waiter for `command_id`, if there is one.
    pub fn notify_applied(&self, command_id: &[u8], applied: impl FnOnce() -> LocallyApplied) {
        let Ok(command_id) = CommandId::try_from(command_id) else {
            return;
        };
        let waiter = self.lock().waiting.remove(&command_id);
        if let Some(waiter) = waiter {
            // A proposer that timed out has already reported an unknown outcome.
            let _ = waiter.send(applied());
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenCommands> {
        self.0.lock()
    }
}

impl CommandWaiter {
    #[must_use]
    pub fn command_id(&self) -> CommandId {
        self.command_id
    }

    /// Waits until the command has been applied on this server. Cancel safe.
    pub async fn wait_until_applied(&mut self) -> LocallyApplied {
        match (&mut self.wait_until_applied).await {
            Ok(applied) => applied,
            // The sender is dropped only after sending, or together with this waiter.
            Err(_) => std::future::pending().await,
        }
    }

    /// Returns the result if the command has been applied.
    pub fn try_result(&mut self) -> Option<LocallyApplied> {
        self.wait_until_applied.try_recv().ok()
    }
}

impl Drop for CommandWaiter {
    fn drop(&mut self) {
        self.command_waiters.lock().waiting.remove(&self.command_id);
    }
}
