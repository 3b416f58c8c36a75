//! SPIRE's `LocalAuthority` service, with SPIRE's steps and errors.
//!
//! In SPIRE, each server rotates its own authorities. In Mintmark, the cluster has a single set of authorities, so a
//! request to any server affects all servers. Remote requests require approval, as they do in Mintmark's native API.

mod offline_ca;

use std::time::Duration;

use mintmark_access::{Action, Permit};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::approval::v1::PrepareAuthority;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::{
    ActivateAuthority, Refusal, RevokeAuthority, TaintAuthority, command,
};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_proto::spire::localauthority as wire;
use mintmark_queries::key_set_cache::earliest_activation_for_verifiers;
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_state::{State, missing_acknowledgements};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// How long activation waits for servers and agents that have not received the authority yet.
const ACTIVATION_WAIT: Duration = Duration::from_secs(5);
const ACTIVATION_POLL_INTERVAL: Duration = Duration::from_millis(50);

const X509: AuthorityKind = AuthorityKind::X509;
const JWT: AuthorityKind = AuthorityKind::Jwt;

/// Implements SPIRE's `LocalAuthority` service, and our `OfflineCa`.
#[derive(Debug, Clone)]
pub struct LocalAuthorityService {
    pub guard: RequestGuard,
    pub rotation: AuthorityRotation,
}

/// The authorities of one kind, in SPIRE's slots.
#[derive(Debug, Default)]
struct AuthoritySlots {
    active: Option<Authority>,
    prepared: Option<Authority>,
    /// Newest first.
    old: Vec<Authority>,
}

impl AuthoritySlots {
    fn from_state(state: &State, kind: AuthorityKind) -> Self {
        let is_prepared = |one: &&Authority| {
            let is_next = [AuthorityState::Prepared, AuthorityState::Published];
            is_next.contains(&one.state()) && !one.tainted
        };
        let is_old = |one: &&Authority| one.state() == AuthorityState::Old;
        let mut old: Vec<_> = state.authorities(kind).filter(is_old).cloned().collect();
        old.sort_by_key(|one| std::cmp::Reverse(one.activated_at_ms));
        Self {
            active: state.active_authority(kind).cloned(),
            prepared: state.authorities(kind).find(is_prepared).cloned(),
            old,
        }
    }
}

/// Returns the subject key identifier of the upstream authority that signed this authority, if any.
fn upstream_id(authority: &Authority) -> Option<String> {
    let above = CaCertificate::parse(authority.upstream_chain.first()?).ok()?;
    Some(above.id().to_owned())
}

/// Returns true if a tainted authority has been removed from the bundle. Rotation removes it automatically once it is
/// no longer needed.
fn is_withdrawn(authority: &Authority) -> bool {
    let gone = [AuthorityState::Retired, AuthorityState::Revoked];
    authority.tainted && gone.contains(&authority.state())
}

fn to_wire(authority: &Authority) -> wire::AuthorityState {
    wire::AuthorityState {
        authority_id: authority.id.clone(),
        expires_at: authority.not_after_ms / 1_000,
        upstream_authority_subject_key_id: upstream_id(authority).unwrap_or_default(),
    }
}

fn conflict_error(detail: &str) -> ApiError {
    ApiError::Refused {
        kind: Refusal::Conflict,
        detail: detail.to_owned(),
    }
}

impl LocalAuthorityService {
    async fn slots<T: Sync>(
        &self,
        request: &Request<T>,
        action: Action,
        kind: AuthorityKind,
    ) -> Result<(Permit, AuthoritySlots), ApiError> {
        let (_, permit) = self.guard.authorize(request, action).await?;
        // The request may be based on a recent response from another server.
        let read = self.guard.consensus.read_index().await;
        read.map_err(|_| ApiError::StaleState)?;
        let slots = |state: &State| AuthoritySlots::from_state(state, kind);
        let slots = self.guard.consensus.read(slots);
        match slots.active {
            Some(_) => Ok((permit, slots)),
            None => Err(ApiError::NotReady("no authority is active yet")),
        }
    }

    async fn prepare<T: Sync>(
        &self,
        request: &Request<T>,
        action: Action,
        kind: AuthorityKind,
    ) -> Result<wire::AuthorityState, ApiError> {
        let (permit, slots) = self.slots(request, action, kind).await?;
        if let Some(prepared) = &slots.prepared {
            return Ok(to_wire(prepared));
        }
        self.guard.check_bundle_has_room(&[])?;
        let asked_for = Allowed::PrepareAuthority(PrepareAuthority { kind: kind.into() });
        let proposer = permit.proposer();
        let proposer = self.guard.authorize_once(proposer, asked_for).await?;
        let id = self
            .rotation
            .prepare_authority(kind, proposer.actor)
            .await?;
        self.found(&id)
    }

