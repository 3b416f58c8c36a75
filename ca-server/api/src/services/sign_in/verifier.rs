//! Authenticates sign-ins that use an ID token or an API key, and session renewals.
//!
//! Only this module creates a [`VerifiedSignIn`], which contains the CSR that was presented with the credential.
//! Per-address rate limits apply before any cryptography, and callers that present a known secret have a separate
//! limit. Rejections are audited. The credentials themselves are checked by `mintmark_attestation::operator`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mintmark_access::Caller;
use mintmark_attestation::operator::nonce::SignInNonces;
use mintmark_attestation::operator::provider::{OidcProvider, ProviderMetadata};
use mintmark_attestation::operator::{SignInError, api_key, oidc};
use mintmark_governance::api_key::ApiKeySecret;
use mintmark_governance::id_token::{IdToken, nonce_for_key};
use mintmark_governance::operator::{
    Operator, OperatorId, SESSION_LENGTH_MAX, SILENT_SIGN_IN_SELECTOR,
};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::spki_sha256;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::{
    Certificate, Usage, VerifiedCsr, VerifiedX509Svid, X509SvidError,
};
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState, Provider};
use mintmark_state::State;
use rustls_pki_types::CertificateDer;

use crate::request::RequestGuard;
use crate::request::error::ApiError;

/// Maximum length of an API key session, after which the key must be presented again.
const API_KEY_SESSION_TTL: Duration = Duration::from_secs(3600);

/// An authenticated sign-in.
#[derive(Debug)]
pub struct VerifiedSignIn {
    operator: Operator,
    name: Option<String>,
    csr: VerifiedCsr,
}

impl VerifiedSignIn {
    /// Returns the operator record to store, the name reported by the provider, and the CSR for the SVID.
    #[must_use]
    pub fn into_parts(self) -> (Operator, Option<String>, VerifiedCsr) {
        (self.operator, self.name, self.csr)
    }
}

/// Verifies sign-in credentials. Clones share their state.
#[derive(Debug, Clone)]
pub struct SignInVerifier {
    guard: RequestGuard,
    provider: Arc<OidcProvider>,
    nonces: Arc<SignInNonces>,
}

impl SignInVerifier {
    #[must_use]
    pub fn new(guard: RequestGuard) -> Self {
        Self {
            provider: Arc::new(OidcProvider::new(&guard.host)),
            nonces: Arc::new(SignInNonces::new(&*guard.host.entropy)),
            guard,
        }
    }

    /// Returns the identity provider's settings and its discovery metadata.
    ///
    /// # Errors
    /// If no provider is configured, or it is unreachable.
    pub async fn provider(&self) -> Result<(Provider, Arc<ProviderMetadata>), ApiError> {
        let settings = self.provider_settings()?;
        let known = self.provider.cached_metadata(&settings.issuer).await;
        let known = known.map_err(SignInError::from)?;
        Ok((settings, known))
    }

    /// Issues a nonce for an ID token.
    #[must_use]
    pub fn issue_nonce(&self) -> Vec<u8> {
        let host = &self.guard.host;
        self.nonces.issue(&*host.entropy, host.clock.now())
    }

    fn provider_settings(&self) -> Result<Provider, ApiError> {
        let settings = |state: &State| state.settings()?.provider.clone();
        let found = self.guard.consensus.read(settings);
        Ok(found.ok_or(SignInError::NoProvider)?)
    }

    /// Converts a sign-in error, and audits it if the caller is at fault.
    fn refuse(&self, caller: &Caller, error: SignInError) -> ApiError {
        if error.is_caller_fault() {
            self.guard.record_failed_sign_in(caller);
        }
        error.into()
    }

