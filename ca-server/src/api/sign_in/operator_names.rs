//! Operator names, as reported by the identity provider.
//!
//! A name is stored only in its own sealed record, never in a certificate or an audit event. Erasing the record leaves
//! an anonymous ID. Sign-in succeeds even if the name cannot be stored.

use std::collections::BTreeMap;

use mintmark_identity::operator::OperatorId;
use mintmark_proto::mintmark::raft::v1::{Actor, EraseOperatorName, PutVaultRecord, command};
use mintmark_vault::keyring::{Keyring, KeyringError, SealedRecord};

use crate::policy::Permit;
use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::state::{State, operator_name_vault_record};

/// Returns an operator's name, if one is stored and this server can decrypt it.
pub fn operator_name(guard: &RequestGuard, keyring: &Keyring, id: &OperatorId) -> Option<String> {
    let name = operator_name_vault_record(id);
    let find = |state: &State| SealedRecord::find(state, keyring.node_id(), &name);
    let sealed = guard.consensus.read(find).ok()?;
    open(keyring, &sealed).ok()
}

fn open(keyring: &Keyring, sealed: &SealedRecord) -> Result<String, KeyringError> {
    let bytes = keyring.open_record(sealed)?;
    Ok(String::from_utf8_lossy(bytes.expose()).into_owned())
}

/// Returns all names, keyed by operator ID.
///
/// # Errors
/// If this server is sealed.
pub fn all_operator_names(
    guard: &RequestGuard,
    keyring: &Keyring,
) -> Result<BTreeMap<String, String>, ApiError> {
    let found: Vec<_> = guard.consensus.read(|state| {
        let operators = state.operators();
        let find = |id| {
            let sealed =
                SealedRecord::find(state, keyring.node_id(), &operator_name_vault_record(&id));
            Some((id, sealed.ok()?))
        };
        operators.filter_map(|one| find(one.id)).collect()
    });
    let open =
        |(id, sealed): (OperatorId, SealedRecord)| Ok((id.to_string(), open(keyring, &sealed)?));
    found.into_iter().map(open).collect()
}

/// Stores an operator's name unless one is already stored.
pub async fn save_operator_name(
    guard: &RequestGuard,
    keyring: &Keyring,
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
    if let Err(error) = put(guard, keyring, &record, name).await {
        tracing::warn!(%error, "the name of an operator is not kept");
    }
}

async fn put(
    guard: &RequestGuard,
    keyring: &Keyring,
    record: &str,
    name: &str,
) -> Result<(), ApiError> {
    let node_id = keyring.node_id();
    let known = guard.consensus.read(|state| {
        let wrapped = state.wrapped_data_key(node_id).cloned();
        Some((state.cluster_id()?, wrapped?))
    });
    let (cluster_id, wrapped) = known.ok_or(KeyringError::NoWrappedDataKey)?;
    let entropy = &*guard.host.entropy;
    let record = keyring.seal_record(&cluster_id, &wrapped, record, name.as_bytes(), entropy)?;
    let actor = Actor::server(node_id);
    let record = Some(record);
    let body = command::Body::PutVaultRecord(PutVaultRecord { record });
    guard.propose(actor, body, None).await?;
    Ok(())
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
    guard.propose(permit.actor().clone(), body, None).await?;
    Ok(())
}
