//! `mintmark.secrets.v1.Secrets`: workload secrets.
//!
//! Values are encrypted before they are proposed to the log, and are released only after the corresponding audit event
//! is committed. If an agent already has the current version, no value is sent and no event is recorded. The access
//! rules are defined in `mintmark_state::secrets`, and workload attestation is done by the agent.

use mintmark_access::Action;
use mintmark_access::proposer::Proposer;
use mintmark_governance::workload_secret::{SECRET_VALUE_MAX, SecretName};
use mintmark_identity::entry::EntryId;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::{
    ChangeSecretAccess, CreateSecret, DeleteSecret, Refusal, ReleaseSecret, UpdateSecret, command,
};
use mintmark_proto::mintmark::secrets::v1 as wire;
use mintmark_proto::mintmark::state::v1::VaultRecord;
use mintmark_signer::{SealedSecret, SecretVault};
use mintmark_state::{FORMAT_RELEASE_0_3, State};
use tonic::{Request, Response, Status};

use crate::request::denials::DenialTarget;
use crate::request::error::{ApiError, missing_agent_error};
use crate::request::{RequestGuard, check_accepted, parse_idempotency_key};

/// Maximum number of entries that an agent may list for one workload.
const ENTRIES_MAX: usize = 1_000;
/// Maximum number of attempts for an operation that conflicts with concurrent changes to the same secret.
const ATTEMPTS: usize = 3;

/// Implements `mintmark.secrets.v1.Secrets`.
#[derive(Debug, Clone)]
pub struct SecretsService {
    pub guard: RequestGuard,
    pub vault: SecretVault,
}

impl wire::secrets_server::Secrets for SecretsService {
    async fn create_secret(
        &self,
        request: Request<wire::CreateSecretRequest>,
    ) -> Result<Response<wire::CreateSecretResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::CreateSecret).await?;
        let asked = request.into_inner();
        let name = parse_name(&asked.name)?;
        let value = self.seal(&name, 1, asked.value)?;
        let scope = match asked.scope.as_str() {
            "" => "/".to_owned(),
            _ => asked.scope,
        };
        let secret = Some(wire::Secret {
            name: asked.name,
            scope,
            owner: asked.owner,
            rotate_every_seconds: asked.rotate_every_seconds,
            ..wire::Secret::default()
        });
        let value = Some(value);
        let body = command::Body::CreateSecret(CreateSecret { secret, value });
        self.guard.propose(permit.proposer(), body, None).await?;
        let secret = Some(self.find(&name)?);
        Ok(Response::new(wire::CreateSecretResponse { secret }))
    }

    async fn update_secret(
        &self,
        request: Request<wire::UpdateSecretRequest>,
    ) -> Result<Response<wire::UpdateSecretResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::UpdateSecret).await?;
        self.guard.check_cluster_format(FORMAT_RELEASE_0_3)?;
        let asked = request.into_inner();
        let name = parse_name(&asked.name)?;
        if asked.value.is_none() && asked.owner.is_none() && asked.rotate_every_seconds.is_none() {
            Err(ApiError::invalid(
                "value",
                "is missing, and no other field is set",
            ))?;
        }
        self.update(&permit.proposer(), &name, &asked).await?;
        let secret = Some(self.find(&name)?);
        Ok(Response::new(wire::UpdateSecretResponse { secret }))
    }

    async fn delete_secret(
        &self,
        request: Request<wire::DeleteSecretRequest>,
    ) -> Result<Response<wire::DeleteSecretResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::DeleteSecret).await?;
        let key = parse_idempotency_key(&request)?;
        let name = request.into_inner().name;
        let body = command::Body::DeleteSecret(DeleteSecret { name });
        self.guard.propose(permit.proposer(), body, key).await?;
        Ok(Response::new(wire::DeleteSecretResponse {}))
    }

    async fn list_secrets(
        &self,
        request: Request<wire::ListSecretsRequest>,
    ) -> Result<Response<wire::ListSecretsResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::ListSecrets).await?;
        let secrets = self.guard.read_with_query_slot(&caller, |state| {
            permit.view(state).secrets().map(Into::into).collect()
        });
        let secrets = secrets.await;
        Ok(Response::new(wire::ListSecretsResponse { secrets }))
    }

    async fn allow_entry(
        &self,
        request: Request<wire::AllowEntryRequest>,
    ) -> Result<Response<wire::AllowEntryResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::AllowEntry).await?;
        let key = parse_idempotency_key(&request)?;
        let wire::AllowEntryRequest { name, entry_id } = request.into_inner();
        let change = ChangeSecretAccess {
            name,
            entry_id,
            allow: true,
        };
        let secret = Some(self.change_access(&permit.proposer(), change, key).await?);
        Ok(Response::new(wire::AllowEntryResponse { secret }))
    }

    async fn withdraw_entry(
        &self,
        request: Request<wire::WithdrawEntryRequest>,
    ) -> Result<Response<wire::WithdrawEntryResponse>, Status> {
        let (_, permit) = self
            .guard
            .authorize(&request, Action::WithdrawEntry)
            .await?;
        let key = parse_idempotency_key(&request)?;
        let wire::WithdrawEntryRequest { name, entry_id } = request.into_inner();
        let change = ChangeSecretAccess {
            name,
            entry_id,
            allow: false,
        };
        let secret = Some(self.change_access(&permit.proposer(), change, key).await?);
        Ok(Response::new(wire::WithdrawEntryResponse { secret }))
    }

    async fn read_secret(
        &self,
        request: Request<wire::ReadSecretRequest>,
    ) -> Result<Response<wire::ReadSecretResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::ReadSecret).await?;
        self.guard.check_cluster_format(FORMAT_RELEASE_0_3)?;
        let name = parse_name(&request.get_ref().name)?;
        let (version, value) = self.release(&permit.proposer(), &name, None, None).await?;
        let value = value.map(|value| value.expose().to_vec());
        Ok(Response::new(wire::ReadSecretResponse {
            value: value.unwrap_or_default(),
            version: version.number,
        }))
    }

    async fn fetch_secret(
        &self,
        request: Request<wire::FetchSecretRequest>,
    ) -> Result<Response<wire::FetchSecretResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::FetchSecret).await?;
        self.guard.rate_limit_report(&caller)?;
        self.guard.check_cluster_format(FORMAT_RELEASE_0_3)?;
        let wire::FetchSecretRequest {
            name,
            entry_ids,
            known,
        } = request.into_inner();
        let name = parse_name(&name)?;
        if entry_ids.len() > ENTRIES_MAX {
            let (item_name, limit) = ("the list of entries", ENTRIES_MAX);
            Err(ApiError::TooLarge { item_name, limit })?;
        }
        let entry_ids = entry_ids.into_iter().map(EntryId::parse);
        let entry_ids: Vec<EntryId> = entry_ids
            .collect::<Result<_, _>>()
            .map_err(|error| ApiError::invalid("entry_ids", error))?;
        let agent = permit.agent().ok_or_else(missing_agent_error)?;
        let proposer = permit.proposer();
        let released = self.release(&proposer, &name, Some(&entry_ids), known);
        let released = released.await.inspect_err(|error| {
            if matches!(error, ApiError::Refused { .. }) {
                let target = self.denial_target(&agent.id, &name, &entry_ids);
                self.guard.record_refused_secret(&caller, target);
            }
        });
        let (version, value) = released?;
        let value = value.map(|value| value.expose().to_vec());
        Ok(Response::new(wire::FetchSecretResponse {
            version: Some(version),
            value: value.unwrap_or_default(),
        }))
    }
}