    async fn activate<T: Sync>(
        &self,
        request: &Request<T>,
        action: Action,
        kind: AuthorityKind,
        id: &str,
    ) -> Result<wire::AuthorityState, ApiError> {
        let (permit, slots) = self.slots(request, action, kind).await?;
        check_given(id)?;
        if slots.prepared.is_none_or(|prepared| prepared.id != id) {
            return Err(ApiError::invalid(
                "authority_id",
                "is not the prepared authority",
            ));
        }
        let ground = self.wait_until_known(id).await;
        let Some(ground) = ground else {
            return Err(conflict_error(
                "the servers have not yet proven that they can use the authority; retry in a few seconds",
            ));
        };
        self.check_caches_have_expired(id)?;
        let body = command::Body::ActivateAuthority(ActivateAuthority {
            authority_id: id.to_owned(),
            ground: ground.into(),
        });
        let proposer = permit.proposer();
        let proposed = self.guard.propose(proposer, body, None).await;
        let activated = self.found(id)?;
        let is_active = |state: &State| {
            let active = state.active_authority(kind);
            active.is_some_and(|active| active.id == id)
        };
        // Automatic rotation may have activated it first.
        match proposed {
            Err(error) if !self.guard.consensus.read(is_active) => Err(error),
            _ => Ok(activated),
        }
    }

    fn check_caches_have_expired(&self, id: &str) -> Result<(), ApiError> {
        let now = self.guard.host.clock.now();
        let refusal = self.guard.consensus.read(|state| {
            let until = earliest_activation_for_verifiers(state, state.authority(id)?, now)?;
            let active = &state.active_authority(JWT)?.id;
            (now < until && active != id).then(|| {
                format!(
                    "verifiers may cache a key set without this key until {until}; retry then. If the active key \
                     is compromised, run `mintmark authority taint {active}`"
                )
            })
        });
        refusal.map_or(Ok(()), |detail| Err(conflict_error(&detail)))
    }

    /// Waits briefly for all parties to receive the authority. Returns the justification for activating it, or `None`
    /// if it cannot sign.
    async fn wait_until_known(&self, id: &str) -> Option<Ground> {
        let began = Instant::now();
        loop {
            let now = self.guard.host.clock.now();
            let (is_published, is_known) = self.guard.consensus.read(|state| {
                let authority = state.authority(id);
                let is_published =
                    authority.is_some_and(|one| one.state() != AuthorityState::Prepared);
                (
                    is_published,
                    missing_acknowledgements(state, id, now).is_empty(),
                )
            });
            if is_published && is_known {
                return Some(Ground::Acknowledged);
            }
            if began.elapsed() >= self.guard.consensus.extend_timeout(ACTIVATION_WAIT) {
                return is_published.then_some(Ground::Operator);
            }
            self.rotation.run_now();
            tokio::time::sleep(ACTIVATION_POLL_INTERVAL).await;
        }
    }

    /// Taints or revokes an old authority.
    async fn withdraw<T: Sync>(
        &self,
        request: &Request<T>,
        action: Action,
        kind: AuthorityKind,
        id: &str,
        body: fn(String) -> command::Body,
    ) -> Result<wire::AuthorityState, ApiError> {
        let (permit, slots) = self.slots(request, action, kind).await?;
        if slots.active.as_ref().and_then(upstream_id).is_some() {
            return Err(conflict_error(
                "the authorities are signed by an upstream CA, and can only be revoked together with it",
            ));
        }
        check_given(id)?;
        let body = body(id.to_owned());
        if matches!(body, command::Body::RevokeAuthority(_)) && self.is_withdrawn(kind, id) {
            return self.found(id);
        }
        let proposer = permit.proposer();
        let is_old = slots.old.iter().any(|old| old.id == id);
        if !is_old && !self.guard.continues_approval_request(&proposer, &body) {
            return Err(ApiError::invalid("authority_id", "is not an old authority"));
        }
        self.guard.propose(proposer, body, None).await?;
        self.rotation.run_now();
        self.found(id)
    }

    fn is_withdrawn(&self, kind: AuthorityKind, id: &str) -> bool {
        self.guard.consensus.read(|state| {
            let known = state.authority(id).filter(|one| one.kind() == kind);
            known.is_some_and(is_withdrawn)
        })
    }

