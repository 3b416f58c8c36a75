//! Raft consensus: replicates proposed commands, applies them locally, and persists the result ([`store`]).
//!
//! openraft's types do not leak out of this crate. The commands themselves are defined in `mintmark_state`.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

mod auth;
mod backfill;
mod batch;
mod clocks;
mod compare;
mod config;
mod consensus;
// Public only for the fuzzer and its seeds.
mod agent_presence;
#[doc(hidden)]
pub mod convert;
mod election;
mod failure_detector;
mod formats;
mod group_commit;
mod heartbeat;
mod leader_check;
mod leaf_release;
mod leaf_retention;
mod links;
mod log_conflict;
mod log_store;
mod lost_leaves;
mod member_addresses;
mod member_health;
mod member_search;
mod membership;
mod network;
mod open;
mod peers;
mod presence;
mod propose;
mod quorum;
mod read_index;
mod replicated_state;
mod salvage;
mod seeded_runtime;
mod service;
mod session;
mod sink_progress;
mod snapshot;
mod snapshot_trigger;
mod state_digests;
mod state_machine;
mod status;
pub mod store;
mod type_config;
mod waiters;

pub use self::agent_presence::AgentPresenceSource;
pub use self::auth::PeerAuth;
pub use self::clocks::{CLOCK_SKEW_MAX, ClockOffset, ClockState};
pub use self::config::{ClusterId, RaftConfig, RaftTiming};
pub use self::consensus::{BootstrapError, Consensus, RaftFault, ReadIndexError};
pub use self::group_commit::GroupCommit;
pub use self::links::LinkStatistics;
pub use self::log_conflict::LogConflict;
pub use self::lost_leaves::LeafHashes;
pub use self::membership::MembershipError;
pub use self::open::OpenError;
pub use self::propose::{AppliedProposal, COMMAND_LEN_MAX, FormatTooOld, ProposeError};
pub use self::replicated_state::{AppliedCommand, ReplicatedState};
pub use self::salvage::{SalvagedMember, salvage_member};
pub use self::sink_progress::SINKS_MAX;
pub use self::state_digests::{Divergence, StateDigest};
pub use self::state_machine::StateMachineError;
pub use self::status::{RaftRole, RaftStatus};
pub use self::type_config::NodeId;

#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