impl SecretsService {
    async fn update(
        &self,
        proposer: &Proposer,
        name: &SecretName,
        asked: &wire::UpdateSecretRequest,
    ) -> Result<(), ApiError> {
        let mut attempts = 1..ATTEMPTS;
        loop {
            let present = |state: &State| state.secret(name).map(|secret| secret.version);
            // If the secret is missing or outside the caller's scope, the state rejects the command.
            let present = self.guard.consensus.read(present).unwrap_or_default();
            let value = asked.value.clone();
            let value = value.map(|value| self.seal(name, present.saturating_add(1), value));
            let body = command::Body::UpdateSecret(UpdateSecret {
                name: name.to_string(),
                value: value.transpose()?,
                owner: asked.owner.clone(),
                rotate_every_seconds: asked.rotate_every_seconds,
            });
            match self.guard.propose(proposer.clone(), body, None).await {
                Err(error) if is_stale(&error) && attempts.next().is_some() => {}
                proposed => return proposed.map(drop),
            }
        }
    }

    async fn change_access(
        &self,
        proposer: &Proposer,
        change: ChangeSecretAccess,
        key: Option<[u8; 16]>,
    ) -> Result<wire::Secret, ApiError> {
        let name = parse_name(&change.name)?;
        let body = command::Body::ChangeSecretAccess(change);
        self.guard.propose(proposer.clone(), body, key).await?;
        self.find(&name)
    }

    /// Identifies the secret and workload involved in a denied release, using only information confirmed by the state.
    /// An unknown name is omitted, because it may be a secret value entered by mistake.
    fn denial_target(&self, agent: &SpiffeId, name: &SecretName, ids: &[EntryId]) -> DenialTarget {
        let now = self.guard.host.clock.now();
        self.guard.consensus.read(|state| {
            let mut entries = ids.iter().filter_map(|id| state.entry(id));
            let entry = entries.find(|entry| state.is_authorized(agent, entry, now));
            DenialTarget {
                subject: match state.secret(name) {
                    Some(_) => format!("secret/{name}"),
                    None => "secret/(unknown)".to_owned(),
                },
                entry: entry.map(|entry| (entry.id.to_string(), entry.spiffe_id.to_string())),
            }
        })
    }

    /// Looks up a secret that the caller has just changed.
    fn find(&self, name: &SecretName) -> Result<wire::Secret, ApiError> {
        let found = |state: &State| state.secret(name).map(Into::into);
        let found = self.guard.consensus.read(found);
        let item_name = format!("secret {name}");
        found.ok_or(ApiError::NotFound { item_name })
    }

