//! RPCs for creating a backup and for resuming service after a restore.

pub mod receipts;

use std::collections::BTreeSet;
use std::pin::Pin;

use futures_util::{Stream, TryStreamExt as _, stream};
use mintmark_access::Caller;
use mintmark_access::proposer::Proposer;
use mintmark_backup::age::{AgeRecipient, check_not_mixed};
use mintmark_backup::create::{BackupChunks, BackupSource, CreateBackupError};
use mintmark_backup::restore::denials::{
    DenialKind, DenialReplayStep, LostDenial, PendingDenials, Remedy, ReplayOutcome, has_entry,
};
use mintmark_backup::restore::replay::Replay;
use mintmark_consensus::COMMAND_LEN_MAX;
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::raft::v1::{BeginEpoch, Refusal, command};
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_signer::AuditLogKey;
use mintmark_state::State;
use prost::Message as _;
use sha2::{Digest as _, Sha256};
use tonic::Status;

use self::receipts::BackupReceipts;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maximum number of denials that one request can replay.
const DENIALS_MAX: usize = 50_000;
/// Leaves room in the epoch's command for the log key and the actor.
const EPOCH_DENIALS_BYTES_MAX: usize = COMMAND_LEN_MAX - 16 * 1024;

/// A stream of backup chunks.
pub type BackupStream = Pin<Box<dyn Stream<Item = Result<wire::BackupChunk, Status>> + Send>>;

pub async fn create_backup(
    guard: &RequestGuard,
    backup_source: &BackupSource,
    receipts: &BackupReceipts,
    proposer: Proposer,
    request: &wire::CreateBackupRequest,
) -> Result<BackupStream, ApiError> {
    let recipients = request.recipients.iter().map(|text| text.parse());
    let recipients: Result<Vec<AgeRecipient>, _> = recipients.collect();
    let recipients = recipients.map_err(|error| ApiError::invalid("recipients", error))?;
    check_not_mixed(&recipients).map_err(|error| ApiError::invalid("recipients", error))?;
    let asked_for = Allowed::Backup(approval::CreateBackup {
        recipients: recipients.iter().map(AgeRecipient::fingerprint).collect(),
    });
    let proposer = guard.authorize_once(proposer, asked_for).await?;
    let record_start = |body| async move { guard.propose(proposer, body, None).await.map(drop) };
    let download = Download {
        chunks: backup_source
            .create(recipients.clone(), record_start)
            .await?,
        source: backup_source.clone(),
        recipients,
        receipts: request.will_confirm.then(|| receipts.clone()),
        is_complete: false,
    };
    let chunks = stream::try_unfold(download, Download::next_chunk);
    Ok(Box::pin(
        chunks.map_err(|error| Status::from(ApiError::from(error))),
    ))
}

/// A backup in transit to a client.
struct Download {
    chunks: BackupChunks,
    source: BackupSource,
    recipients: Vec<AgeRecipient>,
    /// `None` for clients of release 0.5 and earlier, whose backups count once they have been sent.
    receipts: Option<BackupReceipts>,
    is_complete: bool,
}

impl Download {
    async fn next_chunk(mut self) -> Result<Option<(wire::BackupChunk, Self)>, CreateBackupError> {
        if self.is_complete {
            if self.receipts.is_none() {
                self.source.record_completion(&self.recipients).await?;
            }
            return Ok(None);
        }
        let chunk = self
            .chunks
            .recv()
            .await
            .ok_or(CreateBackupError::Interrupted)??;
        self.is_complete = chunk.is_last;
        let receipts = self.receipts.as_ref().filter(|_| chunk.is_last);
        let receipt =
            receipts.map(|all| all.issue(self.recipients.clone(), &*self.source.host.entropy));
        let chunk = wire::BackupChunk {
            data: chunk.data,
            done: chunk.bytes_done,
            total: chunk.bytes_total,
            receipt: receipt.unwrap_or_default(),
        };
        Ok(Some((chunk, self)))
    }
}

