//! Node attestation with the instance identity token of a Compute Engine VM.
//!
//! The SPIRE agent sends a token with a fixed audience. Any recipient can replay this token, so it is accepted only
//! once per instance. The Mintmark agent responds to a challenge with a token whose audience is bound to the challenge
//! and the agent's key. Google signs tokens for all customers with the same keys, so the project must be on the
//! allow-list.

mod settings;

use std::time::Duration;

use async_trait::async_trait;
use mintmark_cloud::CloudError;
use mintmark_cloud::gcp::compute::{Compute, InstanceRef};
use mintmark_cloud::gcp::{CHALLENGE_REQUEST, bound_audience};
use mintmark_governance::id_token::{IdToken, IdTokenError, claimed_issuer};
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::selector::Selectors;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::host::Host;

use self::settings::{ApiSelectors, VARIABLES};
pub use self::settings::{RawSettings, Settings};
use crate::cloud_calls::CloudCalls;
use crate::operator::provider::{OidcProvider, ProviderError, ProviderMetadata};
use crate::{
    AttestationError, AttestingNode, NodeAttestor, NodeEvidence, PRUNE_INTERVAL, Verified,
    selector, terminated_or_failure,
};

const METHOD: &str = AttestorKind::GcpIit.name();
const SPIRE_AUDIENCE: &str = "spire-gcp-node-attestor";

#[derive(Debug)]
pub struct Attestor {
    host: Host,
    settings: Settings,
    google: OidcProvider,
    compute: Compute,
    calls: CloudCalls,
}

/// The signed claims about a VM.
struct Claims {
    instance: InstanceRef,
    project_id: String,
    project_number: String,
    zone: String,
    instance_id: String,
    instance_name: String,
    service_account: String,
}

impl Claims {
    fn read(token: &IdToken) -> Option<Self> {
        let claim = |name| {
            let name = format!("google.compute_engine.{name}");
            token.claim_values_as_strings(&name).pop()
        };
        let (project_id, zone, instance_id) =
            (claim("project_id")?, claim("zone")?, claim("instance_id")?);
        Some(Self {
            instance: InstanceRef::new(&project_id, &zone, &instance_id)?,
            project_id,
            project_number: claim("project_number")?,
            zone,
            instance_id,
            instance_name: claim("instance_name")?,
            service_account: token.string_claim("email").unwrap_or_default().to_owned(),
        })
    }
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        let credentials = settings.credentials.clone();
        Self {
            host: host.clone(),
            settings: settings.clone(),
            google: OidcProvider::for_program_tokens(host),
            compute: Compute::new(host, credentials, settings.compute_endpoint.clone()),
            calls: CloudCalls::new("Compute Engine"),
        }
    }

    /// Fetches Google's signing keys and, if the API is used, queries the first ten projects.
    ///
    /// # Errors
    /// Returns the first failure, with a suggested next step.
    pub async fn check_access(&self) -> Result<(), AttestationError> {
        let keys = Box::pin(self.google.cached_metadata(&self.settings.issuer)).await;
        keys.map_err(|error| keys_unavailable(&error))?;
        if self.settings.api_selectors.is_some() || self.settings.prune_terminated {
            for project in self.settings.projects.iter().take(10) {
                let checked = self.compute.check_access(project).await;
                checked.map_err(|error| api_unavailable(&error))?;
            }
        }
        Ok(())
    }

    async fn verify(&self, token: &[u8], audience: &str) -> Result<Claims, AttestationError> {
        let token = str::from_utf8(token).unwrap_or_default().trim();
        if claimed_issuer(token).is_none() {
            return Err(AttestationError::Malformed(
                "it is not an instance identity token",
            ));
        }
        let issuer = &self.settings.issuer;
        let verify = |google: &ProviderMetadata| {
            IdToken::verify_machine_token(
                token,
                &google.keys,
                issuer,
                audience,
                self.host.clock.now(),
            )
        };
        let google = Box::pin(self.google.cached_metadata(issuer))
            .await
            .map_err(|error| keys_unavailable(&error))?;
        let mut verified = verify(&google);
        if matches!(verified, Err(IdTokenError::UnknownKey { .. })) {
            let refreshed = Box::pin(self.google.refreshed_metadata(&google)).await;
            verified = verify(&*refreshed.map_err(|error| keys_unavailable(&error))?);
        }
        let token = verified.map_err(|error| match error {
            // Refreshes are rate-limited, so the key may be genuine.
            IdTokenError::UnknownKey { .. } => AttestationError::VerifierUnavailable(format!(
                "{error}: if Google has just rotated its keys, a retry in a minute will succeed"
            )),
            _ => AttestationError::Refused(format!(
                "the instance identity token is invalid: {error}"
            )),
        })?;
        Claims::read(&token).ok_or_else(|| {
            AttestationError::Refused(
                "the token does not describe a Compute Engine VM: run the agent on the VM's own network, or use k8s_psat on GKE".to_owned(),
            )
        })
    }

    async fn api_selectors(
        &self,
        claims: &Claims,
        allowed: &ApiSelectors,
        address: &str,
    ) -> Result<Selectors, AttestationError> {
        let lookup = self.compute.instance(&claims.instance);
        let found = self.calls.run(address, lookup).await;
        let instance = found
            .map_err(|error| api_unavailable(&error))?
            .ok_or_else(|| {
                AttestationError::Refused(format!(
                    "the instance {} has been deleted",
                    claims.instance
                ))
            })?;
        let mut selectors = Selectors::new();
        for tag in &instance.tags.items {
            selectors.insert(selector(METHOD, &["tag", tag])?);
        }
        for (key, value) in &instance.labels {
            if allowed.label_keys.contains(key) {
                selectors.insert(selector(METHOD, &["label", key, value])?);
            }
        }
        let items = instance.metadata.items.iter();
        for item in items.filter(|item| allowed.metadata_keys.contains(&item.key)) {
            let (key, size) = (&item.key, item.value.len());
            if size > allowed.metadata_value_size_max {
                return Err(AttestationError::Refused(format!(
                    "the instance's metadata {key:?} has {size} bytes: shorten it, or raise attestation.gcp_iit.max_metadata_value_size"
                )));
            }
            selectors.insert(selector(METHOD, &["metadata", key, &item.value])?);
        }
        Ok(selectors)
    }

    async fn selectors(
        &self,
        claims: &Claims,
        address: &str,
    ) -> Result<Selectors, AttestationError> {
        let mut selectors = match &self.settings.api_selectors {
            Some(allowed) => self.api_selectors(claims, allowed, address).await?,
            None => Selectors::new(),
        };
        for (name, value) in [
            ("project-id", &claims.project_id),
            ("zone", &claims.zone),
            ("instance-name", &claims.instance_name),
            ("sa", &claims.service_account),
        ] {
            selectors.insert(selector(METHOD, &[name, value])?);
        }
        Ok(selectors)
    }
}

