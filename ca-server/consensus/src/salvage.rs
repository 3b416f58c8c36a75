//! Recovers the state from a single member's data, for `mintmark_backup::restore`.
//!
//! The member must be stopped. Its stored data remains logically unchanged.

use futures_util::future::BoxFuture;
use mintmark_runtime::Host;
use mintmark_runtime::disk::DiskLock;
use mintmark_state::State;
use openraft::RaftLogReader as _;
use openraft::storage::{RaftLogStorage as _, RaftStateMachine as _};

use super::config::RaftConfig;
use super::open::{OpenError, open_stores};
use super::state_machine::StateMachine;
use super::status::VoterTrackers;
use super::type_config::NodeId;
use super::waiters::CommandWaiters;
use crate::store::leaves::LeafStore;

/// The data recovered from a member.
pub struct SalvagedMember {
    pub node_id: NodeId,
    pub state: State,
    pub leaves: LeafStore,
    _lock: Box<dyn DiskLock>,
}

/// Applies the member's entire log, including uncommitted entries, since there is no longer a quorum to commit or
/// discard them.
///
/// # Errors
/// Fails if the stores are unusable.
pub fn salvage_member<'a>(
    host: &'a Host,
    config: &'a RaftConfig,
) -> BoxFuture<'a, Result<SalvagedMember, OpenError>> {
    Box::pin(async move {
        let stores = open_stores(host, config).await?;
        let marks = VoterTrackers::new(config, &host.clock).digests;
        let waiters = CommandWaiters::new(&*host.entropy);
        let mut machine: StateMachine<State> =
            StateMachine::open(stores.checkpoints, stores.leaves, waiters, marks).await?;
        let mut log = stores.log;
        let broken = |error: &dyn std::fmt::Display| OpenError::Consensus(error.to_string());
        let end = log.get_log_state().await.map_err(|error| broken(&error))?;
        let end = end
            .last_log_id
            .map_or(0, |last| last.index.saturating_add(1));
        loop {
            let applied = machine.watch_progress().borrow().applied;
            let next = applied.map_or(0, |applied| applied.index.saturating_add(1));
            if next >= end {
                break;
            }
            let entries = log.limited_get_log_entries(next, end).await;
            let entries = entries.map_err(|error| broken(&error))?;
            if entries.is_empty() {
                break;
            }
            let done = machine.apply(entries).await;
            done.map_err(|error| broken(&error))?;
        }
        Ok(SalvagedMember {
            node_id: config.node_id,
            state: machine.read(State::clone),
            leaves: machine.leaves().clone(),
            _lock: stores.lock,
        })
    })
}