    /// Taints or revokes the old authorities that an upstream authority signed.
    async fn withdraw_upstream<T: Sync>(
        &self,
        request: &Request<T>,
        action: Action,
        subject_key_id: &str,
        body: fn(String) -> command::Body,
    ) -> Result<String, ApiError> {
        const FIELD: &str = "subject_key_id";
        let (permit, slots) = self.slots(request, action, X509).await?;
        let Some(present) = slots.active.as_ref().and_then(upstream_id) else {
            return Err(conflict_error("there is no upstream authority"));
        };
        let id = subject_key_id.to_ascii_lowercase();
        if id.is_empty() {
            return Err(ApiError::invalid(FIELD, "is missing"));
        }
        if id == present {
            return Err(ApiError::invalid(FIELD, "signed the active authority"));
        }
        let is_below = |one: &Authority| upstream_id(one).as_ref() == Some(&id);
        let below: Vec<_> = slots.old.iter().filter(|old| is_below(old)).collect();
        // Rotation may have already removed the tainted authorities from the bundle.
        let was_withdrawn = |state: &State| {
            let mut all = state.authorities(X509);
            all.any(|one| is_withdrawn(one) && is_below(one))
        };
        if below.is_empty() && !self.guard.consensus.read(was_withdrawn) {
            return Err(ApiError::invalid(FIELD, "did not sign any old authority"));
        }
        for old in below {
            let proposer = permit.proposer();
            self.guard
                .propose(proposer, body(old.id.clone()), None)
                .await?;
        }
        self.rotation.run_now();
        Ok(id)
    }

    fn found(&self, id: &str) -> Result<wire::AuthorityState, ApiError> {
        let found = |state: &State| state.authority(id).map(to_wire);
        self.guard
            .consensus
            .read(found)
            .ok_or_else(|| ApiError::NotFound {
                item_name: format!("authority {id}"),
            })
    }
}

fn check_given(id: &str) -> Result<(), ApiError> {
    if id.is_empty() {
        Err(ApiError::invalid("authority_id", "is missing"))
    } else {
        Ok(())
    }
}

fn taint(authority_id: String) -> command::Body {
    command::Body::TaintAuthority(TaintAuthority {
        authority_id,
        spread_seconds: 0,
    })
}

fn revoke(authority_id: String) -> command::Body {
    command::Body::RevokeAuthority(RevokeAuthority { authority_id })
}

/// Each method handles one kind of authority. The WIT methods are unimplemented.
impl wire::local_authority_server::LocalAuthority for LocalAuthorityService {
    async fn get_jwt_authority_state(
        &self,
        request: Request<wire::GetJwtAuthorityStateRequest>,
    ) -> Result<Response<wire::GetJwtAuthorityStateResponse>, Status> {
        let (_, slots) = self
            .slots(&request, Action::GetJwtAuthorityState, JWT)
            .await?;
        Ok(Response::new(wire::GetJwtAuthorityStateResponse {
            active: slots.active.as_ref().map(to_wire),
            prepared: slots.prepared.as_ref().map(to_wire),
            old: slots.old.first().map(to_wire),
        }))
    }

    async fn prepare_jwt_authority(
        &self,
        request: Request<wire::PrepareJwtAuthorityRequest>,
    ) -> Result<Response<wire::PrepareJwtAuthorityResponse>, Status> {
        let prepared = self.prepare(&request, Action::PrepareJwtAuthority, JWT);
        let prepared_authority = Some(prepared.await?);
        Ok(Response::new(wire::PrepareJwtAuthorityResponse {
            prepared_authority,
        }))
    }

    async fn activate_jwt_authority(
        &self,
        request: Request<wire::ActivateJwtAuthorityRequest>,
    ) -> Result<Response<wire::ActivateJwtAuthorityResponse>, Status> {
        let id = &request.get_ref().authority_id;
        let activated = self.activate(&request, Action::ActivateJwtAuthority, JWT, id);
        let activated_authority = Some(activated.await?);
        Ok(Response::new(wire::ActivateJwtAuthorityResponse {
            activated_authority,
        }))
    }

    async fn taint_jwt_authority(
        &self,
        request: Request<wire::TaintJwtAuthorityRequest>,
    ) -> Result<Response<wire::TaintJwtAuthorityResponse>, Status> {
        let id = &request.get_ref().authority_id;
        let tainted = self.withdraw(&request, Action::TaintJwtAuthority, JWT, id, taint);
        let tainted_authority = Some(tainted.await?);
        Ok(Response::new(wire::TaintJwtAuthorityResponse {
            tainted_authority,
        }))
    }

