//! Operator names, as reported by the identity provider.
//!
//! A name is stored only in its own sealed record, never in a certificate or an audit event. Once the record is erased,
//! only an anonymous ID remains. Sign-in succeeds even if the name cannot be stored.

use mintmark_access::Permit;
use mintmark_access::proposer::Proposer;
use mintmark_governance::operator::OperatorId;
use mintmark_proto::mintmark::raft::v1::{EraseOperatorName, PutVaultRecord, command};
use mintmark_signer::OperatorNames;
use mintmark_state::operator_name_vault_record;

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Stores an operator's name unless one is already stored.
pub async fn save_operator_name(
    guard: &RequestGuard,
    names: &OperatorNames,
    id: &OperatorId,
    name: &str,
) {
    let record = operator_name_vault_record(id);
    if guard
        .consensus
        .read(|state| state.vault_record(&record).is_some())
    {
        return;
    }
    let save = async {
        let record = Some(names.seal(id, name)?);
        let body = command::Body::PutVaultRecord(PutVaultRecord { record });
        guard
            .propose(Proposer::server(guard.consensus.node_id()), body, None)
            .await
    };
    if let Err(error) = save.await {
        tracing::warn!(%error, "cannot store an operator's name");
    }
}

/// Erases a name permanently.
///
/// # Errors
/// If no name is stored, or the command fails.
pub async fn erase_operator_name(
    guard: &RequestGuard,
    permit: &Permit,
    id: &str,
) -> Result<(), ApiError> {
    let id = id.to_owned();
    let body = command::Body::EraseOperatorName(EraseOperatorName { id });
    guard.propose(permit.proposer(), body, None).await?;
    Ok(())
}