pub async fn confirm_backup(
    source: &BackupSource,
    receipts: &BackupReceipts,
    request: &wire::ConfirmBackupRequest,
) -> Result<(), ApiError> {
    let recipients = receipts
        .redeem(&request.receipt)
        .ok_or_else(|| ApiError::Refused {
            kind: Refusal::NotFound,
            detail: "this server has no unconfirmed backup with that receipt".to_owned(),
        })?;
    Ok(source.record_completion(&recipients).await?)
}

impl From<CreateBackupError> for ApiError {
    fn from(error: CreateBackupError) -> Self {
        match error {
            CreateBackupError::InvalidRecipientCount => Self::invalid("recipients", error),

            CreateBackupError::Keyring(error) => Self::Keyring(error),
            error => Self::Backup(describe_with_causes(&error)),
        }
    }
}

/// Checks that the command that starts the epoch can hold the bans and evictions, before anything is changed.
fn check_denial_count(
    guard: &RequestGuard,
    request: &wire::ConfirmRestoreRequest,
) -> Result<(), ApiError> {
    if request.denials.len() > DENIALS_MAX {
        return Err(ApiError::TooLarge {
            item_name: "the list of revocations",
            limit: DENIALS_MAX,
        });
    }
    let (mut pending, now) = (PendingDenials::default(), guard.host.clock.now());
    for denial in request.denials.iter().cloned().map(LostDenial::from) {
        guard
            .consensus
            .read(|state| pending.replay_step(&denial, state, now));
    }
    let epoch = pending.add_to(BeginEpoch::default());
    let count_max = guard.consensus.read(State::epoch_denied_agents_max);
    if epoch.bans.len().max(epoch.denied_agents.len()) <= count_max
        && epoch.encoded_len() <= EPOCH_DENIALS_BYTES_MAX
    {
        return Ok(());
    }
    Err(ApiError::Refused {
        kind: Refusal::Limit,
        detail: "a running cluster cannot reapply this many bans and evictions: stop all servers, and run \
                 `mintmark cluster recover` on one of them with the same --audit"
            .to_owned(),
    })
}

/// Replays the denials on a copy of the state.
pub async fn preview_restore(
    guard: &RequestGuard,
    caller: &Caller,
    request: wire::ConfirmRestoreRequest,
) -> Result<wire::ConfirmRestoreResponse, ApiError> {
    check_denial_count(guard, &request)?;
    let denials: Vec<_> = request.denials.into_iter().map(LostDenial::from).collect();
    let mut slot = guard.acquire_query_slot(caller).await;
    let state = guard.copy_state(&mut slot).await;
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
    log_key: &AuditLogKey,
    proposer: Proposer,
    request: &wire::ConfirmRestoreRequest,
) -> Result<wire::ConfirmRestoreResponse, ApiError> {
    check_denial_count(guard, request)?;
    let Some(hold) = guard.consensus.read(|state| state.issuance_hold().cloned()) else {
        return Err(ApiError::Refused {
            kind: Refusal::Conflict,
            detail:
                "there is nothing to confirm: no agent has reported a newer state than the cluster's"
                    .to_owned(),
        });
    };
    let proposer = allow_confirmation(guard, proposer, &request.denials).await?;
    let mut denied = PendingDenials::default();
    let (applied_denials, by_hand) =
        repeat(guard, &proposer, &request.denials, &mut denied).await?;
    let (log_key, log_key_record, epoch) = log_key.generate_for_next_epoch()?;
    let body = denied.add_to(BeginEpoch {
        epoch,
        ground: "confirmed".to_owned(),
        known_until_ms: hold.since_ms,
        log_key: Some(log_key),
        log_key_record: Some(log_key_record),
        ..BeginEpoch::default()
    });
    guard
        .propose(proposer, command::Body::BeginEpoch(body), None)
        .await?;
    Ok(wire::ConfirmRestoreResponse {
        epoch,
        applied_denials,
        by_hand,
    })
}

/// Requires approval of the entire list of denials if the caller is remote.
async fn allow_confirmation(
    guard: &RequestGuard,
    proposer: Proposer,
    denials: &[wire::LostDenial],
) -> Result<Proposer, ApiError> {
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
    guard.authorize_once(proposer, asked_for).await
}

