//! Node attestation by proof of possession: the node signs a challenge with the key of an existing certificate.
//!
//! The certificate must either be currently valid and chain to a configured CA, or be an SVID that the cluster issued
//! for node attestation. CA files are read on every attestation, so removing a CA takes effect immediately. Limits on
//! chain length and key size are enforced before any signature is verified. The messages are defined in
//! `mintmark_identity::x509pop`.

pub mod settings;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::pem::parse_certificates;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::svid::x509::structure::{CertificateParts, PublicKeyParts};
use mintmark_identity::svid::x509::subject::common_name;
use mintmark_identity::svid::x509::usability::check_node_authorities;
use mintmark_identity::svid::x509::verify::foreign::{
    NonSvidCertificate, verify_non_svid_certificate,
};
use mintmark_identity::svid::x509::{Certificate, Usage};
use mintmark_identity::tls::ClusterAuthoritiesSource;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::x509pop::{
    METHOD, PossessionError, X509PopPublicKey, certificate_selector, read_payload,
};
use mintmark_runtime::host::Host;
use mintmark_runtime::{error_text, request_log};
use rustls_pki_types::{CertificateDer, alg_id};

use self::settings::{
    COMMON_NAME_VARIABLE, ExchangeableSvids, FINGERPRINT_VARIABLE, SERIAL_NUMBER_VARIABLE,
    TrustedNodes, X509PopSettings,
};
use super::shared_read::SharedRead;
use super::{AttestationError, AttestingNode, NodeAttestor, NodeEvidence, Verified, selector};

/// Maximum number of intermediates between the node's certificate and the CA.
const INTERMEDIATES_MAX: usize = 4;
/// Encoded size of an 8,192-bit RSA key. Verification time grows faster than linearly with key size.
const RSA_KEY_MAX: usize = 1_040;

/// Attests nodes by their certificates.
#[derive(Debug)]
pub struct X509PopAttestor {
    pub settings: X509PopSettings,
    pub host: Host,
    pub cluster_authorities: Arc<dyn ClusterAuthoritiesSource>,
    ca_files: SharedRead<Option<Arc<NodeAuthorities>>>,
}

/// The CAs that are currently trusted for node certificates.
#[derive(Debug)]
pub enum NodeAuthorities {
    /// The CAs in the configured files.
    External(Vec<CertificateDer<'static>>),
    /// The cluster's own authorities.
    Cluster(Arc<ClusterAuthorities>),
}

/// The identity in a verified certificate. It does not count as evidence until the node has proved possession of the
/// private key.
#[derive(Debug)]
pub struct UnprovenCertificate {
    pub agent_id: SpiffeId,
    pub selectors: Selectors,
    spki: Vec<u8>,
}

#[async_trait]
impl NodeAttestor for X509PopAttestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    /// There is no grace period, because the server verifies the evidence locally, so an external outage cannot prevent
    /// re-attestation.
    fn max_time_without_reattestation(&self) -> Duration {
        Duration::ZERO
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let chain = read_payload(payload).map_err(|_| {
            AttestationError::Malformed("expected JSON with a list of certificates")
        })?;
        let authorities = self.authorities(node).await?;
        let now = self.host.clock.now();
        let settings = &self.settings;
        let shown = settings.verify_chain(trust_domain, &chain, &authorities, now)?;
        let key = X509PopPublicKey::from_spki(&shown.spki).map_err(refused_key)?;
        let nonce = draw_bytes(&*self.host.entropy);
        let challenge = key.challenge(&nonce).map_err(refused_key)?;
        let answer = node.challenge(challenge).await?;
        let signature = key.verify_answer(&nonce, &answer).map_err(refused_key)?;
        let UnprovenCertificate {
            agent_id,
            selectors,
            ..
        } = shown;
        Ok(Verified::repeatable(
            METHOD, agent_id, selectors, &signature,
        ))
    }
}

impl X509PopAttestor {
    #[must_use]
    pub fn new(
        host: Host,
        settings: X509PopSettings,
        cluster_authorities: Arc<dyn ClusterAuthoritiesSource>,
    ) -> Self {
        Self {
            settings,
            host,
            cluster_authorities,
            ca_files: SharedRead::default(),
        }
    }

