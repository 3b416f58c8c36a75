//! RPCs for creating a backup and for resuming service after a restore.

use std::collections::BTreeSet;
use std::pin::Pin;

use futures_util::{Stream, StreamExt as _};
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{Actor, BeginEpoch, Refusal, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_vault::keyring::{Keyring, KeyringError};
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::authority::log_key::{LogKeyError, generate_log_key};
use crate::backup::age::AgeRecipient;
use crate::backup::create::{BackupSource, CreateBackupError};
use crate::policy::Caller;
use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::restore::denials::{
    DenialKind, DenialReplayStep, LostDenial, PendingDenials, Remedy, ReplayOutcome, has_entry,
};
use crate::restore::replay::Replay;
use crate::state::State;

/// Maximum number of denials that one request can replay.
const DENIALS_MAX: usize = 50_000;

/// A stream of backup chunks.
pub type BackupStream = Pin<Box<dyn Stream<Item = Result<wire::BackupChunk, Status>> + Send>>;

pub async fn create_backup(
    guard: &RequestGuard,
    backup_source: &BackupSource,
    actor: Actor,
    request: &wire::CreateBackupRequest,
) -> Result<BackupStream, ApiError> {
    let recipients = request.recipients.iter().map(|text| text.parse());
    let recipients: Result<Vec<AgeRecipient>, _> = recipients.collect();
    let recipients = recipients.map_err(|error| ApiError::invalid("recipients", error))?;
    let asked_for = Allowed::Backup(approval::CreateBackup {
        recipients: recipients.iter().map(ToString::to_string).collect(),
    });
    let actor = guard.authorize_once(actor, asked_for).await?;
    let pieces = backup_source.create(actor, recipients).await?;
    let pieces = ReceiverStream::new(pieces).map(|piece| match piece {
        Ok(piece) => Ok(wire::BackupChunk {
            data: piece.data,
            done: piece.bytes_done,
            total: piece.bytes_total,
        }),
        Err(error) => Err(ApiError::from(error).into()),
    });
    Ok(Box::pin(pieces))
}

impl From<CreateBackupError> for ApiError {
    fn from(error: CreateBackupError) -> Self {
        match error {
            CreateBackupError::InvalidRecipientCount => Self::invalid("recipients", error),
            CreateBackupError::RecordInAuditLog(error) => error,
            CreateBackupError::Keyring(error) => Self::Keyring(error),
            error => Self::Backup(describe_with_causes(&error)),
        }
    }
}

impl From<LogKeyError> for ApiError {
    fn from(error: LogKeyError) -> Self {
        Self::Internal(describe_with_causes(&error))
    }
}

fn check_denial_count(request: &wire::ConfirmRestoreRequest) -> Result<(), ApiError> {
    if request.denials.len() > DENIALS_MAX {
        return Err(ApiError::TooLarge {
            item_name: "the list of denials",
            limit: DENIALS_MAX,
        });
    }
    Ok(())
}

/// Replays the denials on a copy of the state.
pub async fn preview_restore(
    guard: &RequestGuard,
    caller: &Caller,
    request: wire::ConfirmRestoreRequest,
) -> Result<wire::ConfirmRestoreResponse, ApiError> {
    check_denial_count(&request)?;
    let denials: Vec<_> = request.denials.into_iter().map(LostDenial::from).collect();
    let state = guard.read_with_query_slot(caller, State::clone).await;
    let replay = Replay::in_current_format(state, &denials, guard.host.clock.now());
    Ok(wire::ConfirmRestoreResponse {
        epoch: replay.state.epoch().saturating_add(1),
        applied_denials: replay.replayed_count as u64,
        by_hand: replay.manual_denials.into_iter().map(Into::into).collect(),
    })
}

/// Starts a new epoch in a running cluster whose data was deliberately restored from an older copy.
pub async fn confirm_restore(
    guard: &RequestGuard,
    keyring: &Keyring,
    actor: Actor,
    request: &wire::ConfirmRestoreRequest,
) -> Result<wire::ConfirmRestoreResponse, ApiError> {
    check_denial_count(request)?;
    let Some(hold) = guard.consensus.read(|state| state.issuance_hold().cloned()) else {
        return Err(ApiError::Refused {
            kind: Refusal::Conflict,
            detail:
                "there is nothing to confirm: no agent remembers a later state than the cluster has"
                    .to_owned(),
        });
    };
    let actor = allow_confirmation(guard, actor, &request.denials).await?;
    let mut denied = PendingDenials::default();
    let (applied_denials, by_hand) = repeat(guard, &actor, &request.denials, &mut denied).await?;
    let (log_key, log_key_record, epoch) = create_next_log_key(guard, keyring)?;
    let body = denied.add_to(BeginEpoch {
        epoch,
        ground: "confirmed".to_owned(),
        known_until_ms: hold.since_ms,
        log_key: Some(log_key),
        log_key_record: Some(log_key_record),
        ..BeginEpoch::default()
    });
    guard
        .propose(actor, command::Body::BeginEpoch(body), None)
        .await?;
    Ok(wire::ConfirmRestoreResponse {
        epoch,
        applied_denials,
        by_hand,
    })
}

/// Requires remote callers to have the whole list of denials approved.
async fn allow_confirmation(
    guard: &RequestGuard,
    actor: Actor,
    denials: &[wire::LostDenial],
) -> Result<Actor, ApiError> {
    let mut hasher = Sha256::new();
    let mut authorities = BTreeSet::new();
    for denial in denials {
        hasher.update(denial.encode_length_delimited_to_vec());
        if DenialKind::of_action(&denial.action) == Some(DenialKind::Authorities) {
            authorities.insert(denial.subject.clone());
        }
    }
    let next = |state: &State| state.epoch().saturating_add(1);
    let asked_for = Allowed::ConfirmRestore(approval::ConfirmRestore {
        epoch: guard.consensus.read(next),
        denials_sha256: hasher.finalize().to_vec(),
        denials: u32::try_from(denials.len()).unwrap_or(u32::MAX),
        authorities: authorities.into_iter().collect(),
    });
    guard.authorize_once(actor, asked_for).await
}

/// Replays the denials that the restore lost. Returns the number applied, and those that an operator must replay
/// manually.
async fn repeat(
    guard: &RequestGuard,
    actor: &Actor,
    lost: &[wire::LostDenial],
    denied: &mut PendingDenials,
) -> Result<(u64, Vec<wire::LostDenial>), ApiError> {
    let (mut applied, mut by_hand) = (0_u64, Vec::new());
    let mut deletions = Vec::new();
    for one in lost {
        let denial = LostDenial::from(one.clone());
        let now = guard.host.clock.now();
        let step = guard
            .consensus
            .read(|state| denied.replay_step(&denial, state, now));
        let mut remedy = Remedy::Unspecified;
        let outcome = match step {
            DenialReplayStep::Command(body) => propose_denial(guard, actor, body).await?,
            DenialReplayStep::Deferred if denial.kind() == Some(DenialKind::EntryDeletions) => {
                deletions.push(one);
                continue;
            }
            DenialReplayStep::Deferred => ReplayOutcome::Applied,
            DenialReplayStep::NothingToReplay => ReplayOutcome::NotNeeded,
            DenialReplayStep::NeedsOperator(attempts) => {
                for (attempt, body) in attempts {
                    if propose_denial(guard, actor, body).await? == ReplayOutcome::Applied {
                        remedy = attempt;
                        break;
                    }
                }
                ReplayOutcome::Refused
            }
        };
        match outcome {
            ReplayOutcome::Applied => applied = applied.saturating_add(1),
            ReplayOutcome::NotNeeded => {}
            ReplayOutcome::Refused => by_hand.push(denial.to_report(remedy).into()),
        }
    }
    for body in denied.entry_deletion_commands() {
        propose_denial(guard, actor, body).await?;
    }
    // A batch can be rejected as a whole or per entry, and an entry that the actor cannot see is rejected as if it did
    // not exist. Only the state shows which deletions are still needed.
    for one in deletions {
        if guard.consensus.read(|state| has_entry(state, &one.subject)) {
            by_hand.push(one.clone());
        } else {
            applied = applied.saturating_add(1);
        }
    }
    Ok((applied, by_hand))
}

async fn propose_denial(
    guard: &RequestGuard,
    actor: &Actor,
    body: command::Body,
) -> Result<ReplayOutcome, ApiError> {
    match guard.propose(actor.clone(), body, None).await {
        Ok(applied) => Ok(ReplayOutcome::from(&applied.result)),
        Err(ApiError::Refused { kind, .. }) => Ok(kind.into()),
        Err(error) => Err(error),
    }
}

type NextEpochLogKey = (
    mintmark_proto::mintmark::state::v1::LogKey,
    mintmark_proto::mintmark::state::v1::VaultRecord,
    u64,
);

/// Generates the name and key of the next epoch's audit log.
///
/// # Errors
/// If this server cannot use the vault.
pub fn create_next_log_key(
    guard: &RequestGuard,
    keyring: &Keyring,
) -> Result<NextEpochLogKey, ApiError> {
    let known = guard.consensus.read(|state: &State| {
        let wrapped = state.wrapped_data_key(keyring.node_id()).cloned();
        let epoch = state.epoch().saturating_add(1);
        Some((
            state.cluster_id()?,
            wrapped?,
            state.trust_domain()?.clone(),
            epoch,
        ))
    });
    let (cluster_id, wrapped, trust_domain, epoch) = known.ok_or(KeyringError::NoWrappedDataKey)?;
    let entropy = &*guard.host.entropy;
    let seal = |name: &str, bytes: &[u8]| {
        let sealed = keyring.seal_record(&cluster_id, &wrapped, name, bytes, entropy);
        sealed.map_err(|error| ApiError::Internal(describe_with_causes(&error)))
    };
    let (key, record) = generate_log_key(&guard.host, &trust_domain, epoch, seal)?;
    Ok((key, record, epoch))
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::raft::v1::{CreateEntries, RaiseFormat};

    use super::*;
    use crate::api::fixture::TestServer;
    use crate::state::FORMAT_NEWEST;
    use crate::state::testing::{entry, local_actor, role_actor};

    #[tokio::test(start_paused = true)]
    async fn a_refused_deletion_is_left_to_the_operator() {
        let server = Box::pin(TestServer::issuing(false)).await;
        let format = FORMAT_NEWEST;
        let raise = command::Body::RaiseFormat(RaiseFormat { format });
        server.apply(raise).await;
        let entries = vec![entry("web", "/nodes", "/web", &["unix:uid:1"])];
        let create = command::Body::CreateEntries(CreateEntries { entries });
        server.apply(create).await;
        let lost = vec![wire::LostDenial {
            action: "entry.delete".to_owned(),
            subject: "web".to_owned(),
            ..wire::LostDenial::default()
        }];
        let guard = &server.context.guard;
        for (actor, expected) in [
            (role_actor("/without-a-role"), (0, lost.clone())),
            (local_actor(), (1, Vec::new())),
        ] {
            let mut denied = PendingDenials::default();
            let outcome = Box::pin(repeat(guard, &actor, &lost, &mut denied)).await;
            assert_eq!(outcome.unwrap(), expected);
        }
    }
}
