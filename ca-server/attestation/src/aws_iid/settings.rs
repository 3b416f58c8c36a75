//! `[attestation.aws_iid]`: the accounts whose instances may attest.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mintmark_cloud::Environment;
use mintmark_cloud::aws::{Region, is_account_id, is_iam_name};
use serde::Deserialize;

use super::METHOD;
use crate::ConfigFaultReporter;
use crate::agent_path::AgentPathTemplate;

const DEFAULT_TEMPLATE: &str = "/aws_iid/{{ .AccountID }}/{{ .Region }}/{{ .InstanceID }}";

/// `[attestation.aws_iid]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// The accounts whose instances may attest. The list is needed because AWS signs identity documents for the
    /// instances of all its customers.
    pub account_ids: Vec<String>,
    /// Reject documents that are not accompanied by a signed challenge, such as those sent by SPIRE agents.
    pub require_fresh_evidence: bool,
    /// Query EC2 for an instance's state, tags, security groups and role. True by default.
    pub describe_instances: Option<bool>,
    /// The name of a role to assume in an instance's account for these queries.
    pub assume_role: Option<String>,
    pub disable_instance_profile_selectors: bool,
    /// Accept a document without a challenge even if the root volume was attached after launch.
    pub skip_block_device: bool,
    pub prune_terminated: bool,
    pub agent_path_template: Option<String>,
    /// Additional AWS certificates, as one PEM file per region.
    pub certificates: BTreeMap<String, PathBuf>,
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub(crate) table: RawSettings,
    pub(super) path: AgentPathTemplate,
    pub environment: Environment,
}

impl Settings {
    pub fn certificate_files(&self) -> impl Iterator<Item = &PathBuf> {
        self.table.certificates.values()
    }
}

impl RawSettings {
    pub(super) fn describes_instances(&self) -> bool {
        self.describe_instances.unwrap_or(true)
    }

    pub fn check(&self, fault: &mut ConfigFaultReporter<'_>) -> Option<Settings> {
        let accounts = "attestation.aws_iid.account_ids";
        if self.account_ids.is_empty() {
            let problem =
                "must list the accounts whose instances may attest, such as [\"123456789012\"]";
            fault(accounts, problem.to_owned());
        }
        for id in self.account_ids.iter().filter(|id| !is_account_id(id)) {
            fault(
                accounts,
                format!("has {id:?}, but an account ID has 12 digits"),
            );
        }
        for name in self
            .certificates
            .keys()
            .filter(|name| Region::parse(name).is_none())
        {
            let problem = format!("has {name:?}, which is not a region such as \"eu-west-1\"");
            fault("attestation.aws_iid.certificates", problem);
        }
        self.check_api_settings(fault);
        let key = "attestation.aws_iid.agent_path_template";
        let template = self
            .agent_path_template
            .as_deref()
            .unwrap_or(DEFAULT_TEMPLATE);
        let path =
            AgentPathTemplate::parse(METHOD, template, &["AccountID", "Region", "InstanceID"]);
        let path = path.map_err(|error| fault(key, error.to_string())).ok()?;
        let mut variables = template.split("{{").skip(1);
        if !variables.any(|rest| rest.trim_start().starts_with(".InstanceID")) {
            let problem = "must contain {{ .InstanceID }}, or instances would share one agent";
            fault(key, problem.to_owned());
        }
        Some(Settings {
            table: self.clone(),
            path,
            environment: Environment::from_process(),
        })
    }

    fn check_api_settings(&self, fault: &mut ConfigFaultReporter<'_>) {
        let role_key = "attestation.aws_iid.assume_role";
        match &self.assume_role {
            Some(role) if !role.split('/').all(is_iam_name) => {
                let problem = format!("is {role:?}, but must be a role's name, not its ARN");
                fault(role_key, problem);
            }
            None if self.describes_instances() && self.account_ids.len() > 1 => {
                let problem = "must name a role in each account, because EC2 only describes the caller's own \
                               instances; or set describe_instances = false";
                fault(role_key, problem.to_owned());
            }
            _ => {}
        }
        for (key, is_set) in [
            (role_key, self.assume_role.is_some()),
            (
                "attestation.aws_iid.prune_terminated",
                self.prune_terminated,
            ),
        ] {
            if is_set && !self.describes_instances() {
                fault(key, "requires describe_instances = true".to_owned());
            }
        }
    }
}