    async fn authorities(
        &self,
        node: &mut dyn AttestingNode,
    ) -> Result<Arc<NodeAuthorities>, AttestationError> {
        if matches!(self.settings.trusted_nodes, TrustedNodes::Spiffe(_)) {
            let trust = self
                .cluster_authorities
                .cluster_authorities()
                .ok_or_else(|| {
                    AttestationError::VerifierUnavailable(
                        "the cluster is not initialized yet: try again".to_owned(),
                    )
                })?;
            return Ok(Arc::new(NodeAuthorities::Cluster(trust)));
        }
        let authorities = self.ca_files.get(node, || self.read_ca_files()).await;
        authorities.ok_or_else(|| {
            AttestationError::VerifierUnavailable(
                "this server cannot read its ca_bundle_paths: see the server's log".to_owned(),
            )
        })
    }

    /// Logs the cause and returns `None` if a file is unusable.
    fn read_ca_files(&self) -> Option<Arc<NodeAuthorities>> {
        let mut all = Vec::new();
        for file in self.settings.ca_files() {
            let read = self
                .host
                .disk
                .read_credential(file)
                .map_err(|e| e.to_string());
            let read = read.and_then(|text| {
                parse_certificates(&text).map_err(|error| error_text::describe_with_causes(&error))
            });
            match read {
                Ok(certificates) => {
                    if let Err(problem) =
                        check_node_authorities(&certificates, self.host.clock.now())
                        && request_log::may_log_server_state(&problem)
                    {
                        tracing::warn!(file = %file.display(), problem, "an x509pop CA cannot be used");
                    }
                    all.extend(certificates);
                }
                Err(error) => {
                    let file = file.display().to_string();
                    if request_log::may_log_server_state(&file) {
                        tracing::warn!(file, error, "x509pop attestation is unavailable");
                    }
                    return None;
                }
            }
        }
        Some(Arc::new(NodeAuthorities::External(all)))
    }
}

impl X509PopSettings {
    /// Verifies a chain, leaf first, and derives the agent's ID and selectors.
    ///
    /// # Errors
    /// If the chain is untrusted or does not map to an agent.
    pub fn verify_chain(
        &self,
        trust_domain: &TrustDomain,
        chain: &[CertificateDer<'_>],
        authorities: &NodeAuthorities,
        now: Timestamp,
    ) -> Result<UnprovenCertificate, AttestationError> {
        check_size(chain)?;
        match (&self.trusted_nodes, authorities) {
            (TrustedNodes::External { path, .. }, NodeAuthorities::External(listed)) => {
                let verified = verify_by(chain, listed, now)?;
                let values = path_values(&verified);
                let values = values
                    .each_ref()
                    .map(|(name, value)| (*name, value.as_str()));
                let agent_id = path.agent_id(trust_domain, &values)?;
                shown(trust_domain, agent_id, &verified)
            }
            (TrustedNodes::Spiffe(exchange), NodeAuthorities::Cluster(trust)) => {
                let svid = trust.verify(chain, now, Usage::Either);
                let svid = svid.map_err(|error| refused(&error.to_string()))?;
                let agent_id = exchange.agent_id(trust_domain, &svid.spiffe_id)?;
                let anchors = trust.bundle().all_x509_authorities();
                let anchors: Vec<_> = anchors
                    .map(|anchor| CertificateDer::from(&*anchor.certificate))
                    .collect();
                shown(trust_domain, agent_id, &verify_by(chain, &anchors, now)?)
            }
            _ => Err(AttestationError::Malformed(
                "it does not match the configured mode",
            )),
        }
    }
}

impl ExchangeableSvids {
    /// Maps an SVID's SPIFFE ID to the corresponding agent ID.
    fn agent_id(
        &self,
        trust_domain: &TrustDomain,
        svid: &SpiffeId,
    ) -> Result<SpiffeId, AttestationError> {
        let tail = svid.path().strip_prefix(&*self.svid_prefix);
        let tail = tail.filter(|_| svid.trust_domain() == trust_domain);
        let agent_id = tail.and_then(|tail| SpiffeId::agent_id(trust_domain, METHOD, tail).ok());
        agent_id.ok_or_else(|| {
            let prefix = &self.svid_prefix;
            refused(&format!(
                "its SPIFFE ID does not start with spiffe://{trust_domain}{prefix}: create an entry with such an \
                 ID for the node, or change svid_prefix on the servers"
            ))
        })
    }
}

/// Enforces the size limits, before any cryptography.
fn check_size(chain: &[CertificateDer<'_>]) -> Result<(), AttestationError> {
    if chain.is_empty() || chain.len() > INTERMEDIATES_MAX + 1 {
        return Err(AttestationError::Malformed(
            "expected the node's certificate and at most 4 intermediates",
        ));
    }
    for der in chain {
        let parts = CertificateParts::parse(der)
            .map_err(|_| AttestationError::Malformed("cannot parse a certificate"))?;
        let key = PublicKeyParts::parse(parts.tbs.spki)
            .map_err(|_| AttestationError::Malformed("cannot parse a certificate's public key"))?;
        if key.has_algorithm(&alg_id::RSA_ENCRYPTION) && key.key.len() > RSA_KEY_MAX {
            return Err(AttestationError::Malformed(
                "an RSA key is larger than 8192 bits",
            ));
        }
    }
    Ok(())
}

fn verify_by<'a>(
    chain: &'a [CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
    now: Timestamp,
) -> Result<NonSvidCertificate<'a>, AttestationError> {
    verify_non_svid_certificate(chain, authorities, now)
        .map_err(|error| refused(&error.to_string()))
}

