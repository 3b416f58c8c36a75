//! Node attestation with the instance identity document of an EC2 instance.
//!
//! The document never changes or expires, so on its own it is accepted only once per instance. The Mintmark agent also
//! signs a challenge using the instance identity role, which is available only to that instance, and can therefore
//! attest at any time. No AWS API is called until the document has been verified and its account is confirmed to be
//! allowed.

mod account;
pub mod document;
mod settings;

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_cloud::CloudError;
use mintmark_cloud::aws::ec2::Instance;
use mintmark_cloud::aws::{Arn, AwsClient, Region};
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::selector::Selectors;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::host::Host;

use self::account::Account;
use self::document::{Document, SignedDocument};
pub use self::settings::{RawSettings, Settings};
use crate::AttestationError::{self, Refused, VerifierUnavailable};
use crate::aws_iam::caller::{CallerVerifier, unconfirmed};
use crate::{
    AttestingNode, NodeAttestor, NodeEvidence, PRUNE_INTERVAL, Verified, selector,
    terminated_or_failure,
};

/// The name of this method, as in SPIRE.
pub const METHOD: &str = AttestorKind::AwsIid.name();
/// Customers cannot create a role with this name, because IAM does not allow colons in role names.
const INSTANCE_IDENTITY_ROLE: &str = "aws:ec2-instance";
const ROOT_ATTACHMENT_GAP_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct Attestor {
    host: Host,
    settings: Settings,
    client: AwsClient,
    accounts: BTreeMap<String, Account>,
    verifier: CallerVerifier,
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        let client = AwsClient::new(host, &settings.environment);
        let account = |id: &String| {
            let role = settings.table.assume_role.as_ref();
            let client = role.map_or_else(|| client.clone(), |role| client.assuming(id, role));
            (id.clone(), Account::new(id, client, host.clock.clone()))
        };
        Self {
            host: host.clone(),
            settings: settings.clone(),
            accounts: settings.table.account_ids.iter().map(account).collect(),
            verifier: CallerVerifier::new(client.clone(), host.entropy.clone()),
            client,
        }
    }

    /// Tests the API calls required for attestation in this server's own region. Used by `doctor`.
    ///
    /// # Errors
    /// A description of the first failure.
    pub async fn check_access(&self) -> Result<(), String> {
        let region = self.client.own_region().await;
        let region = region.ok_or("the region to test is unknown: set AWS_REGION")?;
        let table = &self.settings.table;
        if !table.describes_instances() {
            return self
                .client
                .reach_sts(&region)
                .await
                .map_err(|error| error.to_string());
        }
        for (id, account) in &self.accounts {
            let checking = account.check_access(&region, !table.disable_instance_profile_selectors);
            let checked = Box::pin(checking).await;
            checked.map_err(|error| format!("account {id}: {error}"))?;
        }
        Ok(())
    }

    /// Challenges the node to prove that it is this instance, and returns the resulting signature.
    async fn challenge(
        &self,
        document: &Document,
        region: &Region,
        node: &mut dyn AttestingNode,
    ) -> Result<Vec<u8>, AttestationError> {
        let caller = self.verifier.verify(region, node).await?;
        let (account, id) = (document.account_id.as_str(), document.instance_id.as_str());
        let is_this_instance = Arn::parse(&caller.arn).is_some_and(|arn| {
            arn.account == account && arn.role_session() == Some((INSTANCE_IDENTITY_ROLE, id))
        });
        if !is_this_instance {
            return Err(Refused(format!(
                "the document belongs to {id}, but the challenge was signed by {}: let the agent reach the \
                 instance's own metadata service, without a proxy",
                caller.arn
            )));
        }
        Ok(caller.proof.signature().to_vec())
    }

    /// Returns an instance and its roles, or `None` if EC2 does not list it.
    async fn describe(
        &self,
        account: &Account,
        region: &Region,
        id: &str,
    ) -> Result<Option<(Instance, Vec<String>)>, CloudError> {
        let Some(instance) = account.describe(region, id).await? else {
            return Ok(None);
        };
        let roles = match &instance.profile_arn {
            Some(arn) if !self.settings.table.disable_instance_profile_selectors => {
                account.roles(region, arn).await?
            }
            _ => Vec::new(),
        };
        Ok(Some((instance, roles)))
    }

    fn check_instance(&self, instance: &Instance, is_fresh: bool) -> Result<(), AttestationError> {
        let Instance { id, state, .. } = instance;
        if !matches!(state.as_str(), "pending" | "running") {
            return Err(Refused(format!(
                "EC2 reports {id} as {state}: only a running instance can attest"
            )));
        }
        // A root volume that was attached after launch may have come from another instance. A signed challenge
        // authenticates the instance directly, so it must be accepted even if the volume has been replaced.
        let gap = instance.root_attachment_gap;
        let has_original_volume = gap.is_some_and(|gap| gap <= ROOT_ATTACHMENT_GAP_MAX);
        if is_fresh || has_original_volume || self.settings.table.skip_block_device {
            return Ok(());
        }
        Err(Refused(format!(
            "the root volume of {id} was not attached at launch: replace the instance, or set \
             attestation.aws_iid.skip_block_device"
        )))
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
        payload: &[u8],
        node: &mut dyn AttestingNode,
    ) -> Result<Verified<NodeEvidence>, AttestationError> {
        let table = &self.settings.table;
        let signed = SignedDocument::parse(payload)?;
        let (document, region) = signed.verify(&table.certificates, &*self.host.disk)?;
        let (account_id, id) = (document.account_id.as_str(), document.instance_id.as_str());
        let account = self.accounts.get(account_id).ok_or_else(|| {
            Refused(format!(
                "the account {account_id} may not attest: add it to attestation.aws_iid.account_ids on every server"
            ))
        })?;
        let signature = if signed.accepts_challenge {
            Some(self.challenge(&document, region, node).await?)
        } else if table.require_fresh_evidence {
            return Err(Refused(format!(
                "{id} sent a document that can be replayed: run Mintmark's agent with fresh evidence, or \
                 unset attestation.aws_iid.require_fresh_evidence"
            )));
        } else {
            None
        };
        let mut selectors = document_selectors(&document, region)?;
        if table.describes_instances() {
            let describing = Box::pin(self.describe(account, region, id));
            let described = self
                .verifier
                .limited(node.rate_limit_address(), describing)
                .await;
            // A new instance may not be listed immediately, because the EC2 API is eventually consistent.
            let (instance, roles) = described.map_err(|error| unconfirmed(&error))?.ok_or_else(
                || {
                    VerifierUnavailable(format!(
                        "EC2 does not list {id}: if this persists, run `mintmark doctor` on the server"
                    ))
                },
            )?;
            self.check_instance(&instance, signature.is_some())?;
            selectors.extend(instance_selectors(&instance, &roles)?);
        }
        let values = [
            ("AccountID", account_id),
            ("Region", region.as_str()),
            ("InstanceID", id),
        ];
        let agent_id = self.settings.path.agent_id(trust_domain, &values)?;
        let instance = format!("{account_id}/{region}/{id}");
        Ok(match signature {
            Some(signature) => Verified::fresh(METHOD, agent_id, selectors, instance, &signature),
            None => Verified::first_use(METHOD, agent_id, selectors, instance, payload),
        })
    }

    fn prune_interval(&self) -> Option<Duration> {
        self.settings
            .table
            .prune_terminated
            .then_some(PRUNE_INTERVAL)
    }

    async fn terminated(&self, instances: &[String]) -> Result<Vec<String>, AttestationError> {
        let mut groups: BTreeMap<(&str, &str), Vec<&str>> = BTreeMap::new();
        for instance in instances {
            if let [account, region, id] = instance.split('/').collect::<Vec<_>>()[..] {
                groups.entry((account, region)).or_default().push(id);
            }
        }
        let (mut terminated, mut failure) = (Vec::new(), None);
        for ((account_id, region), ids) in groups {
            let (Some(account), Some(region)) =
                (self.accounts.get(account_id), Region::parse(region))
            else {
                continue;
            };
            match Box::pin(account.terminated(&region, &ids)).await {
                Ok(ids) => {
                    terminated.extend(ids.iter().map(|id| format!("{account_id}/{region}/{id}")))
                }
                Err(error) => failure = Some(format!("account {account_id} in {region}: {error}")),
            }
        }
        terminated.sort();
        terminated_or_failure(terminated, failure.map(VerifierUnavailable))
    }
}

fn document_selectors(document: &Document, region: &Region) -> Result<Selectors, AttestationError> {
    let parts = [
        ["account_id", document.account_id.as_str()],
        ["region", region.as_str()],
        ["az", document.availability_zone.as_str()],
        ["image:id", document.image_id.as_str()],
        ["instance:id", document.instance_id.as_str()],
    ];
    parts.iter().map(|parts| selector(METHOD, parts)).collect()
}

fn instance_selectors(
    instance: &Instance,
    roles: &[String],
) -> Result<Selectors, AttestationError> {
    let mut selectors = Selectors::new();
    for (key, value) in &instance.tags {
        selectors.insert(selector(METHOD, &["tag", key, value])?);
    }
    for (id, name) in &instance.security_groups {
        selectors.insert(selector(METHOD, &["sg:id", id])?);
        selectors.insert(selector(METHOD, &["sg:name", name])?);
    }
    for role in roles {
        selectors.insert(selector(METHOD, &["iamrole", role])?);
    }
    Ok(selectors)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::panic, reason = "tests")]
mod tests;
