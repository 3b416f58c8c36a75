//! Signs trust statements. A trust statement is the bundle signed with the trust-domain key, which joining nodes pin.
//!
//! A statement contains the state that this server has applied, the time, and the caller's nonce. Requests without a
//! nonce share a cached statement, because all agents request a statement at once when the bundle changes. The
//! signature format is defined in `mintmark_identity::statement`.

use std::sync::Arc;

use mintmark_identity::statement::{StatementError, TrustDomainKeyPin, trust_domain_key_pin};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::agent::v1::{GetStatementResponse, Statement};
use mintmark_state::State;
use parking_lot::Mutex;
use prost::Message;
use thiserror::Error;

use self::nonce_batches::NonceBatches;
use crate::vault::keyring::{Keyring, KeyringError, SealedTrustDomainKey};

mod nonce_batches;

/// An error signing a statement.
#[derive(Debug, Error)]
pub enum MakeStatementError {
    #[error("cannot decrypt the trust-domain key")]
    Keyring(#[from] KeyringError),
    #[error("cannot sign the statement")]
    Sign(#[from] StatementError),
}

/// Signs statements of the current state.
#[derive(Debug, Clone)]
pub struct StatementSigner {
    keyring: Arc<Keyring>,
    /// The last statement without a nonce.
    cached: Arc<Mutex<Option<(Statement, GetStatementResponse)>>>,
    batches: Arc<NonceBatches<GetStatementResponse>>,
}

impl StatementSigner {
    pub(crate) fn new(keyring: Arc<Keyring>) -> Self {
        Self {
            keyring,
            cached: Arc::default(),
            batches: Arc::default(),
        }
    }

    /// Signs a statement. If no nonce is given and only the timestamp would change, returns the previous statement.
    ///
    /// # Errors
    /// If there is no cluster yet, or this server is sealed.
    pub fn sign(&self, nonce: Vec<u8>) -> Result<GetStatementResponse, MakeStatementError> {
        let consensus = &self.keyring.consensus;
        let (mut statement, key) = consensus.read(|state| self.draft(state, nonce))?;
        if !statement.nonce.is_empty() {
            return self.sign_draft(&statement, &key);
        }
        // Held while signing, so that concurrent requests share the result.
        let mut cached = self.cached.lock();
        if let Some((previous, signed)) = &*cached {
            let now_ms = std::mem::replace(&mut statement.time_ms, previous.time_ms);
            if statement == *previous && key.certificate == signed.trust_domain_key_certificate {
                return Ok(signed.clone());
            }
            statement.time_ms = now_ms;
        }
        let signed = self.sign_draft(&statement, &key)?;
        *cached = Some((statement, signed.clone()));
        Ok(signed)
    }

    /// Signs one statement for this nonce and those of concurrent callers.
    ///
    /// # Errors
    /// As [`Self::sign`].
    pub async fn sign_in_batch(
        &self,
        nonce: Vec<u8>,
    ) -> Result<GetStatementResponse, MakeStatementError> {
        let sign = |nonces: Vec<Vec<u8>>| {
            let consensus = &self.keyring.consensus;
            let (mut statement, key) = consensus.read(|state| self.draft(state, Vec::new()))?;
            statement.batch_nonces = nonces;
            self.sign_draft(&statement, &key)
        };
        self.batches.sign(nonce, sign).await
    }

    fn draft(
        &self,
        state: &State,
        nonce: Vec<u8>,
    ) -> Result<(Statement, SealedTrustDomainKey), KeyringError> {
        let missing = || KeyringError::NotInitialized;
        let statement = Statement {
            trust_domain: state.trust_domain().ok_or_else(missing)?.to_string(),
            cluster_id: state.cluster_id().ok_or_else(missing)?.to_vec(),
            epoch: state.epoch(),
            bundle_document: state.bundle_document().ok_or_else(missing)?,
            sequence: state.bundle_sequence(),
            time_ms: self.keyring.host.clock.now().unix_millis(),
            nonce,
            log_vkey: state
                .log_verifier()
                .map(ToString::to_string)
                .unwrap_or_default(),
            authorities: state.public_bundle_authorities(),
            batch_nonces: Vec::new(),
        };
        let key = SealedTrustDomainKey::find(state, self.keyring.node_id())?;
        Ok((statement, key))
    }

    fn sign_draft(
        &self,
        statement: &Statement,
        sealed: &SealedTrustDomainKey,
    ) -> Result<GetStatementResponse, MakeStatementError> {
        let key = self.keyring.trust_domain_key(sealed)?;
        let statement = statement.encode_to_vec();
        let signatures = key.sign_statement(&statement)?;
        Ok(GetStatementResponse {
            statement,
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
            trust_domain_key_certificate: sealed.certificate.clone(),
        })
    }
}

/// Returns the pin of a trust-domain key, given its certificate.
///
/// # Errors
/// If the certificate is malformed or not hybrid.
pub fn trust_domain_pin(certificate: &[u8]) -> Result<TrustDomainKeyPin, StatementError> {
    trust_domain_key_pin(&CaCertificate::parse(certificate)?)
}
