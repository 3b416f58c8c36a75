//! `[attestation.x509pop]`: the certificates accepted for node attestation.
//!
//! Exactly one source of trust is allowed. Otherwise, a node with an external certificate and a node with an SVID could
//! obtain each other's agent IDs. The CA files are read on each attestation rather than in this module.

use std::path::PathBuf;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::METHOD;
use mintmark_state::DEFAULT_SVID_PREFIX;
use serde::Deserialize;

use crate::ConfigFaultReporter;
use crate::agent_path::AgentPathTemplate;

/// The template variables for certificate fields, named as in SPIRE.
pub(super) const FINGERPRINT_VARIABLE: &str = "Fingerprint";
pub(super) const SERIAL_NUMBER_VARIABLE: &str = "SerialNumberHex";
pub(super) const COMMON_NAME_VARIABLE: &str = "Subject.CommonName";

const DEFAULT_TEMPLATE: &str = "/x509pop/{{ .Fingerprint }}";

/// `[attestation.x509pop]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawX509Pop {
    /// The issuer of the nodes' certificates.
    pub mode: CertificateIssuerMode,
    /// Paths to the CA certificate files.
    pub ca_bundle_paths: Vec<PathBuf>,
    /// The template for agent IDs; defaults to the certificate's fingerprint.
    pub agent_path_template: Option<String>,
    /// The path prefix of the nodes' SPIFFE IDs; defaults to `/spire-exchange`.
    pub svid_prefix: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateIssuerMode {
    /// CAs outside the cluster.
    #[default]
    ExternalPki,
    /// The cluster itself, which has issued SVIDs to the nodes.
    Spiffe,
}

/// The validated `[attestation.x509pop]` settings.
#[derive(Debug, Clone)]
pub struct X509PopSettings {
    pub trusted_nodes: TrustedNodes,
}

/// Which nodes may attest.
#[derive(Debug, Clone)]
pub enum TrustedNodes {
    /// Nodes with a certificate from one of these CAs.
    External {
        ca_files: Vec<PathBuf>,
        path: AgentPathTemplate,
    },
    /// Nodes authenticate with an SVID that was issued for node attestation.
    Spiffe(ExchangeableSvids),
}

/// The SVIDs that can be exchanged for an agent identity.
#[derive(Debug, Clone)]
pub struct ExchangeableSvids {
    /// The path prefix of these SVIDs, including the slash before the agent's name.
    pub(super) svid_prefix: String,
}

impl X509PopSettings {
    /// Returns the paths of the external CA files. The list is empty if the cluster's own authorities are trusted
    /// instead.
    #[must_use]
    pub fn ca_files(&self) -> &[PathBuf] {
        match &self.trusted_nodes {
            TrustedNodes::External { ca_files, .. } => ca_files,
            TrustedNodes::Spiffe(_) => &[],
        }
    }

    /// Returns the required SVID path prefix if nodes attest with SVIDs issued by this cluster.
    #[must_use]
    pub fn svid_prefix(&self) -> Option<&str> {
        match &self.trusted_nodes {
            TrustedNodes::External { .. } => None,
            TrustedNodes::Spiffe(svids) => Some(&svids.svid_prefix),
        }
    }
}

impl RawX509Pop {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> Option<X509PopSettings> {
        let trusted_nodes = match self.mode {
            CertificateIssuerMode::ExternalPki => self.check_external(report_fault),
            CertificateIssuerMode::Spiffe => self.check_spiffe(report_fault),
        };
        trusted_nodes.map(|trusted_nodes| X509PopSettings { trusted_nodes })
    }

    fn check_external(&self, fault: &mut ConfigFaultReporter<'_>) -> Option<TrustedNodes> {
        if self.ca_bundle_paths.is_empty() {
            let problem = "must list the CA certificate files";
            fault("attestation.x509pop.ca_bundle_paths", problem.to_owned());
        }
        if self.svid_prefix.is_some() {
            let problem = "requires mode = \"spiffe\"";
            fault("attestation.x509pop.svid_prefix", problem.to_owned());
        }
        let template = self.agent_path_template.as_deref();
        let values = [
            FINGERPRINT_VARIABLE,
            SERIAL_NUMBER_VARIABLE,
            COMMON_NAME_VARIABLE,
        ];
        match AgentPathTemplate::parse(METHOD, template.unwrap_or(DEFAULT_TEMPLATE), &values) {
            Ok(path) => Some(TrustedNodes::External {
                ca_files: self.ca_bundle_paths.clone(),
                path,
            }),
            Err(error) => {
                fault("attestation.x509pop.agent_path_template", error.to_string());
                None
            }
        }
    }

    fn check_spiffe(&self, fault: &mut ConfigFaultReporter<'_>) -> Option<TrustedNodes> {
        let not_here = "requires mode = \"external_pki\"";
        if !self.ca_bundle_paths.is_empty() {
            fault("attestation.x509pop.ca_bundle_paths", not_here.to_owned());
        }
        if self.agent_path_template.is_some() {
            fault(
                "attestation.x509pop.agent_path_template",
                not_here.to_owned(),
            );
        }
        let prefix = self.svid_prefix.as_deref().unwrap_or(DEFAULT_SVID_PREFIX);
        let prefix = prefix.strip_suffix('/').unwrap_or(prefix);
        let svid_prefix = format!("{prefix}/");
        // Agent and server IDs are under /spire. A prefix under that path would let an agent re-attest indefinitely
        // with its own SVID.
        let is_free = !svid_prefix.starts_with("/spire/");
        let example = SpiffeId::parse(&format!("spiffe://example.org{prefix}"));
        if !is_free || !example.is_ok_and(|id| id.has_path()) {
            let problem = format!("is {prefix:?}, but must be a path such as \"/spire-exchange\"");
            fault("attestation.x509pop.svid_prefix", problem);
            return None;
        }
        Some(TrustedNodes::Spiffe(ExchangeableSvids { svid_prefix }))
    }
}