/// Returns the values of the variables in agent path templates.
fn path_values(verified: &NonSvidCertificate<'_>) -> [(&'static str, String); 3] {
    let Certificate { parts, content } = &verified.certificate;
    [
        (FINGERPRINT_VARIABLE, fingerprint(parts.der)),
        (SERIAL_NUMBER_VARIABLE, content.serial.clone()),
        (
            COMMON_NAME_VARIABLE,
            common_name(parts.tbs.subject).unwrap_or_default(),
        ),
    ]
}

/// Derives the same selectors as SPIRE, plus a certificate selector that is used to enforce bans.
fn shown(
    trust_domain: &TrustDomain,
    agent_id: SpiffeId,
    verified: &NonSvidCertificate<'_>,
) -> Result<UnprovenCertificate, AttestationError> {
    let Certificate { parts, content } = &verified.certificate;
    let mut selectors = Selectors::new();
    if let Some(name) = common_name(parts.tbs.subject).filter(|name| !name.is_empty()) {
        selectors.insert(selector(METHOD, &["subject", "cn", &name])?);
    }
    for issuer in &verified.issuers {
        selectors.insert(selector(
            METHOD,
            &["ca", "fingerprint", &fingerprint(issuer)],
        )?);
    }
    selectors.insert(selector(METHOD, &["serialnumber", &content.serial])?);
    let prefix = format!("{METHOD}://{trust_domain}/");
    let names = content.names.uris.iter();
    for name in names.filter_map(|uri| uri.strip_prefix(&*prefix)) {
        // Names are not percent-decoded, so two different names cannot produce the same selector.
        if let Some((key, value)) = name
            .split_once('/')
            .filter(|_| !name.contains(['%', '?', '#']))
        {
            selectors.insert(selector(METHOD, &["san", key, value])?);
        }
    }
    let certificate = certificate_selector(parts.tbs.der);
    selectors.insert(certificate.map_err(|error| refused(&error.to_string()))?);
    Ok(UnprovenCertificate {
        agent_id,
        selectors,
        spki: parts.tbs.spki.to_vec(),
    })
}

/// Returns the SHA-1 fingerprint, which is how SPIRE identifies certificates.
fn fingerprint(der: &[u8]) -> String {
    hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, der))
}

fn refused(problem: &str) -> AttestationError {
    AttestationError::Refused(format!("the node's certificate was rejected: {problem}"))
}

fn refused_key(error: PossessionError) -> AttestationError {
    match error {
        PossessionError::Malformed => AttestationError::Malformed("invalid challenge response"),
        error => refused(&error.to_string()),
    }
}

#[cfg(test)]
#[allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    clippy::panic,
    reason = "tests"
)]
mod tests;
