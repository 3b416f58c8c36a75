//! Operator sign-in and API key management.
//!
//! A session can only be started from a `VerifiedSignIn` (see `verifier`). `mintmark_access` defines what operators may
//! do.

mod api_keys;
mod operator_names;
mod session;
pub mod verifier;
mod who_am_i;

use mintmark_access::proposer::Proposer;
use mintmark_access::{AccessDenied, Action, Caller, CallerIdentity, Permit};
use mintmark_attestation::operator::SignInError;
use mintmark_proto::mintmark::raft::v1::{Actor, EndSession, command};
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_signer::OperatorNames;
use tonic::{Request, Response, Status};

use self::verifier::{SignInVerifier, VerifiedSignIn};
use crate::issuance::svid_requests::SvidRequestHandler;
use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Sign-in settings sent to the CLI along with the identity provider.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SignInSettings {
    /// Scopes to request, or `None` to use those that the provider supports.
    pub scopes: Option<Vec<String>>,
    /// Local port for the browser redirect, or 0 for any.
    pub callback_port: u16,
}

/// Implements `mintmark.signin.v1.SignIn`.
#[derive(Debug, Clone)]
pub struct SignInService {
    pub guard: RequestGuard,
    pub svid_requests: SvidRequestHandler,
    pub names: OperatorNames,
    pub verifier: SignInVerifier,
    pub settings: SignInSettings,
}

impl wire::sign_in_server::SignIn for SignInService {
    async fn get_nonce(
        &self,
        request: Request<wire::GetNonceRequest>,
    ) -> Result<Response<wire::GetNonceResponse>, Status> {
        let (caller, _) = self
            .guard
            .authorize(&request, Action::GetSignInNonce)
            .await?;
        // Each nonce enables more sign-in attempts, so nonce requests are also rate-limited.
        self.guard.rate_limit_report(&caller)?;
        let (provider, metadata) = self.verifier.provider().await?;
        let SignInSettings {
            scopes,
            callback_port,
        } = self.settings.clone();
        Ok(Response::new(wire::GetNonceResponse {
            nonce: self.verifier.issue_nonce(),
            client_id: provider.client_id,
            authorization_endpoint: metadata.authorization_endpoint.clone(),
            token_endpoint: metadata.token_endpoint.clone(),
            scopes: scopes.unwrap_or_else(|| metadata.default_scopes()),
            callback_port: callback_port.into(),
        }))
    }

    async fn sign_in_by_token(
        &self,
        request: Request<wire::SignInByTokenRequest>,
    ) -> Result<Response<wire::Session>, Status> {
        let (caller, permit) = self
            .guard
            .authorize(&request, Action::SignInByToken)
            .await?;
        let verified = self.verifier.verify_by_token(&caller, request.get_ref());
        self.start_session(&caller, permit, verified.await?).await
    }

