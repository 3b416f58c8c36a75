//! `[attestation.azure_imds]`: the subscriptions whose VMs may attest, and the selectors assigned to those VMs.
//!
//! The signed document does not include the VM's tenant, so the configuration maps each subscription to a tenant.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;

use mintmark_cloud::azure::compute::RESOURCE_MANAGER_ENDPOINT;
use mintmark_cloud::{Endpoint, Environment};
use mintmark_identity::entropy::is_uuid;
use mintmark_identity::pem::parse_certificates;
use mintmark_identity::svid::x509::Certificate;
use mintmark_runtime::disk::Disk;
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use super::METHOD;
use crate::ConfigFaultReporter;
use crate::agent_path::AgentPathTemplate;

/// The template variables, named as in SPIRE.
pub(super) const VARIABLES: [&str; 3] = ["TenantID", "SubscriptionID", "VMID"];
const DEFAULT_TEMPLATE: &str = "/azure_imds/{{ .TenantID }}/{{ .SubscriptionID }}/{{ .VMID }}";
const PUBLIC_METADATA_DOMAIN: &str = "metadata.azure.com";

/// `[attestation.azure_imds]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// By tenant ID.
    pub tenants: BTreeMap<String, RawTenant>,
    pub agent_path_template: Option<String>,
    /// Rejects documents that are not bound to the agent's key, such as those of SPIRE's agents.
    pub require_fresh_evidence: bool,
    /// Adds selectors from Azure Resource Manager.
    pub use_resource_manager: bool,
    pub allowed_vm_tags: BTreeSet<String>,
    pub prune_terminated: bool,
    /// The signing certificate must have a DNS name in one of these domains.
    pub allowed_metadata_domains: Option<Vec<String>>,
    /// Files with CAs that are trusted in addition to Azure's roots.
    pub ca_bundle_paths: Vec<PathBuf>,
    pub resource_manager_endpoint: Option<String>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawTenant {
    pub subscriptions: Vec<String>,
}

/// The validated `[attestation.azure_imds]` settings.
#[derive(Debug, Clone)]
pub struct Settings {
    /// Maps each allowed subscription to its tenant. Both are in lower case.
    pub(crate) tenants: BTreeMap<String, String>,
    pub(super) path: AgentPathTemplate,
    pub(super) require_fresh_evidence: bool,
    pub(super) resource_manager: Option<Endpoint>,
    pub(super) tags: BTreeSet<String>,
    pub(super) prune_terminated: bool,
    pub(super) metadata_domains: Vec<String>,
    pub(super) environment: Environment,
    ca_files: Vec<PathBuf>,
}

impl Settings {
    /// Reads the files in `ca_bundle_paths`.
    ///
    /// # Errors
    /// A description of the first unusable file.
    pub fn read_extra_roots(
        &self,
        disk: &dyn Disk,
    ) -> Result<Vec<CertificateDer<'static>>, String> {
        let mut roots = Vec::new();
        for file in &self.ca_files {
            let unusable = |cause: &dyn Display| {
                format!("cannot use the CA bundle {} ({cause})", file.display())
            };
            let content = disk
                .read_credential(file)
                .map_err(|error| unusable(&error))?;
            // Microsoft publishes its certificates in DER.
            if Certificate::parse(&content).is_ok() {
                roots.push(content.into());
                continue;
            }
            let found = parse_certificates(&content).map_err(|error| unusable(&error))?;
            if found.is_empty() {
                return Err(unusable(&"it contains no certificate"));
            }
            roots.extend(found);
        }
        Ok(roots)
    }
}

impl RawSettings {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> Option<Settings> {
        if !self.use_resource_manager && (self.prune_terminated || !self.allowed_vm_tags.is_empty())
        {
            let problem = "must be true for allowed_vm_tags and prune_terminated to have an effect";
            report_fault(
                "attestation.azure_imds.use_resource_manager",
                problem.to_owned(),
            );
        }
        let endpoint = self.resource_manager_endpoint.as_deref();
        let endpoint =
            Endpoint::api(endpoint.unwrap_or(RESOURCE_MANAGER_ENDPOINT)).map_err(|problem| {
                report_fault("attestation.azure_imds.resource_manager_endpoint", problem)
            });
        let tenants = self
            .check_tenants()
            .map_err(|problem| report_fault("attestation.azure_imds.tenants", problem));
        let path = self
            .check_path()
            .map_err(|problem| report_fault("attestation.azure_imds.agent_path_template", problem));
        let domains = self.check_domains().map_err(|problem| {
            report_fault("attestation.azure_imds.allowed_metadata_domains", problem)
        });
        Some(Settings {
            tenants: tenants.ok()?,
            path: path.ok()?,
            require_fresh_evidence: self.require_fresh_evidence,
            resource_manager: self.use_resource_manager.then_some(endpoint.ok()?),
            tags: self.allowed_vm_tags.clone(),
            prune_terminated: self.prune_terminated,
            metadata_domains: domains.ok()?,
            environment: Environment::from_process(),
            ca_files: self.ca_bundle_paths.clone(),
        })
    }

    fn check_tenants(&self) -> Result<BTreeMap<String, String>, String> {
        const MANDATORY: &str = "must list the subscriptions of each tenant, because Azure signs documents for every customer's VMs";
        let mut tenants = BTreeMap::new();
        for (tenant, RawTenant { subscriptions }) in &self.tenants {
            if !is_uuid(tenant) {
                return Err(format!(
                    "{tenant:?} is not a tenant ID: `az account show --query tenantId` prints it"
                ));
            }
            if subscriptions.is_empty() {
                return Err(MANDATORY.to_owned());
            }
            for subscription in subscriptions {
                if !is_uuid(subscription) {
                    return Err(format!(
                        "{subscription:?} is not a subscription ID: `az account show --query id` prints it"
                    ));
                }
                if tenants
                    .insert(subscription.to_lowercase(), tenant.to_lowercase())
                    .is_some()
                {
                    return Err(format!("the subscription {subscription} is listed twice"));
                }
            }
        }
        if tenants.is_empty() {
            return Err(MANDATORY.to_owned());
        }
        Ok(tenants)
    }

    fn check_path(&self) -> Result<AgentPathTemplate, String> {
        let template = self
            .agent_path_template
            .as_deref()
            .unwrap_or(DEFAULT_TEMPLATE);
        let path = AgentPathTemplate::parse(METHOD, template, &VARIABLES)
            .map_err(|error| error.to_string())?;
        if !template.contains(".VMID") {
            return Err("must contain {{ .VMID }}, or VMs would share an agent ID".to_owned());
        }
        Ok(path)
    }

    /// Azure customers can obtain certificates under other Azure domains, such as `cloudapp.azure.com`, so allowing a
    /// parent domain would let them forge documents.
    fn check_domains(&self) -> Result<Vec<String>, String> {
        let Some(domains) = &self.allowed_metadata_domains else {
            return Ok(vec![PUBLIC_METADATA_DOMAIN.to_owned()]);
        };
        let is_allowed =
            |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.');
        let is_valid =
            |domain: &String| domain.starts_with("metadata.") && domain.chars().all(is_allowed);
        if domains.is_empty() || !domains.iter().all(is_valid) {
            return Err(
                "must list the domains of metadata services, such as \"metadata.azure.us\""
                    .to_owned(),
            );
        }
        Ok(domains.clone())
    }
}
