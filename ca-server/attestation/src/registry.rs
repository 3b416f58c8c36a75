//! The server's configuration and implementation of each [`AttestorKind`].
//!
//! `join_token` is always enabled. Other attestors are enabled only if they are configured, except that `k8s_psat` is
//! also enabled when a cluster is connected. Each attestor's module interprets its own settings.

use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::tls::ClusterAuthoritiesSource;
use mintmark_runtime::host::Host;
use serde::{Deserialize, Deserializer};

use super::join_token::JoinTokenAttestor;
use super::k8s_psat::{ConnectedClusters, K8sPsatAttestor, settings as k8s_psat};
use super::x509pop::{X509PopAttestor, settings as x509pop};
use super::{
    AttestationError, ConfigFaultReporter, NodeAttestor, aws_iam, aws_iid, azure_imds, gcp_iit, tpm,
};

/// `[attestation]`: one table for each attestor.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawAttestation {
    /// Attestation by Kubernetes service account token.
    pub k8s_psat: k8s_psat::RawPsat,
    /// Attestation by an existing node certificate.
    pub x509pop: Option<x509pop::RawX509Pop>,
    /// Attestation by an Azure attested document.
    pub azure_imds: Option<azure_imds::RawSettings>,
    /// Attestation by a Google Compute Engine identity token.
    pub gcp_iit: Option<gcp_iit::RawSettings>,
    /// Attestation by an AWS IAM role.
    pub aws_iam: Option<aws_iam::RawSettings>,
    /// Attestation by an EC2 instance identity document.
    pub aws_iid: Option<aws_iid::RawSettings>,
    /// Attestation by an enrolled TPM.
    #[serde(deserialize_with = "present")]
    pub tpm: Option<tpm::RawSettings>,
}

/// Treats an empty section (`null` in YAML) as present.
fn present<'de, D, T>(deserializer: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    let section = Option::<T>::deserialize(deserializer)?;
    Ok(Some(section.unwrap_or_default()))
}

/// Validated attestation settings.
#[derive(Debug, Clone, Default)]
pub struct AttestationSettings {
    pub k8s_psat: Vec<k8s_psat::ClusterSettings>,
    pub x509pop: Option<x509pop::X509PopSettings>,
    pub azure_imds: Option<azure_imds::Settings>,
    pub gcp_iit: Option<gcp_iit::Settings>,
    pub aws_iam: Option<aws_iam::Settings>,
    pub aws_iid: Option<aws_iid::Settings>,
    pub tpm: Option<tpm::Settings>,
}

impl AttestationSettings {
    /// Returns the accounts, roles, projects, subscriptions and clusters whose nodes may attest, as node selectors.
    #[must_use]
    pub fn allow_list(&self) -> Vec<String> {
        let mut items = Vec::new();
        let mut add = |key: &str, values: &mut dyn Iterator<Item = &String>| {
            items.extend(values.map(|value| format!("{key}:{value}")));
        };
        if let Some(aws) = &self.aws_iam {
            add("aws_iam:iamrole", &mut aws.roles.iter());
        }
        if let Some(aws) = &self.aws_iid {
            add("aws_iid:account_id", &mut aws.table.account_ids.iter());
        }
        if let Some(azure) = &self.azure_imds {
            add("azure_imds:subscription-id", &mut azure.tenants.keys());
        }
        if let Some(gcp) = &self.gcp_iit {
            add("gcp_iit:project-id", &mut gcp.projects.iter());
        }
        add(
            "k8s_psat:cluster",
            &mut self.k8s_psat.iter().map(|one| &one.name),
        );
        items
    }

    /// Returns true if the configuration file enables this attestor.
    #[must_use]
    pub fn is_configured(&self, kind: AttestorKind) -> bool {
        match kind {
            AttestorKind::JoinToken => true,
            AttestorKind::K8sPsat => !self.k8s_psat.is_empty(),
            AttestorKind::X509Pop => self.x509pop.is_some(),
            AttestorKind::Tpm => self.tpm.is_some(),
            AttestorKind::AwsIid => self.aws_iid.is_some(),
            AttestorKind::AwsIam => self.aws_iam.is_some(),
            AttestorKind::GcpIit => self.gcp_iit.is_some(),
            AttestorKind::AzureImds => self.azure_imds.is_some(),
        }
    }
}

impl RawAttestation {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> AttestationSettings {
        AttestationSettings {
            k8s_psat: self.k8s_psat.check(report_fault),
            azure_imds: self
                .azure_imds
                .as_ref()
                .and_then(|raw| raw.check(report_fault)),
            gcp_iit: self
                .gcp_iit
                .as_ref()
                .and_then(|raw| raw.check(report_fault)),
            aws_iam: self
                .aws_iam
                .as_ref()
                .and_then(|raw| raw.check(report_fault)),
            aws_iid: self
                .aws_iid
                .as_ref()
                .and_then(|raw| raw.check(report_fault)),
            tpm: self.tpm.as_ref().and_then(|raw| raw.check(report_fault)),
            x509pop: self
                .x509pop
                .as_ref()
                .and_then(|raw| raw.check(report_fault)),
        }
    }
}

