//! The single list of attestors that a configuration can select.
//!
//! An agent uses at most one. Join tokens are configured outside `[attestation]`.

use std::sync::Arc;

use mintmark_runtime::Host;
use serde::Deserialize;

use super::{NodeAttestor, k8s_psat, x509pop};

/// `[attestation]`, with one table per attestor.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawAttestation {
    /// Attest with the token of the agent's Kubernetes service account.
    pub k8s_psat: Option<k8s_psat::RawPsat>,
    /// Attest with an existing certificate.
    pub x509pop: Option<x509pop::RawX509Pop>,
}

/// An attestation method that needs no join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttestationMethod {
    /// The token of the agent's Kubernetes service account.
    K8sPsat(k8s_psat::PsatSettings),
    /// An existing certificate.
    X509Pop(x509pop::X509PopSettings),
}

impl RawAttestation {
    /// Validates the section. Returns `None` if no attestor is configured.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(self) -> Result<Option<AttestationMethod>, (&'static str, &'static str)> {
        let k8s_psat = self.k8s_psat.map(k8s_psat::RawPsat::check).transpose()?;
        let x509pop = self.x509pop.map(x509pop::RawX509Pop::check).transpose()?;
        match (k8s_psat, x509pop) {
            (Some(_), Some(_)) => Err(("attestation", "name one method only")),
            (k8s_psat, None) => Ok(k8s_psat.map(AttestationMethod::K8sPsat)),
            (None, x509pop) => Ok(x509pop.map(AttestationMethod::X509Pop)),
        }
    }
}

impl AttestationMethod {
    #[must_use]
    pub fn attestor(&self, host: &Host) -> Box<dyn NodeAttestor> {
        match self {
            Self::K8sPsat(settings) => Box::new(k8s_psat::K8sPsatAttestor {
                disk: Arc::clone(&host.disk),
                settings: settings.clone(),
            }),
            Self::X509Pop(settings) => Box::new(x509pop::X509PopAttestor::new(
                host.clone(),
                settings.clone(),
            )),
        }
    }
}