    /// Verifies an ID token from the identity provider.
    ///
    /// # Errors
    /// Fails if the caller is rate-limited, or if the token is invalid or not bound to the CSR's key.
    pub async fn verify_by_token(
        &self,
        caller: &Caller,
        request: &wire::SignInByTokenRequest,
    ) -> Result<VerifiedSignIn, ApiError> {
        let now = self.guard.host.clock.now();
        let known = self.nonces.is_valid(&request.nonce, now);
        let known = known.then(|| hex::encode(&request.nonce));
        self.guard
            .rate_limit_anonymous_attempt(caller, known.as_deref())?;
        let csr = VerifiedCsr::verify(&request.csr).map_err(ApiError::Csr)?;
        if !self.nonces.is_valid(&request.nonce, now) {
            return Err(ApiError::InvalidResumeNonce);
        }
        let settings = self.provider_settings()?;
        let token = oidc::verify(&self.provider, &settings, &request.id_token, now).await;
        let token = token.map_err(|error| self.refuse(caller, error))?;
        let bound = nonce_for_key(&request.nonce, csr.public_key_spki());
        if token.nonce.as_deref() != Some(&bound) || !self.nonces.consume(&request.nonce, now) {
            return Err(self.refuse(caller, SignInError::TokenKeyMismatch));
        }
        let selectors = self.selectors(&token, &settings)?;
        let person = oidc::subject_selector(&settings.issuer, &token.subject);
        let known = person.and_then(|person| find_operator_by_person(&self.guard, &person));
        let signed_in_at = known
            .as_ref()
            .map_or(now, |known| monotonic_sign_in_time(known, now));
        let id = known.map(|known| known.id);
        let operator = Operator {
            id: id.unwrap_or_else(|| OperatorId::draw(&*self.guard.host.entropy)),
            selectors,
            suspended: false,
            signed_in_at,
            session_until: signed_in_at.saturating_add(SESSION_LENGTH_MAX),
            session_key_sha256: Some(spki_sha256(csr.public_key_spki())),
        };
        Ok(VerifiedSignIn {
            operator,
            name: oidc::display_name(&token),
            csr,
        })
    }

    fn selectors(&self, token: &IdToken, settings: &Provider) -> Result<Selectors, ApiError> {
        let granted = || -> BTreeSet<_> {
            let consensus = &self.guard.consensus;
            consensus.read(|state| state.grants().flat_map(|one| one.who.clone()).collect())
        };
        Ok(oidc::token_selectors(token, settings, granted)?)
    }

    /// Verifies an API key. Catches up with the leader before rejecting it, since the key may have just been created
    /// through another server.
    ///
    /// # Errors
    /// Fails if the caller is rate-limited or the key is invalid.
    pub async fn verify_by_api_key(
        &self,
        caller: &Caller,
        request: &wire::SignInByKeyRequest,
    ) -> Result<VerifiedSignIn, ApiError> {
        let consensus = &self.guard.consensus;
        let secret = request.key.parse::<ApiKeySecret>();
        let known = secret
            .as_ref()
            .ok()
            .filter(|secret| consensus.read(|state| state.api_key(&secret.id).is_some()));
        let known = known.map(|secret| secret.id.to_string());
        self.guard
            .rate_limit_anonymous_attempt(caller, known.as_deref())?;
        let secret = secret.map_err(|error| ApiError::invalid("key", error))?;
        let csr = VerifiedCsr::verify(&request.csr).map_err(ApiError::Csr)?;
        let now = self.guard.host.clock.now();
        let mut shown = consensus.read(|state| api_key::verify(&secret, state, now));
        if shown.is_err() {
            let read = consensus.read_index().await;
            read.map_err(|_| ApiError::StaleState)?;
            shown = consensus.read(|state| api_key::verify(&secret, state, now));
        }
        let (selectors, until) = shown.map_err(|error| self.refuse(caller, error))?;
        let operator = Operator {
            id: secret.id,
            selectors,
            suspended: false,
            signed_in_at: now,
            session_until: until.min(now.saturating_add(API_KEY_SESSION_TTL)),
            // Concurrent jobs may share one API key, so the session is not tied to a single private key.
            session_key_sha256: None,
        };
        Ok(VerifiedSignIn {
            operator,
            name: None,
            csr,
        })
    }

