//! Node attestation by TPM endorsement key (EK): the node decrypts a secret that is encrypted for its EK.
//!
//! The node responds with a hash of the secret and the agent's key rather than the secret itself, so a relayed response
//! cannot be used with a different key. `apply()` checks whether the EK is enrolled. CA files are read on every
//! attestation.

use std::path::PathBuf;
use std::time::Duration;

use async_trait::async_trait;
use aws_lc_rs::constant_time::verify_slices_are_equal;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::pem::parse_certificates;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_runtime::{error_text, request_log};
use mintmark_tpm::certificate::{self, EkCertificateError};
use mintmark_tpm::{Challenge, Evidence, METHOD, Malformed};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use super::shared_read::SharedRead;
use super::{
    AttestationError, AttestingNode, ConfigFaultReporter, NodeAttestor, NodeEvidence, Verified,
    selector,
};

/// `[attestation.tpm]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// PEM files containing TPM manufacturer CAs. If set, nodes must also present an EK certificate issued by one of
    /// these CAs.
    pub ca_bundle_paths: Option<Vec<PathBuf>>,
}

impl RawSettings {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> Option<Settings> {
        // Reject an empty list, which a template might produce, so that the check is not silently disabled.
        if self.ca_bundle_paths.as_ref().is_some_and(Vec::is_empty) {
            let problem = "is empty: list the manufacturers' CA files, or remove the setting";
            report_fault("attestation.tpm.ca_bundle_paths", problem.to_owned());
            return None;
        }
        let ca_files = self.ca_bundle_paths.clone().unwrap_or_default();
        Some(Settings { ca_files })
    }
}

#[derive(Debug, Clone, Default)]
pub struct Settings {
    ca_files: Vec<PathBuf>,
}

impl Settings {
    /// Reads the manufacturers' CAs.
    ///
    /// # Errors
    /// Returns the name of the unusable file and the reason.
    pub fn read_authorities(
        &self,
        disk: &dyn Disk,
    ) -> Result<Vec<CertificateDer<'static>>, String> {
        let mut all = Vec::new();
        for file in &self.ca_files {
            let describe = |error: &(dyn std::error::Error + 'static)| {
                let problem = error_text::describe_with_causes(error);
                format!("{} cannot be used: {problem}", file.display())
            };
            let text = disk
                .read_credential(file)
                .map_err(|error| describe(&error))?;
            let found = parse_certificates(&text).map_err(|error| describe(&error))?;
            if found.is_empty() {
                return Err(format!("{} contains no PEM certificate", file.display()));
            }
            all.extend(found);
        }
        Ok(all)
    }
}

