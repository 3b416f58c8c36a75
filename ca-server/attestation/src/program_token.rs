//! Verifies externally issued workload tokens, such as those of CI jobs and Kubernetes service accounts.
//!
//! Only issuers added by an admin are trusted, and only for their configured audience. The location of an issuer's keys
//! is never taken from a token. A token produces only selectors, and entries determine which identities it can obtain.
//! `apply()` detects replays. The rules for issuers are in `mintmark_governance::token_issuer`.

use std::collections::BTreeMap;
use std::sync::Arc;

use mintmark_governance::id_token::{
    IdToken, IdTokenError, ProviderKeys, ProviderKeysError, claimed_issuer,
};
use mintmark_governance::token_issuer::TokenIssuer;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::Selectors;
use mintmark_identity::svid::jwt::svid_hash_of_token;
use mintmark_runtime::host::Host;
use parking_lot::Mutex;
use thiserror::Error;

use crate::Verified;
use crate::operator::provider::{OidcProvider, ProviderError};

/// An error verifying a workload token.
#[derive(Debug, Error)]
pub enum ProgramTokenError {
    /// The input is not a signed JWT.
    #[error("the token is not a signed JWT: expected three parts separated by dots")]
    Malformed,
    /// The token's issuer has not been added.
    #[error("the token is from the unknown issuer {issuer:?}; configured issuers: {known_issuers}")]
    UnknownIssuer {
        issuer: String,
        /// The URLs of the known issuers.
        known_issuers: String,
    },
    /// The token is valid, but no entry matches it.
    #[error("{0}")]
    NoMatchingEntry(String),
    /// The issuer's keys cannot be fetched.
    #[error(transparent)]
    Issuer(#[from] ProviderError),
    /// The keys that an admin provided can no longer be parsed.
    #[error("cannot read the keys of issuer {issuer_name}")]
    UnreadableIssuerKeys {
        issuer_name: String,
        source: ProviderKeysError,
    },
    #[error("the token from issuer {issuer_name} was rejected")]
    TokenRejected {
        issuer_name: String,
        source: IdTokenError,
    },
}

impl ProgramTokenError {
    /// Returns true if the issuer's keys are unavailable, in which case the token may still be valid.
    #[must_use]
    pub const fn is_issuer_keys_unavailable(&self) -> bool {
        matches!(self, Self::Issuer(_) | Self::UnreadableIssuerKeys { .. })
    }
}

/// The verified contents of a workload token.
#[derive(Debug)]
pub struct ProgramTokenEvidence {
    pub issuer: TokenIssuer,
    pub selectors: Selectors,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    /// Hash of only the signed part of the token, so that altering the signature cannot bypass replay detection.
    pub token_sha256: [u8; 32],
    /// The token's `jti` claim, if present.
    pub token_id: String,
}

/// Verifies workload tokens. Clones share the cache of issuer keys.
#[derive(Debug, Clone)]
pub struct ProgramTokenVerifier {
    host: Host,
    issuers: Arc<Mutex<BTreeMap<String, Arc<OidcProvider>>>>,
}

impl ProgramTokenVerifier {
    #[must_use]
    pub fn new(host: &Host) -> Self {
        Self {
            host: host.clone(),
            issuers: Arc::default(),
        }
    }

    /// Verifies a token from one of these issuers.
    ///
    /// # Errors
    /// If the token is rejected or its issuer's keys are unavailable.
    pub async fn verify(
        &self,
        token: &str,
        issuers: &[TokenIssuer],
        now: Timestamp,
    ) -> Result<Verified<ProgramTokenEvidence>, ProgramTokenError> {
        let claimed = claimed_issuer(token).ok_or(ProgramTokenError::Malformed)?;
        let Some(issuer) = issuers.iter().find(|one| one.url == claimed) else {
            let known: Vec<&str> = issuers.iter().map(|one| &*one.url).collect();
            return Err(ProgramTokenError::UnknownIssuer {
                issuer: claimed.chars().take(200).collect(),
                known_issuers: match known.is_empty() {
                    true => "none (an admin can add one with `mintmark issuer create`)".to_owned(),
                    false => known.join(", "),
                },
            });
        };
        let verified = match issuer.keys.is_empty() {
            true => self.verify_by_published_keys(token, issuer, now).await?,
            false => verify_by_given_keys(token, issuer, now)?,
        };
        Ok(Verified(ProgramTokenEvidence {
            selectors: issuer.platform.selectors(&verified),
            issued_at: verified.issued_at,
            expires_at: verified.expires_at,
            token_sha256: svid_hash_of_token(token),
            token_id: verified.string_claim("jti").unwrap_or_default().to_owned(),
            issuer: issuer.clone(),
        }))
    }

    async fn verify_by_published_keys(
        &self,
        token: &str,
        issuer: &TokenIssuer,
        now: Timestamp,
    ) -> Result<IdToken, ProgramTokenError> {
        let provider = self.provider(&issuer.url);
        let known = provider.cached_metadata(&issuer.url).await?;
        match verify(token, &known.keys, issuer, now) {
            // The issuer may have rotated its keys.
            Err(IdTokenError::UnknownKey { .. } | IdTokenError::InvalidSignature) => {
                let known = provider.refreshed_metadata(&known).await?;
                verify(token, &known.keys, issuer, now)
            }
            verified => verified,
        }
        .map_err(|source| refused(issuer, source))
    }

    fn provider(&self, url: &str) -> Arc<OidcProvider> {
        let mut all = self.issuers.lock();
        let new = || Arc::new(OidcProvider::for_program_tokens(&self.host));
        Arc::clone(all.entry(url.to_owned()).or_insert_with(new))
    }
}

fn verify_by_given_keys(
    token: &str,
    issuer: &TokenIssuer,
    now: Timestamp,
) -> Result<IdToken, ProgramTokenError> {
    let keys = ProviderKeys::parse(&issuer.keys).map_err(|source| {
        ProgramTokenError::UnreadableIssuerKeys {
            issuer_name: issuer.name.clone(),
            source,
        }
    })?;
    verify(token, &keys, issuer, now).map_err(|source| refused(issuer, source))
}

fn verify(
    token: &str,
    keys: &ProviderKeys,
    issuer: &TokenIssuer,
    now: Timestamp,
) -> Result<IdToken, IdTokenError> {
    IdToken::verify_machine_token(token, keys, &issuer.url, &issuer.audience, now)
}

fn refused(issuer: &TokenIssuer, source: IdTokenError) -> ProgramTokenError {
    let issuer_name = issuer.name.clone();
    ProgramTokenError::TokenRejected {
        issuer_name,
        source,
    }
}
