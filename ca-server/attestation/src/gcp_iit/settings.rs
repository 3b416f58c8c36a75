//! `[attestation.gcp_iit]`: the projects whose VMs may attest, and the selectors assigned to those VMs.

use std::collections::BTreeSet;
use std::path::PathBuf;

use mintmark_cloud::gcp::Credentials;
use mintmark_cloud::gcp::compute::{COMPUTE_ENDPOINT, is_project_id};
use mintmark_cloud::{Endpoint, Environment};
use mintmark_identity::selector::SELECTOR_VALUE_BYTES_MAX;
use serde::Deserialize;

use super::METHOD;
use crate::ConfigFaultReporter;
use crate::agent_path::AgentPathTemplate;

/// The template variables, named as in SPIRE.
pub(super) const VARIABLES: [&str; 6] = [
    "ProjectID",
    "ProjectNumber",
    "Zone",
    "InstanceID",
    "InstanceName",
    "ServiceAccount",
];
const DEFAULT_TEMPLATE: &str = "/gcp_iit/{{ .ProjectID }}/{{ .InstanceID }}";
const GOOGLE_ISSUER: &str = "https://accounts.google.com";
/// Leaves room in a selector for the longest metadata key.
const METADATA_VALUE_SIZE_MAX: usize = SELECTOR_VALUE_BYTES_MAX - 256;

/// `[attestation.gcp_iit]`. Settings that also exist in SPIRE use the same names.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    pub projectid_allow_list: BTreeSet<String>,
    pub agent_path_template: Option<String>,
    /// Rejects the replayable tokens of SPIRE's agents.
    pub require_fresh_evidence: bool,
    /// Adds selectors from the Compute Engine API.
    pub use_instance_metadata: bool,
    pub allowed_label_keys: BTreeSet<String>,
    pub allowed_metadata_keys: BTreeSet<String>,
    pub max_metadata_value_size: Option<usize>,
    pub prune_terminated: bool,
    /// Overrides `GOOGLE_APPLICATION_CREDENTIALS`.
    pub service_account_file: Option<PathBuf>,
    /// The issuer of identity tokens. Its discovery document is used to locate the signing keys.
    pub issuer: Option<String>,
    pub compute_endpoint: Option<String>,
}

/// The validated `[attestation.gcp_iit]` settings.
#[derive(Debug, Clone)]
pub struct Settings {
    pub(crate) projects: BTreeSet<String>,
    pub(super) path: AgentPathTemplate,
    pub(super) require_fresh_evidence: bool,
    pub(super) api_selectors: Option<ApiSelectors>,
    pub(super) prune_terminated: bool,
    pub(super) credentials: Credentials,
    pub(super) issuer: String,
    pub(super) compute_endpoint: Endpoint,
}

#[derive(Debug, Clone)]
pub(super) struct ApiSelectors {
    pub(super) label_keys: BTreeSet<String>,
    pub(super) metadata_keys: BTreeSet<String>,
    pub(super) metadata_value_size_max: usize,
}

impl RawSettings {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> Option<Settings> {
        let mut endpoint = |key, text: Option<&str>, default| {
            let parsed = Endpoint::api(text.unwrap_or(default));
            parsed.map_err(|problem| report_fault(key, problem)).ok()
        };
        let issuer = endpoint(
            "attestation.gcp_iit.issuer",
            self.issuer.as_deref(),
            GOOGLE_ISSUER,
        );
        let key = "attestation.gcp_iit.compute_endpoint";
        let compute_endpoint = endpoint(key, self.compute_endpoint.as_deref(), COMPUTE_ENDPOINT);
        let path = self.check_path();
        let path = path
            .map_err(|problem| report_fault("attestation.gcp_iit.agent_path_template", problem));
        let projects = self.check_projects();
        let projects = projects
            .map_err(|problem| report_fault("attestation.gcp_iit.projectid_allow_list", problem));
        let api_selectors = self.check_api_selectors(report_fault);
        let file = self.service_account_file.as_deref();
        Some(Settings {
            projects: projects.ok()?,
            path: path.ok()?,
            require_fresh_evidence: self.require_fresh_evidence,
            api_selectors,
            prune_terminated: self.prune_terminated,
            credentials: Credentials::new(&Environment::from_process(), file),
            issuer: issuer?.to_string(),
            compute_endpoint: compute_endpoint?,
        })
    }

    fn template(&self) -> &str {
        self.agent_path_template
            .as_deref()
            .unwrap_or(DEFAULT_TEMPLATE)
    }

    fn check_path(&self) -> Result<AgentPathTemplate, String> {
        let template = self.template();
        let path = AgentPathTemplate::parse(METHOD, template, &VARIABLES)
            .map_err(|error| error.to_string())?;
        if !template.contains(".InstanceID") && !template.contains(".InstanceName") {
            return Err("must contain {{ .InstanceID }} or {{ .InstanceName }}, or VMs would share an agent ID".to_owned());
        }
        Ok(path)
    }

    fn check_projects(&self) -> Result<BTreeSet<String>, String> {
        let projects = &self.projectid_allow_list;
        if projects.is_empty() {
            return Err(
                "must list your projects, because Google signs tokens for every customer's VMs"
                    .to_owned(),
            );
        }
        for project in projects {
            if !is_project_id(project) {
                return Err(format!(
                    "{project:?} is not a project ID such as \"shop-prod\"; project numbers, names and wildcards do not work"
                ));
            }
            if project.contains(':') && self.template().contains(".ProjectID") {
                return Err(format!(
                    "{project:?} cannot be part of a SPIFFE ID: use {{{{ .ProjectNumber }}}} in agent_path_template"
                ));
            }
        }
        Ok(projects.clone())
    }

    fn check_api_selectors(
        &self,
        report_fault: &mut ConfigFaultReporter<'_>,
    ) -> Option<ApiSelectors> {
        let metadata_value_size_max = self.max_metadata_value_size.unwrap_or(128);
        if !(1..=METADATA_VALUE_SIZE_MAX).contains(&metadata_value_size_max) {
            let problem = format!("must be between 1 and {METADATA_VALUE_SIZE_MAX}");
            report_fault("attestation.gcp_iit.max_metadata_value_size", problem);
        }
        let has_keys =
            !self.allowed_label_keys.is_empty() || !self.allowed_metadata_keys.is_empty();
        if has_keys && !self.use_instance_metadata {
            let problem =
                "must be true for allowed_label_keys and allowed_metadata_keys to have an effect";
            report_fault(
                "attestation.gcp_iit.use_instance_metadata",
                problem.to_owned(),
            );
        }
        self.use_instance_metadata.then(|| ApiSelectors {
            label_keys: self.allowed_label_keys.clone(),
            metadata_keys: self.allowed_metadata_keys.clone(),
            metadata_value_size_max,
        })
    }
}
