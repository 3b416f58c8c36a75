//! The cluster service, `mintmark.cluster.v1`.
//!
//! A server joins with a server token and proof of possession of its key. It receives only its own certificate and the
//! data key, wrapped for its vault. A background job in `cluster` then adds it to the Raft group.

mod access;
mod agents;
mod backup;
mod issuances;
mod join_tokens;
mod lookup;
mod replacement;
mod responses;
mod rotation_status;
pub mod status;

use std::collections::BTreeSet;

use mintmark_access::{Action, Permit};
use mintmark_attestation::server_pod::ServerPodVerifier;
use mintmark_audit::AuditLog;
use mintmark_backup::create::BackupSource;
use mintmark_proto::header::{CHECK_UNSEAL_HEADER, PROBE_COMMIT_HEADER};
use mintmark_proto::mintmark::approval::v1 as approval;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{
    MigrateKek, RevokeAuthority, RevokeJoinToken, TaintAuthority, command,
};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, Entry};
use mintmark_queries::classical_callers::classical_callers;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_signer::{AdmissionKeys, AuditLogKey};
use mintmark_state::State;
use tonic::{Request, Response, Status};

use self::backup::BackupStream;
pub use self::backup::receipts::BackupReceipts;
use self::lookup::EntrySearch;
use self::responses::ExplainQuery;
use self::status::StatusReader;
use super::entry::EntryService;
use crate::cluster::commit_probe::CommitProber;
use crate::cluster::settings::SettingsUpdate;
use crate::cluster::{admission, format, removal, settings, witnesses};
use crate::request::error::ApiError;
use crate::request::{RequestGuard, parse_idempotency_key};

/// Implements `mintmark.cluster.v1.Cluster`.
#[derive(Debug, Clone)]
pub struct ClusterService {
    pub guard: RequestGuard,
    pub admission_keys: AdmissionKeys,
    /// Generates the log key for the new epoch when a restore is confirmed.
    pub log_key: AuditLogKey,
    /// Verifies pods that request to join as servers.
    pub server_pods: Option<ServerPodVerifier>,
    pub rotation: AuthorityRotation,
    pub backup_source: BackupSource,
    pub backup_receipts: BackupReceipts,
    pub audit: AuditLog,
    pub status: StatusReader,
    pub commit_prober: CommitProber,
}

impl wire::cluster_server::Cluster for ClusterService {
    type CreateBackupStream = BackupStream;