    async fn sign_in_by_key(
        &self,
        request: Request<wire::SignInByKeyRequest>,
    ) -> Result<Response<wire::Session>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::SignInByKey).await?;
        let verified = self.verifier.verify_by_api_key(&caller, request.get_ref());
        self.start_session(&caller, permit, verified.await?).await
    }

    async fn renew(
        &self,
        request: Request<wire::RenewRequest>,
    ) -> Result<Response<wire::Session>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::RenewSession).await?;
        let verified = self.verifier.verify_renewal(&caller, request.get_ref());
        self.start_session(&caller, permit, verified.await?).await
    }

    async fn sign_out(
        &self,
        request: Request<wire::SignOutRequest>,
    ) -> Result<Response<wire::SignOutResponse>, Status> {
        let (caller, permit) = self.guard.authorize(&request, Action::SignOut).await?;
        // A caller who has signed out has no session to end.
        let own = match caller.identity() {
            CallerIdentity::Svid {
                id,
                key_sha256: key,
                scoped_roles: Some(Ok(_)),
                ..
            } => id.operator().map(|operator| (id, key, operator)),
            _ => None,
        };
        let (id, key, operator) = own
            .ok_or(SignInError::SessionEnded)
            .map_err(ApiError::from)?;
        let proposer = Proposer {
            actor: Actor::operator(id.to_string(), key.as_ref()),
            ..permit.proposer()
        };
        let id = operator.to_string();
        let body = command::Body::EndSession(EndSession { id });
        self.guard.propose(proposer, body, None).await?;
        Ok(Response::new(wire::SignOutResponse {}))
    }

    async fn who_am_i(
        &self,
        request: Request<wire::WhoAmIRequest>,
    ) -> Result<Response<wire::WhoAmIResponse>, Status> {
        let (caller, _) = self.guard.authorize(&request, Action::WhoAmI).await?;
        if matches!(caller.identity(), CallerIdentity::ClassicalSvid { .. }) {
            return Err(ApiError::from(AccessDenied::ClassicalOperator).into());
        }
        let answer = who_am_i::describe_caller(&self.guard, &self.names, &caller);
        Ok(Response::new(answer))
    }

    async fn list_names(
        &self,
        request: Request<wire::ListNamesRequest>,
    ) -> Result<Response<wire::ListNamesResponse>, Status> {
        let _permit = self.guard.authorize(&request, Action::ListNames).await?;
        let names = self.names.all().map_err(ApiError::from)?;
        let names = names
            .into_iter()
            .map(|(id, name)| (id.to_string(), name))
            .collect();
        Ok(Response::new(wire::ListNamesResponse { names }))
    }

    async fn erase_name(
        &self,
        request: Request<wire::EraseNameRequest>,
    ) -> Result<Response<wire::EraseNameResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::EraseName).await?;
        operator_names::erase_operator_name(&self.guard, &permit, &request.get_ref().operator_id)
            .await?;
        Ok(Response::new(wire::EraseNameResponse {}))
    }

    async fn create_key(
        &self,
        request: Request<wire::CreateKeyRequest>,
    ) -> Result<Response<wire::CreateKeyResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::CreateKey).await?;
        let made = api_keys::create_api_key(&self.guard, &permit, request.get_ref()).await?;
        Ok(Response::new(made))
    }

    async fn list_keys(
        &self,
        request: Request<wire::ListKeysRequest>,
    ) -> Result<Response<wire::ListKeysResponse>, Status> {
        let _permit = self.guard.authorize(&request, Action::ListKeys).await?;
        let now = self.guard.host.clock.now();
        let keys = self
            .guard
            .consensus
            .read(|state| api_keys::list_api_keys(state, now));
        Ok(Response::new(wire::ListKeysResponse { keys }))
    }

    async fn rotate_key(
        &self,
        request: Request<wire::RotateKeyRequest>,
    ) -> Result<Response<wire::CreateKeyResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::RotateKey).await?;
        let made = api_keys::rotate_api_key(&self.guard, &permit, request.get_ref()).await?;
        Ok(Response::new(made))
    }

    async fn revoke_key(
        &self,
        request: Request<wire::RevokeKeyRequest>,
    ) -> Result<Response<wire::RevokeKeyResponse>, Status> {
        let (_, permit) = self.guard.authorize(&request, Action::RevokeKey).await?;
        api_keys::revoke_api_key(&self.guard, &permit, &request.get_ref().id).await?;
        Ok(Response::new(wire::RevokeKeyResponse {}))
    }
}

impl SignInService {
    async fn start_session(
        &self,
        caller: &Caller,
        permit: Permit,
        verified_sign_in: VerifiedSignIn,
    ) -> Result<Response<wire::Session>, Status> {
        let (guard, names, requests) = (&self.guard, &self.names, &self.svid_requests);
        let started =
            session::start_session(guard, names, requests, caller, permit, verified_sign_in);
        Ok(Response::new(started.await?))
    }
}

#[cfg(test)]
mod tests;