fn keys_unavailable(error: &ProviderError) -> AttestationError {
    AttestationError::VerifierUnavailable(format!(
        "cannot fetch Google's signing keys ({error}): allow the server to reach accounts.google.com and www.googleapis.com"
    ))
}

fn api_unavailable(error: &CloudError) -> AttestationError {
    let advice = match error {
        CloudError::Unavailable(_) => "check the server's route to Google's APIs, and its quota",
        CloudError::Credentials(_) => "give the server Google Cloud credentials",
        CloudError::Rejected { .. } => {
            "grant the server compute.instances.get and compute.instances.list in that project"
        }
    };
    AttestationError::VerifierUnavailable(format!(
        "cannot query Compute Engine ({error}): {advice}"
    ))
}

#[async_trait]
impl NodeAttestor for Attestor {
    fn method(&self) -> &'static str {
        METHOD
    }

    async fn attest(
        &self,
        trust_domain: &TrustDomain,
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let is_fresh = payload == CHALLENGE_REQUEST;
        let (token, audience) = if is_fresh {
            let challenge = draw_bytes::<32>(&*self.host.entropy);
            let audience = bound_audience(&bind(&challenge, &node.key_sha256()));
            (node.challenge(challenge.to_vec()).await?, audience)
        } else if self.settings.require_fresh_evidence {
            return Err(AttestationError::Refused(
                "this server rejects replayable tokens: run Mintmark's agent, or unset attestation.gcp_iit.require_fresh_evidence".to_owned(),
            ));
        } else {
            (payload.to_vec(), SPIRE_AUDIENCE.to_owned())
        };
        let claims = self.verify(&token, &audience).await?;
        if !self.settings.projects.contains(&claims.project_id) {
            return Err(AttestationError::Refused(format!(
                "the project {} is not allowed: if it is yours, add it to attestation.gcp_iit.projectid_allow_list",
                claims.project_id
            )));
        }
        let account = claims.service_account.replace('@', "_");
        let values = [
            &claims.project_id,
            &claims.project_number,
            &claims.zone,
            &claims.instance_id,
            &claims.instance_name,
            &account,
        ];
        let values: Vec<_> = VARIABLES
            .into_iter()
            .zip(values.map(String::as_str))
            .collect();
        let agent_id = self.settings.path.agent_id(trust_domain, &values)?;
        let selectors = self.selectors(&claims, node.rate_limit_address()).await?;
        let create = if is_fresh {
            Verified::fresh
        } else {
            Verified::first_use
        };
        Ok(create(
            METHOD,
            agent_id,
            selectors,
            claims.instance.to_string(),
            &token,
        ))
    }

    fn prune_interval(&self) -> Option<Duration> {
        self.settings.prune_terminated.then_some(PRUNE_INTERVAL)
    }

    async fn terminated(&self, instances: &[String]) -> Result<Vec<String>, AttestationError> {
        let instances: Vec<_> = instances
            .iter()
            .filter_map(|text| InstanceRef::parse(text))
            .collect();
        let (mut terminated, mut failure) = (Vec::new(), None);
        for project in instances.chunk_by(|a, b| a.project() == b.project()) {
            // Skip projects that are no longer allowed, since the server may have lost access to them.
            if !project
                .iter()
                .all(|one| self.settings.projects.contains(one.project()))
            {
                continue;
            }
            match self.compute.deleted(project).await {
                Ok(deleted) => terminated.extend(deleted.iter().map(ToString::to_string)),
                Err(error) => failure = Some(api_unavailable(&error)),
            }
        }
        terminated_or_failure(terminated, failure)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
