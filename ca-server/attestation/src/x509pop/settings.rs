//! `[attestation.x509pop]`: whose certificates make agents.
//!
//! Always: one source of trust. Nodes with certificates of an external authority and nodes with SVIDs could otherwise get
//! the ID of each other's agent.
//!
//! Not here: reading the authorities, which happens for each attestation.

use std::path::PathBuf;

use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::x509pop::METHOD;
use serde::Deserialize;

use crate::ConfigFaultReporter;
use crate::agent_path::AgentPathTemplate;

/// What templates of paths call the values of a certificate, as SPIRE's do.
pub(super) const FINGERPRINT_VARIABLE: &str = "Fingerprint";
pub(super) const SERIAL_NUMBER_VARIABLE: &str = "SerialNumberHex";
pub(super) const COMMON_NAME_VARIABLE: &str = "Subject.CommonName";

const DEFAULT_TEMPLATE: &str = "/x509pop/{{ .Fingerprint }}";
const DEFAULT_SVID_PREFIX: &str = "/spire-exchange";

/// `[attestation.x509pop]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawX509Pop {
    /// Who vouches for the nodes.
    pub mode: CertificateIssuerMode,
    /// Files with the certificates of the authorities.
    pub ca_bundle_paths: Vec<PathBuf>,
    /// What agents are called; default: by the fingerprint of the certificate.
    pub agent_path_template: Option<String>,
    /// What the SPIFFE IDs of nodes begin with; default: `/spire-exchange`.
    pub svid_prefix: Option<String>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CertificateIssuerMode {
    /// Authorities outside of the cluster.
    #[default]
    ExternalPki,
    /// The cluster itself, which has issued SVIDs to the nodes.
    Spiffe,
}

/// The same, checked.
#[derive(Debug, Clone)]
pub struct X509PopSettings {
    pub trusted_nodes: TrustedNodes,
}

/// Which nodes may attest.
#[derive(Debug, Clone)]
pub enum TrustedNodes {
    /// Those with a certificate of one of these authorities.
    External {
        ca_files: Vec<PathBuf>,
        path: AgentPathTemplate,
    },
    /// Those with an SVID for this purpose.
    Spiffe(ExchangeableSvids),
}

/// Which SVIDs are good for an agent.
#[derive(Debug, Clone)]
pub struct ExchangeableSvids {
    /// What their paths begin with, up to the slash before the agent's name.
    pub(super) svid_prefix: String,
}

impl X509PopSettings {
    /// Files with the authorities that vouch for nodes, if others than the cluster's do.
    #[must_use]
    pub fn ca_files(&self) -> &[PathBuf] {
        match &self.trusted_nodes {
            TrustedNodes::External { ca_files, .. } => ca_files,
            TrustedNodes::Spiffe(_) => &[],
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
            let problem = "must name the files with the authorities' certificates";
            fault("attestation.x509pop.ca_bundle_paths", problem.to_owned());
        }
        if self.svid_prefix.is_some() {
            let problem = "needs mode = \"spiffe\"";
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
        let not_here = "belongs to mode = \"external_pki\"";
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
        // Below /spire are agents and servers: an agent would stay one for good by its own SVID.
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