/// Attests nodes by their TPMs.
#[derive(Debug)]
pub struct Attestor {
    host: Host,
    settings: Settings,
    ca_files: SharedRead<Result<Vec<CertificateDer<'static>>, String>>,
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        Self {
            host: host.clone(),
            settings: settings.clone(),
            ca_files: SharedRead::default(),
        }
    }

    async fn check_certificate(
        &self,
        evidence: &Evidence,
        node: &mut dyn AttestingNode,
    ) -> Result<(), AttestationError> {
        if self.settings.ca_files.is_empty() {
            return Ok(());
        }
        let read = || self.settings.read_authorities(&*self.host.disk);
        let authorities = self.ca_files.get(node, read).await;
        let authorities = authorities.map_err(|error| {
            if request_log::may_log_server_state(&error) {
                tracing::warn!(error, "TPM attestation is unavailable");
            }
            AttestationError::VerifierUnavailable(
                "this server cannot read attestation.tpm.ca_bundle_paths: run `mintmark doctor` on it"
                    .to_owned(),
            )
        })?;
        let key = &evidence.endorsement_key;
        certificate::verify(key, &evidence.certificates, &authorities).map_err(|error| {
            let next = match error {
                EkCertificateError::UnknownIssuer => {
                    "add its issuer to attestation.tpm.ca_bundle_paths on the servers; `mintmark tpm ek --certificates` \
                     prints it on the node"
                }
                _ => {
                    "on the node, set attestation.tpm.ek_certificate_path to the manufacturer's certificate, or \
                     attestation.tpm.key_type to a key that has one; or remove attestation.tpm.ca_bundle_paths on the servers"
                }
            };
            AttestationError::Refused(format!("{error}: {next}"))
        })
    }
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    /// There is no grace period, because the server verifies the evidence locally, and a key copied from disk must not
    /// be usable without the TPM.
    fn max_time_without_reattestation(&self) -> Duration {
        Duration::ZERO
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let malformed = |error: Malformed| AttestationError::Malformed(error.0);
        let evidence = Evidence::parse(payload).map_err(malformed)?;
        self.check_certificate(&evidence, node).await?;
        let secret = draw_bytes(&*self.host.entropy);
        let challenge =
            Challenge::new(&evidence, &secret, &*self.host.entropy).map_err(malformed)?;
        let response = node.challenge(challenge.to_bytes()).await?;
        verify_slices_are_equal(&response, &bind(&secret, &node.key_sha256())).map_err(|_| {
            AttestationError::Refused(
                "the response to the TPM challenge is invalid, or is for a different agent key: connect the \
                 agent directly to the servers"
                    .to_owned(),
            )
        })?;
        let ek_sha256 = evidence.endorsement_key.sha256();
        let hash = hex::encode(ek_sha256);
        let agent_id = SpiffeId::agent_id(trust_domain, METHOD, &hash)
            .map_err(|error| AttestationError::Refused(error.to_string()))?;
        let selectors = [selector(METHOD, &["pub_hash", &hash])?].into();
        Ok(Verified::enrolled(
            METHOD, agent_id, selectors, ek_sha256, &secret,
        ))
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::Timestamp;
    use mintmark_runtime::testing::MemoryHost;
    use mintmark_tpm::testing::SoftwareTpm;

    use super::*;
    use crate::conformance::{AGENT_KEY_SHA256, AnsweringNode, ValidEvidence, check_attestor};

    type Answer<'a> = &'a (dyn Fn(&[u8]) -> Vec<u8> + Sync);

    fn attestor(ca_files: &[&str]) -> Attestor {
        let host = MemoryHost::new(Timestamp::UNIX_EPOCH, 1).host();
        let ca_files = ca_files.iter().map(PathBuf::from).collect();
        Attestor::new(&host, &Settings { ca_files })
    }

    fn respond(tpm: &SoftwareTpm, challenge: &[u8], key_sha256: &[u8; 32]) -> Vec<u8> {
        bind(&tpm.activate(challenge).unwrap_or_default(), key_sha256).to_vec()
    }

    async fn attest(
        attestor: &Attestor,
        payload: &[u8],
        answer: Answer<'_>,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let domain = TrustDomain::parse("example.org").unwrap();
        let node = &mut AnsweringNode(answer);
        attestor.attest(&domain, payload, node).await
    }

    #[tokio::test]
    async fn a_node_is_named_after_its_endorsement_key() {
        let tpm = SoftwareTpm::new(1);
        let payload = tpm.evidence.to_bytes();
        let answer = |challenge: &[u8]| respond(&tpm, challenge, &AGENT_KEY_SHA256);
        let found = attest(&attestor(&[]), &payload, &answer).await.unwrap();
        let hash = tpm.evidence.endorsement_key.sha256();
        assert_eq!(found.ek_sha256, Some(hash));
        let hash = hex::encode(hash);
        assert_eq!(found.agent_id.path(), format!("/spire/agent/tpm/{hash}"));
        let selectors: Vec<_> = found.selectors.iter().map(ToString::to_string).collect();
        assert_eq!(selectors, [format!("tpm:pub_hash:{hash}")]);
        let evidence = ValidEvidence {
            payload,
            answer: &answer,
            secret_bytes: hash.into_bytes(),
        };
        check_attestor(&attestor(&[]), evidence).await;
    }

    #[tokio::test]
    async fn only_the_right_tpm_responding_for_the_right_key_is_accepted() {
        let (attestor, tpm, other) = (attestor(&[]), SoftwareTpm::new(1), SoftwareTpm::new(2));
        let payload = tpm.evidence.to_bytes();
        let earlier = std::sync::OnceLock::new();
        let replay = |challenge: &[u8]| {
            let first = earlier.get_or_init(|| respond(&tpm, challenge, &AGENT_KEY_SHA256));
            first.clone()
        };
        attest(&attestor, &payload, &replay).await.unwrap();
        let wrong: [Answer<'_>; 5] = [
            &replay,
            &|challenge| respond(&other, challenge, &AGENT_KEY_SHA256),
            &|challenge| respond(&tpm, challenge, &[0xee; 32]),
            &|challenge| tpm.activate(challenge).unwrap(),
            &|_| Vec::new(),
        ];
        for answer in wrong {
            let error = attest(&attestor, &payload, answer).await.unwrap_err();
            assert!(
                error.to_string().contains("challenge is invalid"),
                "{error}"
            );
        }
    }

    #[tokio::test]
    async fn unreadable_or_empty_ca_settings_admit_no_node() {
        let payload = SoftwareTpm::new(1).evidence.to_bytes();
        let result = attest(&attestor(&["/missing.pem"]), &payload, &|_| Vec::new()).await;
        assert!(matches!(
            result,
            Err(AttestationError::VerifierUnavailable(_))
        ));
        let ca_bundle_paths = Some(Vec::new());
        let mut keys = Vec::new();
        let settings = RawSettings { ca_bundle_paths }.check(&mut |key, _| keys.push(key));
        assert!(settings.is_none());
        assert_eq!(keys, ["attestation.tpm.ca_bundle_paths"]);
    }

    #[tokio::test]
    async fn a_ca_file_without_certificates_is_an_error() {
        let Attestor { host, settings, .. } = attestor(&["/ca.pem"]);
        for content in [&b""[..], b"<html>Not found</html>", b"\x30\x82\x05\xab"] {
            let file = &settings.ca_files[0];
            host.disk.write_atomic(file, content, 0o644).unwrap();
            let error = settings.read_authorities(&*host.disk).unwrap_err();
            assert!(error.starts_with("/ca.pem"), "{error}");
        }
    }

    #[tokio::test]
    async fn an_agent_with_spires_plugin_learns_that_it_is_unsupported() {
        let payload = br#"{"EK":"","AK":{"Public":""}}"#;
        let error = attest(&attestor(&[]), payload, &|_| Vec::new()).await;
        assert!(error.unwrap_err().to_string().contains("spire-tpm-plugin"));
    }
}