/// A server's attestors. Clones share them.
#[derive(Debug, Clone)]
pub struct Attestors {
    all: Arc<[Box<dyn NodeAttestor>]>,
    /// Set if `k8s_psat` has no statically configured clusters, in which case it is disabled until a cluster is
    /// connected.
    only_clusters: Option<Arc<dyn ConnectedClusters>>,
}

impl From<Vec<Box<dyn NodeAttestor>>> for Attestors {
    fn from(all: Vec<Box<dyn NodeAttestor>>) -> Self {
        Self {
            all: all.into(),
            only_clusters: None,
        }
    }
}

impl Attestors {
    /// Creates the configured attestors.
    #[must_use]
    pub fn new(
        host: &Host,
        settings: &AttestationSettings,
        cluster_authorities: Arc<dyn ClusterAuthoritiesSource>,
        clusters: Arc<dyn ConnectedClusters>,
    ) -> Self {
        let create = |kind| -> Option<Box<dyn NodeAttestor>> {
            Some(match kind {
                AttestorKind::JoinToken => Box::new(JoinTokenAttestor),
                AttestorKind::K8sPsat => {
                    let attestor = K8sPsatAttestor::new(host, &settings.k8s_psat);
                    Box::new(attestor.with_connected(Arc::clone(&clusters)))
                }
                AttestorKind::X509Pop => Box::new(X509PopAttestor::new(
                    host.clone(),
                    settings.x509pop.clone()?,
                    Arc::clone(&cluster_authorities),
                )),
                AttestorKind::Tpm => Box::new(tpm::Attestor::new(host, settings.tpm.as_ref()?)),
                AttestorKind::AwsIid => {
                    Box::new(aws_iid::Attestor::new(host, settings.aws_iid.as_ref()?))
                }
                AttestorKind::AwsIam => {
                    Box::new(aws_iam::Attestor::new(host, settings.aws_iam.as_ref()?))
                }
                AttestorKind::GcpIit => {
                    Box::new(gcp_iit::Attestor::new(host, settings.gcp_iit.as_ref()?))
                }
                AttestorKind::AzureImds => Box::new(azure_imds::Attestor::new(
                    host,
                    settings.azure_imds.as_ref()?,
                )),
            })
        };
        Self {
            all: AttestorKind::all().filter_map(create).collect(),
            only_clusters: settings.k8s_psat.is_empty().then_some(clusters),
        }
    }

    /// Returns how long an agent that attested with this method can obtain SVIDs using only its key. Returns zero if
    /// the method has been removed from the configuration.
    #[must_use]
    pub fn max_time_without_reattestation(&self, method: &str) -> Duration {
        self.get(method)
            .map_or(Duration::ZERO, NodeAttestor::max_time_without_reattestation)
    }

    pub fn iter(&self) -> impl Iterator<Item = &dyn NodeAttestor> {
        let all = self.all.iter().map(|one| &**one as &dyn NodeAttestor);
        all.filter(|one| {
            let clusters = self.only_clusters.as_ref();
            one.method() != super::k8s_psat::METHOD || clusters.is_none_or(|all| !all.is_empty())
        })
    }

    /// Returns the attestor for this method.
    ///
    /// # Errors
    /// If the method is not configured.
    pub fn get(&self, method: &str) -> Result<&dyn NodeAttestor, AttestationError> {
        let found = self.iter().find(|one| one.method() == method);
        found.ok_or_else(|| {
            let accepted_methods: Vec<_> = self.iter().map(NodeAttestor::method).collect();
            AttestationError::UnknownMethod {
                method: method.chars().take(64).collect(),
                accepted_methods: accepted_methods.join(", "),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::panic, reason = "tests")]

    use super::*;

    #[test]
    fn the_allow_list_has_the_selector_of_each_account() {
        let role = "arn:aws:iam::123456789012:role/web";
        let subscription = "22222222-bbbb-4bbb-8bbb-222222222222";
        let tenant = serde_json::json!({ "subscriptions": [subscription] });
        let raw = serde_json::json!({
            "aws_iam": { "roles": [role] },
            "aws_iid": { "account_ids": ["123456789012"] },
            "azure_imds": { "tenants": { "11111111-aaaa-4aaa-8aaa-111111111111": tenant } },
            "gcp_iit": { "projectid_allow_list": ["shop-prod"] },
        });
        let raw: RawAttestation = serde_json::from_value(raw).unwrap();
        let settings = raw.check(&mut |key, problem| panic!("{key} {problem}"));
        let expected = [
            &format!("aws_iam:iamrole:{role}"),
            "aws_iid:account_id:123456789012",
            &format!("azure_imds:subscription-id:{subscription}"),
            "gcp_iit:project-id:shop-prod",
        ];
        assert_eq!(settings.allow_list(), expected);
    }
}
