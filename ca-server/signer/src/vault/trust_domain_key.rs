//! The trust-domain key, which signs peer certificates, statements and backups. It is the only long-lived key.
//!
//! The key is a hybrid of P-256 and ML-DSA-65, and both signatures must verify. It never appears in the trust bundle
//! and does not sign SVIDs. Servers authenticate each other against its certificate, and joining nodes pin its hash.

use mintmark_identity::authority_key::AuthorityKey;
use mintmark_identity::entropy::Entropy;
use mintmark_identity::key_manager::KeyError;
use mintmark_identity::statement::{
    StatementError, StatementSignatures, TrustDomainKeyPin, sign_backup, sign_revocation,
    sign_trust_statement, trust_domain_key_pin,
};
use mintmark_identity::svid::x509::authority::{
    CaCertificate, CaCertificateError, SelfSignError, self_signed_authority,
};
use mintmark_identity::svid::x509::peer_certificate::{
    PeerName, UNLIMITED_VALIDITY, prepare_peer_certificate,
};
use mintmark_identity::svid::x509::prepare::{ProfileError, SignError};
use mintmark_identity::svid::x509::serial::Serial;
use mintmark_identity::svid::x509::subject::CaSubject;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::state::v1::KeyRevocation;
use thiserror::Error;
use zeroize::Zeroizing;

/// Name of the vault record that holds the key.
pub(crate) const TRUST_DOMAIN_KEY_RECORD: &str = "trust-domain-key";

/// An error creating or using the trust-domain key.
#[derive(Debug, Error)]
pub enum TrustDomainKeyError {
    /// A key could not be generated, read or used.
    #[error("cannot use the trust-domain key")]
    Key(#[source] KeyError),
    #[error("cannot create the certificate of the trust-domain key")]
    SelfSign(#[source] SelfSignError),
    #[error("cannot parse the certificate of the trust-domain key")]
    Certificate(#[source] CaCertificateError),
    /// A peer certificate violates the certificate profile.
    #[error("the peer certificate is invalid")]
    Profile(#[source] ProfileError),
    #[error("cannot sign the peer certificate")]
    Sign(#[source] SignError),
    #[error("cannot parse the certificate of server {0}")]
    UnreadablePeerCertificate(u64),
    #[error("cannot sign the revocation of the trust-domain key")]
    Revoke(#[source] StatementError),
    /// The key lacks its ML-DSA-65 half.
    #[error("the trust-domain key has no alternative (ML-DSA) key")]
    NotHybrid,
}

/// The trust-domain key with its certificate.
#[derive(Debug)]
pub(crate) struct TrustDomainKey {
    authority: CaCertificate,
    key: AuthorityKey,
}

impl TrustDomainKey {
    /// Generates the key and self-signed certificate of a new trust domain.
    ///
    /// # Errors
    /// If the cryptographic library fails.
    pub fn generate(
        trust_domain: &TrustDomain,
        entropy: &dyn Entropy,
    ) -> Result<Self, TrustDomainKeyError> {
        let key = AuthorityKey::generate(true).map_err(TrustDomainKeyError::Key)?;
        let certificate = self_signed_authority(
            trust_domain,
            &key,
            Serial::draw(entropy),
            UNLIMITED_VALIDITY,
            &CaSubject::default(),
        )
        .map_err(TrustDomainKeyError::SelfSign)?;
        Self::new(&certificate, key)
    }

    /// Combines a certificate with its decrypted key.
    ///
    /// # Errors
    /// Fails if the certificate is malformed, or if either the certificate or the key is not hybrid.
    pub(super) fn new(certificate: &[u8], key: AuthorityKey) -> Result<Self, TrustDomainKeyError> {
        let authority =
            CaCertificate::parse(certificate).map_err(TrustDomainKeyError::Certificate)?;
        if !authority.is_hybrid() || !key.is_hybrid() {
            return Err(TrustDomainKeyError::NotHybrid);
        }
        Ok(Self { authority, key })
    }

    /// The self-signed certificate, DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        self.authority.certificate_der()
    }

    /// Returns the hash that joining nodes pin.
    pub fn pin(&self) -> Result<TrustDomainKeyPin, TrustDomainKeyError> {
        trust_domain_key_pin(&self.authority).map_err(|_| TrustDomainKeyError::NotHybrid)
    }

    /// Serializes the private key, for sealing.
    pub fn to_bytes(&self) -> Result<Zeroizing<Vec<u8>>, TrustDomainKeyError> {
        self.key.to_bytes().map_err(TrustDomainKeyError::Key)
    }

    pub fn sign_statement(&self, statement: &[u8]) -> Result<StatementSignatures, StatementError> {
        sign_trust_statement(&self.key, statement)
    }

    pub fn sign_backup(&self, sha256: &[u8; 32]) -> Result<StatementSignatures, StatementError> {
        sign_backup(&self.key, sha256)
    }

    /// Signs this key's own revocation.
    pub fn revoke(&self) -> Result<KeyRevocation, TrustDomainKeyError> {
        let pin = self.pin()?;
        let signatures = sign_revocation(&self.key, &pin).map_err(TrustDomainKeyError::Revoke)?;
        Ok(KeyRevocation {
            pin: pin.to_vec(),
            certificate: self.certificate().to_vec(),
            native_signature: signatures.native,
            alternative_signature: signatures.alternative,
        })
    }

    /// Issues a peer certificate for a server's key. It does not expire, because committed cluster membership
    /// determines which servers are trusted.
    ///
    /// # Errors
    /// If the certificate cannot be built or signed.
    pub fn certify_peer(
        &self,
        name: &PeerName,
        public_key_spki: &[u8],
        generation: u32,
        entropy: &dyn Entropy,
    ) -> Result<Vec<u8>, TrustDomainKeyError> {
        // Older trust-domain keys have a certificate that expires, and a peer certificate must not outlive it.
        let validity = UNLIMITED_VALIDITY.intersection(self.authority.validity());
        prepare_peer_certificate(
            name,
            public_key_spki,
            Serial::draw_for_peer(generation, entropy),
            validity,
            &self.authority,
        )
        .map_err(TrustDomainKeyError::Profile)?
        .sign(&self.key)
        .map_err(TrustDomainKeyError::Sign)
    }
}