    /// Verifies a session renewal. The identity provider must still accept the user.
    ///
    /// # Errors
    /// Fails if the caller is rate-limited, the session has ended, or the ID token is for a different user.
    pub async fn verify_renewal(
        &self,
        caller: &Caller,
        request: &wire::RenewRequest,
    ) -> Result<VerifiedSignIn, ApiError> {
        let known = self.claimed(&request.certificate_chain);
        let known = known.map(|id| id.to_string());
        self.guard
            .rate_limit_anonymous_attempt(caller, known.as_deref())?;
        let csr = VerifiedCsr::verify(&request.csr).map_err(ApiError::Csr)?;
        let now = self.guard.host.clock.now();
        let last = self.last_svid(&request.certificate_chain, now);
        let last = last.filter(|svid| svid.public_key_spki == csr.public_key_spki());
        let id = last.and_then(|svid| svid.spiffe_id.operator());
        let find = |id: OperatorId| {
            let consensus = &self.guard.consensus;
            consensus.read(|state| state.operator(&id).cloned())
        };
        let key = spki_sha256(csr.public_key_spki());
        // Let suspended operators through, so that the state machine rejects them with the correct error.
        let is_open = |one: &Operator| {
            one.suspended || now < one.session_until && one.is_session_key(Some(&key))
        };
        let operator = id.and_then(find).filter(is_open);
        let operator = operator.ok_or(SignInError::SessionEnded)?;
        let settings = self.provider_settings()?;
        let token = oidc::verify(&self.provider, &settings, &request.id_token, now).await;
        let token = token.and_then(|token| {
            oidc::check_token_age(&token, now)?;
            let person = oidc::subject_selector(&settings.issuer, &token.subject);
            match person.is_some_and(|person| operator.selectors.contains(&person)) {
                true => Ok(token),
                false => Err(SignInError::SubjectMismatch),
            }
        });
        let token = token.map_err(|error| self.refuse(caller, error))?;
        let mut selectors = self.selectors(&token, &settings)?;
        // A refreshed token may omit the original authentication method, so keep the existing selectors for it.
        let known = operator.selectors.iter();
        let is_of_sign_in = |one: &&Selector| {
            one.kind() == "factor" || (one.kind(), one.value()) == SILENT_SIGN_IN_SELECTOR
        };
        selectors.extend(known.filter(is_of_sign_in).cloned());
        let operator = Operator {
            selectors,
            suspended: false,
            ..operator
        };
        Ok(VerifiedSignIn {
            operator,
            name: oidc::display_name(&token),
            csr,
        })
    }

    /// Returns the known operator named in a certificate, without verifying the certificate.
    fn claimed(&self, chain: &[Vec<u8>]) -> Option<OperatorId> {
        let leaf = Certificate::parse(chain.first()?).ok()?;
        let id = SpiffeId::parse(leaf.content.names.uris.first()?).ok()?;
        let consensus = &self.guard.consensus;
        let known = |id: &OperatorId| consensus.read(|state| state.operator(id).is_some());
        id.operator().filter(known)
    }

    /// Verifies the session's last SVID, which may have expired.
    fn last_svid(&self, chain: &[Vec<u8>], now: Timestamp) -> Option<VerifiedX509Svid> {
        // An attacker with a tainted key could forge any session.
        let counts = |one: &Authority| !one.tainted && one.state() != AuthorityState::Retired;
        let trust = |state: &State| state.trust_from_authorities(counts, &[]);
        let trust = self.guard.consensus.read(trust)?;
        let chain = chain.iter();
        let chain: Vec<_> = chain
            .map(|der| CertificateDer::from(der.as_slice()))
            .collect();
        let verify = |at| trust.verify(&chain, at, Usage::Client);
        match verify(now) {
            Err(X509SvidError::Expired { not_after }) => verify(not_after).ok(),
            verified => verified.ok(),
        }
    }
}

/// Finds a user's operator record. If there are several, a suspended record takes precedence.
pub fn find_operator_by_person(guard: &RequestGuard, person: &Selector) -> Option<Operator> {
    guard.consensus.read(|state| {
        let operators = state.operators();
        let same = operators.filter(|one| one.selectors.contains(person));
        same.max_by_key(|one| one.suspended).cloned()
    })
}

/// Returns a sign-in time that is later than the previous one, even if another server's clock is ahead.
pub fn monotonic_sign_in_time(operator: &Operator, now: Timestamp) -> Timestamp {
    let next = operator
        .signed_in_at
        .saturating_add(Duration::from_millis(1));
    now.max(next)
}
