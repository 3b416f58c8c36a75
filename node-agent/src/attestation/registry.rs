//! The agent's configuration and implementation of each [`AttestorKind`].
//!
//! An agent uses at most one attestor. Join tokens are configured outside `[attestation]`.

use std::sync::Arc;

use mintmark_identity::node_attestors::AttestorKind;
use mintmark_runtime::Host;
use serde::Deserialize;

use super::{NodeAttestor, aws_iam, aws_iid, azure_imds, gcp_iit, k8s_psat, tpm, x509pop};
use crate::config::workload::present;

/// `[attestation]`, with one table per attestor.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawAttestation {
    /// Attest with the token of the agent's Kubernetes service account.
    pub k8s_psat: Option<k8s_psat::RawPsat>,
    /// Attest with an existing certificate.
    pub x509pop: Option<x509pop::RawX509Pop>,
    /// Attest with an Azure attested document.
    #[serde(deserialize_with = "present")]
    pub azure_imds: Option<azure_imds::RawSettings>,
    /// Attest with a Google Compute Engine identity token.
    #[serde(deserialize_with = "present")]
    pub gcp_iit: Option<gcp_iit::RawSettings>,
    /// Attest with an AWS IAM role.
    #[serde(deserialize_with = "present")]
    pub aws_iam: Option<aws_iam::RawSettings>,
    /// Attest with an EC2 instance identity document.
    #[serde(deserialize_with = "present")]
    pub aws_iid: Option<aws_iid::RawSettings>,
    /// Attest with an enrolled TPM.
    #[serde(deserialize_with = "present")]
    pub tpm: Option<tpm::RawSettings>,
}

/// An attestation method that needs no join token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum AttestationMethod {
    /// The token of the agent's Kubernetes service account.
    K8sPsat(k8s_psat::PsatSettings),
    /// An existing certificate.
    X509Pop(x509pop::X509PopSettings),
    /// An Azure attested document.
    AzureImds(azure_imds::Settings),
    /// A Google Compute Engine identity token.
    GcpIit(gcp_iit::Settings),
    /// An AWS IAM role.
    AwsIam(aws_iam::Settings),
    /// An EC2 instance identity document.
    AwsIid(aws_iid::Settings),
    /// An enrolled TPM.
    Tpm(tpm::Settings),
}

impl RawAttestation {
    /// Validates the section. Returns `None` if no attestor is configured.
    ///
    /// # Errors
    /// The invalid key and a description of the problem.
    pub fn check(mut self) -> Result<Option<AttestationMethod>, (&'static str, &'static str)> {
        use AttestationMethod as M;
        let configured = AttestorKind::all().filter_map(|kind| {
            Some(match kind {
                AttestorKind::JoinToken => return None,
                AttestorKind::K8sPsat => self.k8s_psat.take()?.check().map(M::K8sPsat),
                AttestorKind::X509Pop => self.x509pop.take()?.check().map(M::X509Pop),
                AttestorKind::Tpm => self.tpm.take()?.check().map(M::Tpm),
                AttestorKind::AwsIid => self.aws_iid.take()?.check().map(M::AwsIid),
                AttestorKind::AwsIam => self.aws_iam.take()?.check().map(M::AwsIam),
                AttestorKind::GcpIit => self.gcp_iit.take()?.check().map(M::GcpIit),
                AttestorKind::AzureImds => self.azure_imds.take()?.check().map(M::AzureImds),
            })
        });
        let mut methods = configured.collect::<Result<Vec<_>, _>>()?;
        if methods.len() > 1 {
            return Err(("attestation", "configure only one method"));
        }
        Ok(methods.pop())
    }
}

impl AttestationMethod {
    #[must_use]
    pub fn attestor(&self, host: &Host) -> Box<dyn NodeAttestor> {
        match self {
            Self::Tpm(settings) => Box::new(tpm::Attestor::new(host, settings)),
            Self::AwsIid(settings) => Box::new(aws_iid::Attestor::new(host, settings)),
            Self::AwsIam(settings) => Box::new(aws_iam::Attestor::new(host, settings)),
            Self::GcpIit(settings) => Box::new(gcp_iit::Attestor::new(host, settings)),
            Self::AzureImds(settings) => Box::new(azure_imds::Attestor::new(host, settings)),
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