/// Replays the denials that were lost in the restore. Returns the number applied and the denials that an operator must
/// replay manually.
async fn repeat(
    guard: &RequestGuard,
    proposer: &Proposer,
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
            DenialReplayStep::Command(body) => propose_denial(guard, proposer, body).await?,
            DenialReplayStep::Deferred if denial.kind() == Some(DenialKind::EntryDeletions) => {
                deletions.push(one);
                continue;
            }
            DenialReplayStep::Deferred => ReplayOutcome::Applied,
            DenialReplayStep::NothingToReplay => ReplayOutcome::NotNeeded,
            DenialReplayStep::NeedsOperator(attempts) => {
                for (attempt, body) in attempts {
                    if propose_denial(guard, proposer, body).await? == ReplayOutcome::Applied {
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
        propose_denial(guard, proposer, body).await?;
    }
    // A batch can be rejected as a whole or per entry, and an entry that is not visible to the actor is rejected as
    // nonexistent. The state must therefore be checked to determine which deletions are still needed.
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
    proposer: &Proposer,
    body: command::Body,
) -> Result<ReplayOutcome, ApiError> {
    match guard.propose(proposer.clone(), body, None).await {
        Ok(applied) => Ok(ReplayOutcome::from(&applied.result)),
        Err(ApiError::Refused { kind, .. }) => Ok(kind.into()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod window_tests;

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::raft::v1::{CreateEntries, RaiseFormat};
    use mintmark_state::FORMAT_NEWEST;
    use mintmark_state::testing::{entry, local_actor, role_actor};

    use super::*;
    use crate::testing::{TestServer, proposer};

    #[tokio::test(start_paused = true)]
    async fn a_downloaded_backup_counts_once_its_client_has_confirmed_it() {
        for will_confirm in [true, false] {
            let server = Box::pin(TestServer::issuing(false)).await;
            let format = FORMAT_NEWEST;
            server
                .apply(command::Body::RaiseFormat(RaiseFormat { format }))
                .await;
            let counts = || server.consensus.read(State::last_backup_time).is_some();
            let (source, receipts) = (server.backup_source(), BackupReceipts::default());
            let key = mintmark_backup::age::AgeIdentity::generate(&*server.host.entropy).unwrap();
            let request = wire::CreateBackupRequest {
                recipients: vec![key.recipient().to_string()],
                will_confirm,
            };
            let chunks = create_backup(
                &server.guard,
                &source,
                &receipts,
                proposer(local_actor()),
                &request,
            );
            let chunks = Box::pin(chunks).await.unwrap();
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
            assert!(!counts(), "nothing has been read");
            let mut chunks: Vec<_> = chunks.try_collect().await.unwrap();
            assert_eq!(counts(), !will_confirm);
            let request = wire::ConfirmBackupRequest {
                receipt: chunks.pop().unwrap().receipt,
            };
            for is_valid in [will_confirm, false] {
                assert_eq!(
                    confirm_backup(&source, &receipts, &request).await.is_ok(),
                    is_valid
                );
                assert!(counts());
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn evictions_that_exceed_one_command_are_refused_in_advance() {
        let server = Box::pin(TestServer::issuing(false)).await;
        let eviction = |n: usize| wire::LostDenial {
            action: "agent.evict".to_owned(),
            subject: format!("spiffe://example.org/spire/agent/{n:01000}"),
            ..wire::LostDenial::default()
        };
        for (count, fits) in [(900, true), (1_100, false)] {
            let request = wire::ConfirmRestoreRequest {
                denials: (0..count).map(eviction).collect(),
            };
            assert_eq!(check_denial_count(&server.guard, &request).is_ok(), fits);
        }
    }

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
        let guard = &server.guard;
        for (actor, expected) in [
            (role_actor("/without-a-role"), (0, lost.clone())),
            (local_actor(), (1, Vec::new())),
        ] {
            let mut denied = PendingDenials::default();
            let outcome = Box::pin(repeat(guard, &proposer(actor), &lost, &mut denied)).await;
            assert_eq!(outcome.unwrap(), expected);
        }
    }
}
