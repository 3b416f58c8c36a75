//! Statements of this trust domain: its bundle, signed by the key that joiners pin.
//!
//! Always: a statement says what this server has applied, and when; it is made only by a server whose vault is open, and
//! for one nonce. Those who send none share one, because a change of the bundle makes every agent ask at once.
//!
//! Not here: how it is signed and verified (`mintmark_identity::statement`).

use std::sync::{Mutex, PoisonError};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::statement::{
    StatementError, TrustDomainKeyPin, sign_trust_statement, trust_domain_key_pin,
};
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::agent::v1::{GetStatementResponse, Statement};
use mintmark_vault::keyring::{Keyring, KeyringError, SealedRecord};
use prost::Message;
use thiserror::Error;

use mintmark_state::State;

/// Why no statement can be made.
#[derive(Debug, Error)]
pub enum MakeStatementError {
    /// The key cannot be opened.
    #[error("the trust-domain key cannot be opened")]
    Keyring(#[from] KeyringError),
    /// The key cannot sign.
    #[error("the statement cannot be signed")]
    Sign(#[from] StatementError),
}

/// What a statement is made of; copied out of the state.
pub struct StatementDraft {
    statement: Statement,
    certificate: Vec<u8>,
    sealed: SealedRecord,
}

impl StatementDraft {
    /// Reads the state.
    ///
    /// # Errors
    /// When there is no cluster yet, or this server has no part in its vault.
    pub fn from_state(
        state: &State,
        node_id: u64,
        nonce: Vec<u8>,
        now: Timestamp,
    ) -> Result<Self, KeyringError> {
        let missing = || KeyringError::NotInitialized;
        let key = state.trust_domain_key().ok_or_else(missing)?;
        let trust_domain = state.trust_domain().ok_or_else(missing)?;
        let statement = Statement {
            trust_domain: trust_domain.to_string(),
            cluster_id: state.cluster_id().ok_or_else(missing)?.to_vec(),
            epoch: state.epoch(),
            bundle_document: state.bundle_document().ok_or_else(missing)?,
            sequence: state.bundle_sequence(),
            time_ms: now.unix_millis(),
            nonce,
            log_vkey: state
                .log_verifier()
                .map(ToString::to_string)
                .unwrap_or_default(),
            authorities: state.public_bundle_authorities(),
        };
        Ok(Self {
            statement,
            certificate: key.certificate.clone(),
            sealed: SealedRecord::find(state, node_id, &key.vault_record)?,
        })
    }

    /// Signs it.
    ///
    /// # Errors
    /// When the vault is sealed.
    pub fn sign(self, keyring: &Keyring) -> Result<GetStatementResponse, MakeStatementError> {
        let key = keyring.trust_domain_key(&self.certificate, &self.sealed)?;
        let statement = self.statement.encode_to_vec();
        let signatures = sign_trust_statement(key.key(), &statement)?;
        Ok(GetStatementResponse {
            statement,
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
            trust_domain_key_certificate: self.certificate,
        })
    }
}

/// The last statement without a nonce, and what it says.
#[derive(Debug, Default)]
pub struct StatementCache(Mutex<Option<(Statement, GetStatementResponse)>>);

impl StatementCache {
    /// Signs a draft, unless that was done with the same content before.
    ///
    /// # Errors
    /// When the vault is sealed.
    pub fn sign(
        &self,
        mut draft: StatementDraft,
        keyring: &Keyring,
    ) -> Result<GetStatementResponse, MakeStatementError> {
        // Held while it is signed: whoever asks meanwhile gets the same.
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((said, signed)) = &*last {
            let now_ms = std::mem::replace(&mut draft.statement.time_ms, said.time_ms);
            if draft.statement == *said && draft.certificate == signed.trust_domain_key_certificate
            {
                return Ok(signed.clone());
            }
            draft.statement.time_ms = now_ms;
        }
        let says = draft.statement.clone();
        let signed = draft.sign(keyring)?;
        *last = Some((says, signed.clone()));
        Ok(signed)
    }
}

/// The hash of a trust-domain key's certificate that join lines pin.
///
/// # Errors
/// When the certificate is none of a trust-domain key.
pub fn trust_domain_pin(certificate: &[u8]) -> Result<TrustDomainKeyPin, StatementError> {
    trust_domain_key_pin(&CaCertificate::parse(certificate)?)
}