    async fn create_backup(
        &self,
        request: Request<wire::CreateBackupRequest>,
    ) -> Result<Response<BackupStream>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::CreateBackup).await?;
        let proposer = permit.proposer();
        let pieces = backup::create_backup(
            &self.guard,
            &self.backup_source,
            &self.backup_receipts,
            proposer,
            request.get_ref(),
        )
        .await?;
        Ok(Response::new(pieces))
    }

    async fn confirm_backup(
        &self,
        request: Request<wire::ConfirmBackupRequest>,
    ) -> Result<Response<wire::ConfirmBackupResponse>, Status> {
        // The receipt shows that the backup itself was approved.
        let _ = self
            .guard
            .authorize(&request, Action::ConfirmBackup)
            .await?;
        backup::confirm_backup(
            &self.backup_source,
            &self.backup_receipts,
            request.get_ref(),
        )
        .await?;
        Ok(Response::new(wire::ConfirmBackupResponse {}))
    }

    async fn preview_restore(
        &self,
        request: Request<wire::ConfirmRestoreRequest>,
    ) -> Result<Response<wire::ConfirmRestoreResponse>, Status> {
        let action = Action::PreviewRestore;
        let (caller, _) = self.guard.authorize(&request, action).await?;
        let preview = backup::preview_restore(&self.guard, &caller, request.into_inner());
        Ok(Response::new(Box::pin(preview).await?))
    }

    async fn confirm_restore(
        &self,
        request: Request<wire::ConfirmRestoreRequest>,
    ) -> Result<Response<wire::ConfirmRestoreResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ConfirmRestore)
            .await?;
        let proposer = permit.proposer();
        let asked = request.get_ref();
        let confirmed =
            backup::confirm_restore(&self.guard, &self.log_key, proposer, asked).await?;
        self.rotation.run_now();
        Ok(Response::new(confirmed))
    }

    async fn join(
        &self,
        request: Request<wire::JoinRequest>,
    ) -> Result<Response<wire::JoinResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::JoinCluster).await?;
        self.guard.rate_limit_anonymous_attempt(&caller, None)?;
        drop(permit);
        let (pods, request) = (self.server_pods.as_ref(), request.into_inner());
        let response =
            admission::admit_server(&self.guard, &self.admission_keys, pods, &caller, request)
                .await?;
        self.rotation.run_now();
        Ok(Response::new(response))
    }

    async fn create_server_token(
        &self,
        request: Request<wire::CreateServerTokenRequest>,
    ) -> Result<Response<wire::CreateServerTokenResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::CreateServerToken)
            .await?;
        let proposer = permit.proposer();
        let made = admission::create_server_token(&self.guard, proposer, request.get_ref()).await?;
        Ok(Response::new(made))
    }

    async fn list_join_tokens(
        &self,
        request: Request<wire::ListJoinTokensRequest>,
    ) -> Result<Response<wire::ListJoinTokensResponse>, Status> {
        let action = Action::ListJoinTokens;
        let (caller, permit) = self.guard.authorize(&request, action).await?;
        let page = join_tokens::list(&self.guard, &caller, &permit, request.get_ref()).await?;
        Ok(Response::new(page))
    }

    async fn revoke_join_token(
        &self,
        request: Request<wire::RevokeJoinTokenRequest>,
    ) -> Result<Response<wire::RevokeJoinTokenResponse>, Status> {
        let action = Action::RevokeJoinToken;
        let (_, permit) = self.guard.authorize(&request, action).await?;
        let key = parse_idempotency_key(&request)?;
        let token_sha256 = request.into_inner().token_sha256;
        if token_sha256.len() != 32 {
            Err(ApiError::invalid("token_sha256", "must be 32 bytes"))?;
        }
        let body = command::Body::RevokeJoinToken(RevokeJoinToken { token_sha256 });
        let proposer = permit.proposer();
        self.guard.propose(proposer, body, key).await?;
        Ok(Response::new(wire::RevokeJoinTokenResponse {}))
    }

    async fn remove_server(
        &self,
        request: Request<wire::RemoveServerRequest>,
    ) -> Result<Response<wire::RemoveServerResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::RemoveServer).await?;
        let key = parse_idempotency_key(&request)?;
        let asked = request.get_ref();
        if asked.node_id == 0 {
            Err(ApiError::invalid("node_id", "is missing"))?;
        }
        let proposer = permit.proposer();
        let has_left = removal::remove_server(&self.guard, proposer, asked, key).await?;
        self.rotation.run_now();
        let staying = removal::remaining_voters(&self.guard, asked.node_id).len();
        let pinned = |state: &State| -> Vec<String> {
            let agents = state.agents_pinning_a_key().filter(|_| asked.compromised);
            agents.map(|node| node.agent_id.clone()).collect()
        };
        Ok(Response::new(wire::RemoveServerResponse {
            has_left,
            pinned_agents: self.guard.consensus.read(pinned),
            staying_voters: u32::try_from(staying).unwrap_or(u32::MAX),
        }))
    }

    async fn get_status(
        &self,
        request: Request<wire::GetStatusRequest>,
    ) -> Result<Response<wire::Status>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::GetClusterStatus)
            .await?;
        // The check costs every server logins or 256 MiB for a passphrase, so permission to read is not enough.
        let check_unseal =
            request.metadata().contains_key(CHECK_UNSEAL_HEADER) && !permit.is_granted_by_role();
        let (commit_probe, frozen) = if request.metadata().contains_key(PROBE_COMMIT_HEADER) {
            // A server that has just stopped responding is still considered reachable for a few seconds.
            let frozen = self.guard.consensus.refresh_member_health(check_unseal);
            let (probe, frozen) = tokio::join!(self.commit_prober.probe(), frozen);
            (Some(probe), frozen)
        } else {
            (None, BTreeSet::new())
        };
        let now = self.guard.host.clock.now();
        let audit_log = Some(self.audit.growth(now).await);
        let mut turn = self.guard.acquire_query_slot(&caller).await;
        let mut status = turn.run_timed(|| self.status.probed_status(&frozen, commit_probe));
        for member in &mut status.members {
            // An earlier result says nothing about a restart now.
            if let Some(health) = &mut member.health
                && (!check_unseal || member.silent)
            {
                health.unseal_check = None;
            }
        }
        Ok(Response::new(wire::Status {
            audit_log,
            ..status
        }))
    }

    async fn list_authorities(
        &self,
        request: Request<wire::ListAuthoritiesRequest>,
    ) -> Result<Response<wire::ListAuthoritiesResponse>, Status> {
        let (caller, _) = self
            .guard
            .authorize(&request, Action::ListAuthorities)
            .await?;
        let now = self.guard.host.clock.now();
        let list = |state: &State| responses::list_authorities(state, now);
        Ok(Response::new(
            self.guard.read_with_query_slot(&caller, list).await,
        ))
    }

    async fn prepare_authority(
        &self,
        request: Request<wire::PrepareAuthorityRequest>,
    ) -> Result<Response<wire::PrepareAuthorityResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::PrepareAuthority)
            .await?;
        let kind = match request.get_ref().kind() {
            AuthorityKind::Unspecified => Err(ApiError::invalid("kind", "is missing"))?,
            AuthorityKind::Wit => Err(ApiError::invalid("kind", "is WIT, which is not supported"))?,
            kind => kind,
        };
        self.guard.check_bundle_has_room(&[])?;
        let asked_for = Allowed::PrepareAuthority(approval::PrepareAuthority { kind: kind.into() });
        let proposer = permit.proposer();
        let proposer = self.guard.authorize_once(proposer, asked_for).await?;
        let prepared = self.rotation.prepare_authority(kind, proposer.actor).await;
        let authority_id = prepared.map_err(ApiError::Rotation)?;
        Ok(Response::new(wire::PrepareAuthorityResponse {
            authority_id,
        }))
    }

    async fn taint_authority(
        &self,
        request: Request<wire::TaintAuthorityRequest>,
    ) -> Result<Response<wire::TaintAuthorityResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::TaintAuthority)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let authority_id = request.into_inner().authority_id;
        let body = command::Body::TaintAuthority(TaintAuthority {
            authority_id: authority_id.clone(),
            spread_seconds: 0,
        });
        let authority = self.withdraw(permit, authority_id, body, key).await?;
        Ok(Response::new(wire::TaintAuthorityResponse {
            authority: Some(authority),
        }))
    }

    async fn revoke_authority(
        &self,
        request: Request<wire::RevokeAuthorityRequest>,
    ) -> Result<Response<wire::RevokeAuthorityResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::RevokeAuthority)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let authority_id = request.into_inner().authority_id;
        let body = command::Body::RevokeAuthority(RevokeAuthority {
            authority_id: authority_id.clone(),
        });
        let authority = self.withdraw(permit, authority_id, body, key).await?;
        Ok(Response::new(wire::RevokeAuthorityResponse {
            authority: Some(authority),
        }))
    }

    async fn replace_authorities(
        &self,
        request: Request<wire::ReplaceAuthoritiesRequest>,
    ) -> Result<Response<wire::ReplaceAuthoritiesResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ReplaceAuthorities)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let wanted = replacement::ReplacementRequest::from_wire(request.get_ref())?;
        let proposer = permit.proposer();
        let started = replacement::start_replacement(&self.guard, proposer, wanted, key).await?;
        self.rotation.run_now();
        Ok(Response::new(wire::ReplaceAuthoritiesResponse {
            replacement: self.status.status().replacement,
            started,
        }))
    }

    async fn control_replacement(
        &self,
        request: Request<wire::ControlReplacementRequest>,
    ) -> Result<Response<wire::ControlReplacementResponse>, Status> {
        use wire::control_replacement_request::Order as RequestedOrder;
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ControlReplacement)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let order = match request.get_ref().order() {
            RequestedOrder::Unspecified => Err(ApiError::invalid("order", "is missing"))?,
            RequestedOrder::Pause => Order::Pause,
            RequestedOrder::Continue => Order::Continue,
            RequestedOrder::Abort => Order::Abort,
        };
        replacement::control_replacement(&self.guard, permit.proposer(), order, key).await?;
        self.rotation.run_now();
        Ok(Response::new(wire::ControlReplacementResponse {
            replacement: self.status.status().replacement,
        }))
    }

    async fn locate_agents(
        &self,
        request: Request<wire::LocateAgentsRequest>,
    ) -> Result<Response<wire::LocateAgentsResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::LocateAgents).await?;
        let found = agents::locate_agents(&self.guard, &permit, request.get_ref()).await?;
        Ok(Response::new(found))
    }

    async fn explain_entries(
        &self,
        request: Request<wire::ExplainEntriesRequest>,
    ) -> Result<Response<wire::ExplainEntriesResponse>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::ExplainEntries)
            .await?;
        let question = ExplainQuery::from_wire(request.get_ref())?;
        let now = self.guard.host.clock.now();
        let explain =
            |state: &State| responses::explain_entries(state, &permit.view(state), &question, now);
        Ok(Response::new(self.guard.scan_step(&caller, explain).await))
    }

    async fn check_entries(
        &self,
        request: Request<wire::CheckEntriesRequest>,
    ) -> Result<Response<wire::CheckEntriesResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::CheckEntries).await?;
        let entries = EntryService(self.guard.clone());
        let agents_of = |state: &State, entry: &Entry| {
            let now = self.guard.host.clock.now();
            responses::serving_agents(state, &permit.view(state), entry, now)
        };
        let checked = entries.dry_run(&caller, &permit, request.get_ref(), agents_of);
        Ok(Response::new(Box::pin(checked).await?))
    }

    async fn explain_access(
        &self,
        request: Request<wire::ExplainAccessRequest>,
    ) -> Result<Response<wire::ExplainAccessResponse>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::ExplainAccess)
            .await?;
        let query = access::AccessQuery::from_wire(request.get_ref())?;
        let explain = |state: &State| query.run(&permit.view(state));
        let response = self.guard.read_with_query_slot(&caller, explain).await?;
        Ok(Response::new(response))
    }

    async fn find_entries(
        &self,
        request: Request<wire::FindEntriesRequest>,
    ) -> Result<Response<wire::FindEntriesResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::FindEntries).await?;
        let search = EntrySearch::from_wire(request.get_ref())?;
        let found = search.run(&self.guard, &caller, &permit).await;
        Ok(Response::new(found))
    }

    async fn find_agents(
        &self,
        request: Request<wire::FindAgentsRequest>,
    ) -> Result<Response<wire::FindAgentsResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::FindAgents).await?;
        let found = agents::find_agents(&self.guard, &caller, &permit, request.get_ref());
        Ok(Response::new(Box::pin(found).await?))
    }

    async fn count_issuances(
        &self,
        request: Request<wire::CountIssuancesRequest>,
    ) -> Result<Response<wire::CountIssuancesResponse>, Status> {
        let action = Action::CountIssuances;
        let (caller, permit) = self.guard.authorize(&request, action).await?;
        let (index, request) = (self.audit.search(), request.get_ref());
        let counted = issuances::count_issuances(&self.guard, &caller, &permit, index, request);
        Ok(Response::new(Box::pin(counted).await?))
    }

    async fn list_expiring(
        &self,
        request: Request<wire::ListExpiringRequest>,
    ) -> Result<Response<wire::ListExpiringResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::ListExpiring).await?;
        let asked = request.get_ref();
        let items = lookup::list_expiring(&self.guard, &caller, &permit, asked).await;
        Ok(Response::new(wire::ListExpiringResponse { items }))
    }

    async fn list_classical_callers(
        &self,
        request: Request<wire::ListClassicalCallersRequest>,
    ) -> Result<Response<wire::ClassicalCallers>, Status> {
        let action = Action::ListClassicalCallers;
        let (caller, _permit) = self.guard.authorize(&request, action).await?;
        let now = self.guard.host.clock.now();
        let found = self
            .guard
            .scan_step(&caller, |state| classical_callers(state, now));
        Ok(Response::new(found.await))
    }

    async fn finish_upgrade(
        &self,
        request: Request<wire::FinishUpgradeRequest>,
    ) -> Result<Response<wire::FinishUpgradeResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::FinishUpgrade)
            .await?;
        let format = format::upgrade_format_now(&self.guard, permit.proposer()).await?;
        Ok(Response::new(wire::FinishUpgradeResponse { format }))
    }

    async fn migrate_kek(
        &self,
        request: Request<wire::MigrateKekRequest>,
    ) -> Result<Response<wire::MigrateKekResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::MigrateKek).await?;
        let key = parse_idempotency_key(&request)?;
        let cancel = request.get_ref().cancel;
        let to_key_services = request.get_ref().to_key_services && !cancel;
        let body = command::Body::MigrateKek(MigrateKek {
            to_key_services,
            cancel,
        });
        self.guard.propose(permit.proposer(), body, key).await?;
        let mut response = wire::MigrateKekResponse::default();
        self.guard.consensus.read(|state| {
            for server in state.servers().filter(|server| !server.leaving) {
                if let Some(migration) = server.kek_migration {
                    response.requested_at_ms = migration.requested_at_ms;
                    response.node_ids.push(server.node_id);
                }
            }
        });
        Ok(Response::new(response))
    }

    /// Ignores the idempotency key, because the change is idempotent.
    async fn change_settings(
        &self,
        request: Request<wire::ChangeSettingsRequest>,
    ) -> Result<Response<wire::ChangeSettingsResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ChangeSettings)
            .await?;
        let wanted = SettingsUpdate::try_from(request.get_ref())?;
        let changed = settings::update_settings(&self.guard, permit.proposer(), &wanted);
        let (before, after) = changed.await?;
        self.rotation.run_now();
        Ok(Response::new(wire::ChangeSettingsResponse {
            before: Some(before),
            after: Some(after),
        }))
    }

    /// Ignores the idempotency key, because the change is idempotent.
    async fn change_witnesses(
        &self,
        request: Request<wire::ChangeWitnessesRequest>,
    ) -> Result<Response<wire::ChangeWitnessesResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::ChangeWitnesses)
            .await?;
        let proposer = permit.proposer();
        witnesses::change_witnesses(&self.guard, proposer, request.into_inner()).await?;
        Ok(Response::new(wire::ChangeWitnessesResponse {
            witnesses: self.witnesses(),
        }))
    }
}

impl ClusterService {
    fn witnesses(&self) -> Option<wire::Witnesses> {
        let now = self.guard.host.clock.now();
        self.guard
            .consensus
            .read(|state| witnesses::witness_status(state, now))
    }

    /// Taints or revokes an authority and returns its new state. The state machine decides whether that is allowed.
    async fn withdraw(
        &self,
        permit: Permit,
        authority_id: String,
        body: command::Body,
        key: Option<[u8; 16]>,
    ) -> Result<Authority, ApiError> {
        if authority_id.is_empty() {
            return Err(ApiError::invalid("authority_id", "is missing"));
        }
        let foreign = |state: &State| {
            let mut all = state.foreign_authorities();
            all.find(|one| one.id == authority_id).cloned()
        };
        self.guard.propose(permit.proposer(), body, key).await?;
        self.rotation.run_now();
        let stands = |state: &State| {
            state
                .authority(&authority_id)
                .cloned()
                .or_else(|| foreign(state))
        };
        // Possible only if a repeated request arrives after the authority expired and was deleted.
        let gone = || ApiError::NotFound {
            item_name: format!("authority {authority_id}"),
        };
        self.guard.consensus.read(stands).ok_or_else(gone)
    }
}

#[cfg(test)]
mod tests;
