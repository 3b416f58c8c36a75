//! Resolves the reuse of an epoch number.
//!
//! A restore starts the epoch that follows the backup's epoch. A second restore from the same backup therefore reuses
//! an epoch number that agents have already seen with a different history, and the agents reject its updates. The
//! cluster resolves this by advancing to the next epoch.
//!
//! The epoch is only advanced after a restore, and only in response to a statement that describes a different log and
//! is signed by this cluster's trust-domain key.

use mintmark_access::proposer::Proposer;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::agent::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{BeginEpoch, command};
use mintmark_state::State;

use super::MintmarkAgentService;
use crate::request::error::ApiError;

/// Returns the public key of the audit log, which is unique to an epoch.
fn own_log(state: &State) -> String {
    let verifier = state.log_verifier();
    verifier.map(ToString::to_string).unwrap_or_default()
}

/// Returns true if the agent's epoch number equals ours, but belongs to a different history of the cluster.
pub(super) fn has_conflicting_epoch(begin: &wire::agent_message::Begin, state: &State) -> bool {
    let from = begin.resume_from.as_ref();
    from.is_some_and(|from| from.epoch == state.epoch())
        && !begin.log_vkey.is_empty()
        && begin.log_vkey != own_log(state)
}

impl MintmarkAgentService {
    /// Starts the next epoch if the statement proves that the current number was already used.
    pub(super) async fn begin_next_epoch_on_conflict(
        &self,
        presented_statement: Option<&wire::GetStatementResponse>,
    ) {
        let now = self.guard.host.clock.now();
        let is_taken = |statement: &mut wire::Statement, state: &State| {
            // An epoch that followed ours shows that the disks were reverted, which only an operator may confirm.
            let signed_at = Timestamp::from_unix_millis(statement.time_ms);
            let is_reverted = state.issuance_hold().is_some()
                || statement.epoch > state.epoch()
                    && !state.is_explained_by_restore(signed_at, now);
            state.is_epoch_recent(now)
                && !is_reverted
                && statement.epoch >= state.epoch()
                && statement.log_vkey != own_log(state)
        };
        if self
            .guard
            .verify_trust_statement(presented_statement, is_taken)
            .is_none()
        {
            return;
        }
        match self.begin_next_epoch().await {
            Ok(epoch) => tracing::warn!(
                epoch,
                "agents reported a different epoch with the same number, from an earlier restore; started the \
                 next epoch"
            ),
            // Another server may have just done the same.
            Err(error) => tracing::debug!(%error, "cannot start the next epoch"),
        }
    }

    async fn begin_next_epoch(&self) -> Result<u64, ApiError> {
        let epoch_start = self
            .guard
            .consensus
            .read(|state| state.epoch_start().cloned());
        let mut epoch_start = epoch_start.unwrap_or_default();
        let format = self.guard.consensus.read(State::format_version);
        let keeps_denied_agents = format >= mintmark_state::FORMAT_LARGE_RESTORES;
        if keeps_denied_agents {
            epoch_start.denied_agents.clear();
        }
        let (log_key, log_key_record, epoch) = self.log_key.generate_for_next_epoch()?;
        let body = BeginEpoch {
            epoch,
            ground: "restored".to_owned(),
            known_until_ms: epoch_start.known_until_ms,
            log_key: Some(log_key),
            log_key_record: Some(log_key_record),
            denied_agents: epoch_start.denied_agents,
            keeps_denied_agents,
            revoked_authorities: epoch_start.denied_authorities,
            ..BeginEpoch::default()
        };
        let by_server = Proposer::server(self.guard.consensus.node_id());
        let body = command::Body::BeginEpoch(body);
        self.guard.propose(by_server, body, None).await?;
        Ok(epoch)
    }
}