    /// Encrypts a value as the given version of a secret.
    fn seal(
        &self,
        name: &SecretName,
        version: u64,
        value: Vec<u8>,
    ) -> Result<VaultRecord, ApiError> {
        let value = SecretBytes::new(value);
        if value.expose().is_empty() {
            return Err(ApiError::invalid("value", "is empty"));
        }
        if value.expose().len() > SECRET_VALUE_MAX {
            let (item_name, limit) = ("the value", SECRET_VALUE_MAX);
            return Err(ApiError::TooLarge { item_name, limit });
        }
        Ok(self.vault.seal(name, version, &value)?)
    }

    /// Looks up the value, provided that one of these entries grants a workload of the calling agent access to it.
    async fn find_for_workload(
        &self,
        proposer: &Proposer,
        name: &SecretName,
        entry_ids: &[EntryId],
    ) -> Result<SealedValue, ApiError> {
        let now = self.guard.host.clock.now();
        let find = |state: &State| {
            let agent = proposer.actor.spiffe_id.parse().ok();
            let entry =
                agent.and_then(|agent| state.find_entry_with_secret(name, &agent, entry_ids, now));
            let entry = entry.ok_or_else(|| ApiError::Refused {
                kind: Refusal::NotAuthorized,
                detail: format!("no entry of this workload has access to the secret {name}"),
            })?;
            let found = SealedValue::find(state, &self.vault, name, entry.to_string())?;
            check_accepted(&state.precheck_command(&proposer.actor, &found.command(), now))?;
            Ok(found)
        };
        let consensus = &self.guard.consensus;
        let found = consensus.read(find);
        if !matches!(found, Err(ApiError::Refused { .. })) {
            return found;
        }
        // Access may have just been granted through another server, and the change may not have been applied locally
        // yet.
        let read = consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)?;
        consensus.read(find)
    }

    /// Releases a value to an operator or to a workload with these entries, unless the caller already has it. This is
    /// the only way to obtain a value. The value is decrypted first, so that the audit log never records a release that
    /// this server could not perform.
    async fn release(
        &self,
        proposer: &Proposer,
        name: &SecretName,
        entry_ids: Option<&[EntryId]>,
        known: Option<wire::SecretVersion>,
    ) -> Result<(wire::SecretVersion, Option<SecretBytes>), ApiError> {
        let mut attempts = 1..ATTEMPTS;
        loop {
            let found = match entry_ids {
                Some(entry_ids) => self.find_for_workload(proposer, name, entry_ids).await?,
                None => self.find_for_operator(name)?,
            };
            if known == Some(found.version) {
                return Ok((found.version, None));
            }
            // Only a release is queued: a poll is cheap, and delivers withdrawals. `apply()` checks the access again.
            let _slot = if entry_ids.is_some() {
                let agent = &proposer.actor.spiffe_id;
                Some(
                    self.guard
                        .admission
                        .admit_secret(agent, known.is_some())
                        .await?,
                )
            } else {
                None
            };
            let value = self.vault.open(&found.record)?;
            match self
                .guard
                .propose(proposer.clone(), found.command(), None)
                .await
            {
                Err(error) if is_stale(&error) && attempts.next().is_some() => {}
                proposed => {
                    proposed?;
                    return Ok((found.version, Some(value)));
                }
            }
        }
    }

    fn find_for_operator(&self, name: &SecretName) -> Result<SealedValue, ApiError> {
        let find = |state: &State| SealedValue::find(state, &self.vault, name, String::new());
        self.guard.consensus.read(find)
    }
}

/// The current encrypted value of a secret, and the entry that authorizes its release.
struct SealedValue {
    name: SecretName,
    version: wire::SecretVersion,
    record: SealedSecret,
    /// Empty if the caller is an operator.
    entry_id: String,
}

impl SealedValue {
    fn find(
        state: &State,
        vault: &SecretVault,
        name: &SecretName,
        entry_id: String,
    ) -> Result<Self, ApiError> {
        let secret = state.secret(name).ok_or_else(|| ApiError::NotFound {
            item_name: format!("secret {name}"),
        })?;

        Ok(Self {
            name: name.clone(),
            version: wire::SecretVersion {
                number: secret.version,
                changed_at_ms: secret.changed_at.unix_millis(),
            },
            record: vault.find(state, name, secret.version)?,
            entry_id,
        })
    }

    fn command(&self) -> command::Body {
        command::Body::ReleaseSecret(ReleaseSecret {
            name: self.name.to_string(),
            version: self.version.number,
            entry_id: self.entry_id.clone(),
        })
    }
}

fn parse_name(name: &str) -> Result<SecretName, ApiError> {
    SecretName::parse(name).map_err(|error| ApiError::invalid("name", format!("is wrong: {error}")))
}

/// Returns true if the command was based on a version of the secret that has since changed.
fn is_stale(error: &ApiError) -> bool {
    matches!(error, ApiError::Refused { kind: refusal, .. } if *refusal == Refusal::Stale)
}

#[cfg(test)]
mod tests;
