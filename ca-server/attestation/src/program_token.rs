//! Tokens that others make for programs, such as those of CI jobs and of Kubernetes service accounts.
//!
//! Always: only issuers count that an admin added, and only for their own audience; where their keys are is never read out
//! of a token. What a token shows becomes selectors, and nothing else: entries decide what it is good for.
//!
//! Not here: whether it counts for the first time, which `apply()` decides, and the rules of issuers
//! (`mintmark_identity::token_issuer`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::id_token::{
    IdToken, IdTokenError, ProviderKeys, ProviderKeysError, claimed_issuer,
};
use mintmark_identity::selector::Selectors;
use mintmark_identity::svid::jwt::svid_hash_of_token;
use mintmark_identity::token_issuer::TokenIssuer;
use mintmark_runtime::host::Host;
use thiserror::Error;

use crate::Verified;
use crate::operator::provider::{OidcProvider, ProviderError};

/// Why a token shows nothing.
#[derive(Debug, Error)]
pub enum ProgramTokenError {
    /// It is no token at all.
    #[error("this is no signed token: a JWT has three parts with dots between them")]
    Malformed,
    /// Nobody added its issuer.
    #[error(
        "the token is from the issuer {issuer:?}, which this cluster does not know; it knows {known_issuers}"
    )]
    UnknownIssuer {
        issuer: String,
        /// The URLs of those it knows.
        known_issuers: String,
    },
    /// It is good, but nobody wrote an entry for it.
    #[error("{0}")]
    NoMatchingEntry(String),
    /// The issuer cannot be asked for its keys.
    #[error(transparent)]
    Issuer(#[from] ProviderError),
    /// The keys that an admin gave cannot be read any more.
    #[error("the keys of issuer {issuer_name} cannot be read")]
    UnreadableIssuerKeys {
        issuer_name: String,
        source: ProviderKeysError,
    },
    /// It is not accepted.
    #[error("the token of issuer {issuer_name} is not accepted")]
    TokenRejected {
        issuer_name: String,
        source: IdTokenError,
    },
}

impl ProgramTokenError {
    /// Whether the keys of the issuer are missing, which says nothing of the token.
    #[must_use]
    pub const fn is_issuer_keys_unavailable(&self) -> bool {
        matches!(self, Self::Issuer(_) | Self::UnreadableIssuerKeys { .. })
    }
}

/// What a token shows.
#[derive(Debug)]
pub struct ProgramTokenEvidence {
    /// Who made it.
    pub issuer: TokenIssuer,
    pub selectors: Selectors,
    pub issued_at: Timestamp,
    pub expires_at: Timestamp,
    /// Of all that is signed: whoever changes the signature does not get a second token.
    pub token_sha256: [u8; 32],
    /// Its `jti`, if it has one.
    pub token_id: String,
}

/// Verifies tokens of programs. A clone shares the keys that issuers published.
#[derive(Debug, Clone)]
pub struct ProgramTokenVerifier {
    host: Host,
    issuers: Arc<Mutex<BTreeMap<String, Arc<OidcProvider>>>>,
}

impl ProgramTokenVerifier {
    /// A verifier that has asked nobody yet.
    #[must_use]
    pub fn new(host: &Host) -> Self {
        Self {
            host: host.clone(),
            issuers: Arc::default(),
        }
    }

    /// Verifies a token of one of these issuers.
    ///
    /// # Errors
    /// When it is not accepted, or its issuer does not tell its keys.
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
                    true => "none: an admin adds one with `mintmark issuer add`".to_owned(),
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
            // It may have new keys.
            Err(IdTokenError::UnknownKey { .. } | IdTokenError::InvalidSignature) => {
                let known = provider.refreshed_metadata(&known).await?;
                verify(token, &known.keys, issuer, now)
            }
            verified => verified,
        }
        .map_err(|source| refused(issuer, source))
    }

    fn provider(&self, url: &str) -> Arc<OidcProvider> {
        let mut all = self.issuers.lock().unwrap_or_else(PoisonError::into_inner);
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