    async fn revoke_jwt_authority(
        &self,
        request: Request<wire::RevokeJwtAuthorityRequest>,
    ) -> Result<Response<wire::RevokeJwtAuthorityResponse>, Status> {
        let id = &request.get_ref().authority_id;
        let revoked = self.withdraw(&request, Action::RevokeJwtAuthority, JWT, id, revoke);
        let revoked_authority = Some(revoked.await?);
        Ok(Response::new(wire::RevokeJwtAuthorityResponse {
            revoked_authority,
        }))
    }

    async fn get_x509_authority_state(
        &self,
        request: Request<wire::GetX509AuthorityStateRequest>,
    ) -> Result<Response<wire::GetX509AuthorityStateResponse>, Status> {
        let (_, slots) = self
            .slots(&request, Action::GetX509AuthorityState, X509)
            .await?;
        Ok(Response::new(wire::GetX509AuthorityStateResponse {
            active: slots.active.as_ref().map(to_wire),
            prepared: slots.prepared.as_ref().map(to_wire),
            old: slots.old.first().map(to_wire),
        }))
    }

    async fn prepare_x509_authority(
        &self,
        request: Request<wire::PrepareX509AuthorityRequest>,
    ) -> Result<Response<wire::PrepareX509AuthorityResponse>, Status> {
        let prepared = self.prepare(&request, Action::PrepareX509Authority, X509);
        let prepared_authority = Some(prepared.await?);
        Ok(Response::new(wire::PrepareX509AuthorityResponse {
            prepared_authority,
        }))
    }

    async fn activate_x509_authority(
        &self,
        request: Request<wire::ActivateX509AuthorityRequest>,
    ) -> Result<Response<wire::ActivateX509AuthorityResponse>, Status> {
        let id = &request.get_ref().authority_id;
        let activated = self.activate(&request, Action::ActivateX509Authority, X509, id);
        let activated_authority = Some(activated.await?);
        Ok(Response::new(wire::ActivateX509AuthorityResponse {
            activated_authority,
        }))
    }

    async fn taint_x509_authority(
        &self,
        request: Request<wire::TaintX509AuthorityRequest>,
    ) -> Result<Response<wire::TaintX509AuthorityResponse>, Status> {
        let id = &request.get_ref().authority_id;
        let tainted = self.withdraw(&request, Action::TaintX509Authority, X509, id, taint);
        let tainted_authority = Some(tainted.await?);
        Ok(Response::new(wire::TaintX509AuthorityResponse {
            tainted_authority,
        }))
    }

    async fn revoke_x509_authority(
        &self,
        request: Request<wire::RevokeX509AuthorityRequest>,
    ) -> Result<Response<wire::RevokeX509AuthorityResponse>, Status> {
        let id = &request.get_ref().authority_id;
        let revoked = self.withdraw(&request, Action::RevokeX509Authority, X509, id, revoke);
        let revoked_authority = Some(revoked.await?);
        Ok(Response::new(wire::RevokeX509AuthorityResponse {
            revoked_authority,
        }))
    }

    async fn taint_x509_upstream_authority(
        &self,
        request: Request<wire::TaintX509UpstreamAuthorityRequest>,
    ) -> Result<Response<wire::TaintX509UpstreamAuthorityResponse>, Status> {
        let (action, id) = (
            Action::TaintX509UpstreamAuthority,
            &request.get_ref().subject_key_id,
        );
        let id = self.withdraw_upstream(&request, action, id, taint).await?;
        Ok(Response::new(wire::TaintX509UpstreamAuthorityResponse {
            upstream_authority_subject_key_id: id,
        }))
    }

    async fn revoke_x509_upstream_authority(
        &self,
        request: Request<wire::RevokeX509UpstreamAuthorityRequest>,
    ) -> Result<Response<wire::RevokeX509UpstreamAuthorityResponse>, Status> {
        let (action, id) = (
            Action::RevokeX509UpstreamAuthority,
            &request.get_ref().subject_key_id,
        );
        let id = self.withdraw_upstream(&request, action, id, revoke).await?;
        Ok(Response::new(wire::RevokeX509UpstreamAuthorityResponse {
            upstream_authority_subject_key_id: id,
        }))
    }
}

#[cfg(test)]
mod tests;
