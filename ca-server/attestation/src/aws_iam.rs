//! Node attestation by IAM role, for nodes without an instance identity document, such as ECS tasks.
//!
//! STS reports the role and the session name. The session name distinguishes nodes, but it is chosen by the caller that
//! assumed the role, so it is not used as a selector.

pub(crate) mod caller;

use async_trait::async_trait;
use mintmark_cloud::Environment;
use mintmark_cloud::aws::{Arn, AwsClient, Region, is_iam_name};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::host::Host;
use serde::Deserialize;

use self::caller::CallerVerifier;
use crate::agent_path::AgentPathTemplate;
use crate::{
    AttestationError, AttestingNode, ConfigFaultReporter, NodeAttestor, NodeEvidence, Verified,
    selector,
};

pub const METHOD: &str = AttestorKind::AwsIam.name();
const TEMPLATE: &str = "/aws_iam/{{ .account }}/{{ .role }}/{{ .session }}";

/// `[attestation.aws_iam]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSettings {
    /// The ARNs of the roles that may attest.
    pub roles: Vec<String>,
    /// The region whose STS endpoint verifies nodes.
    pub region: Option<String>,
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub(crate) roles: Vec<String>,
    region: Region,
    path: AgentPathTemplate,
    pub environment: Environment,
}

impl RawSettings {
    pub fn check(&self, report_fault: &mut ConfigFaultReporter<'_>) -> Option<Settings> {
        let checked = self.checked(Environment::from_process());
        checked
            .map_err(|(key, problem)| report_fault(key, problem))
            .ok()
    }

    fn checked(&self, environment: Environment) -> Result<Settings, (&'static str, String)> {
        const ROLES: &str = "attestation.aws_iam.roles";
        let example = "such as \"arn:aws:iam::123456789012:role/web\"";
        let mut region = match &self.region {
            Some(name) => Some(Region::parse(name).ok_or_else(|| {
                let problem = format!("is {name:?}, but must be a region such as \"eu-west-1\"");
                ("attestation.aws_iam.region", problem)
            })?),
            None => Region::from_environment(&environment),
        };
        for role in &self.roles {
            let arn = Arn::parse(role).filter(|arn| {
                arn.service == "iam" && arn.resource.starts_with("role/") && is_iam_name(arn.name())
            });
            let not_a_role = || {
                (
                    ROLES,
                    format!("has {role:?}, which is not a role's ARN, {example}"),
                )
            };
            let arn = arn.ok_or_else(not_a_role)?;
            if arn.name().contains(['+', '=', ',', '@']) {
                let problem = format!("has {role:?}, but a SPIFFE ID cannot contain any of +=,@");
                return Err((ROLES, problem));
            }
            region = region.or_else(|| Region::home_of(arn.partition));
            let region = region.as_ref().ok_or_else(not_a_role)?;
            if region.partition() != arn.partition {
                let problem = format!("has {role:?}, which is not in the partition of {region}");
                return Err((ROLES, problem));
            }
        }
        let region = region.filter(|_| !self.roles.is_empty());
        let path = AgentPathTemplate::parse(METHOD, TEMPLATE, &["account", "role", "session"]);
        Ok(Settings {
            roles: self.roles.clone(),
            region: region.ok_or_else(|| {
                (
                    ROLES,
                    format!("must list the roles that may attest, {example}"),
                )
            })?,
            path: path.map_err(|error| (ROLES, error.to_string()))?,
            environment,
        })
    }
}

#[derive(Debug)]
pub struct Attestor {
    settings: Settings,
    client: AwsClient,
    verifier: CallerVerifier,
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        let client = AwsClient::new(host, &settings.environment);
        Self {
            settings: settings.clone(),
            verifier: CallerVerifier::new(client.clone(), host.entropy.clone()),
            client,
        }
    }

    /// Checks that STS is reachable, for `doctor`.
    ///
    /// # Errors
    /// A description of the failure.
    pub async fn check_access(&self) -> Result<(), String> {
        let reached = self.client.reach_sts(&self.settings.region).await;
        reached.map_err(|error| error.to_string())
    }
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        _payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let caller = self.verifier.verify(&self.settings.region, node).await?;
        let allowed = Arn::parse(&caller.arn).and_then(|arn| {
            let (name, session) = arn.role_session()?;
            // A session ARN omits the role's path, but role names are unique within an account.
            let is_same = |role: Arn<'_>| (role.account, role.name()) == (arn.account, name);
            let mut roles = self.settings.roles.iter();
            let role = roles.find(|role| Arn::parse(role).is_some_and(is_same))?;
            Some((role, arn.account, name, session))
        });
        let (role, account, name, session) = allowed.ok_or_else(|| {
            AttestationError::Refused(format!(
                "{} may not attest: add its role to attestation.aws_iam.roles on every server",
                caller.arn
            ))
        })?;
        let values = [("account", account), ("role", name), ("session", session)];
        let agent_id = self.settings.path.agent_id(trust_domain, &values)?;
        let selectors = [
            selector(METHOD, &["account_id", account])?,
            selector(METHOD, &["iamrole", role])?,
        ];
        let secret = caller.proof.signature();
        Ok(Verified::repeatable(
            METHOD,
            agent_id,
            selectors.into(),
            secret,
        ))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
pub(crate) mod tests;
