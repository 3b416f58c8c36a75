//! Node attestation with the attested document of an Azure VM.
//!
//! The document's signature covers the subscription, the VM ID and a nonce. The SPIRE agent uses the challenge as the
//! nonce, which does not bind the document to the agent's key, so its documents are accepted only once per VM. The
//! Mintmark agent derives the nonce from both the challenge and its key. The tenant is taken from the configuration and
//! all other selectors from Resource Manager, never from the agent.

mod document;
mod settings;

use std::collections::BTreeMap;
use std::time::Duration;

use async_trait::async_trait;
use mintmark_cloud::CloudError;
use mintmark_cloud::azure::compute::{Location, ResourceManager, VirtualMachine, VmRef};
use mintmark_cloud::azure::imds::{InstanceHint, bound_nonce};
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::node_attestors::AttestorKind;
use mintmark_identity::selector::Selectors;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::key_binding::bind;
use mintmark_runtime::host::Host;

use self::document::DocumentVerifier;
use self::settings::VARIABLES;
pub use self::settings::{RawSettings, Settings};
use crate::cloud_calls::CloudCalls;
use crate::{
    AttestationError, AttestingNode, NodeAttestor, NodeEvidence, PRUNE_INTERVAL, Verified,
    selector, terminated_or_failure,
};

const METHOD: &str = AttestorKind::AzureImds.name();
const HINT_BYTES_MAX: usize = 2048;
/// Maximum length of [`NodeEvidence::instance`] in bytes.
const INSTANCE_BYTES_MAX: usize = 256;
/// Resource Graph allows 15 queries in 5 s, and a batch needs up to two for each subscription.
const GRAPH_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub struct Attestor {
    host: Host,
    settings: Settings,
    documents: DocumentVerifier,
    /// Keyed by tenant. Empty unless Resource Manager is used.
    managers: BTreeMap<String, ResourceManager>,
    calls: CloudCalls,
}

impl Attestor {
    #[must_use]
    pub fn new(host: &Host, settings: &Settings) -> Self {
        let manager = |tenant: &String| {
            let endpoint = settings.resource_manager.clone()?;
            let manager = ResourceManager::new(host, &settings.environment, tenant, endpoint);
            Some((tenant.clone(), manager))
        };
        Self {
            host: host.clone(),
            settings: settings.clone(),
            documents: DocumentVerifier::new(host, settings),
            managers: settings.tenants.values().filter_map(manager).collect(),
            calls: CloudCalls::new("Azure Resource Manager"),
        }
    }

    /// Queries the first ten subscriptions. Returns `None` if Resource Manager is not used.
    pub async fn check_access(&self) -> Option<Result<(), AttestationError>> {
        for (subscription, tenant) in self.settings.tenants.iter().take(10) {
            if let Err(error) =
                Box::pin(self.managers.get(tenant)?.check_access(subscription)).await
            {
                return Some(Err(api_unavailable(&error)));
            }
        }
        Some(Ok(()))
    }

    fn manager(&self, vm: &VmRef) -> Option<&ResourceManager> {
        self.managers
            .get(self.settings.tenants.get(vm.subscription())?)
    }

    /// Looks the VM up if Resource Manager is used.
    async fn describe(
        &self,
        vm: &VmRef,
        payload: &[u8],
        address: &str,
    ) -> Result<Option<VirtualMachine>, AttestationError> {
        let Some(manager) = self.manager(vm) else {
            return Ok(None);
        };
        let hint = Some(payload).filter(|payload| payload.len() <= HINT_BYTES_MAX);
        let hint = hint.and_then(|payload| serde_json::from_slice::<InstanceHint>(payload).ok());
        let hint = hint.and_then(|hint| Location::from_resource_id(&hint.resource_id));
        let lookup = Box::pin(manager.find(vm, hint.as_ref()));
        let found = self.calls.run(address, lookup).await;
        let found = found.map_err(|error| api_unavailable(&error))?;
        found.map(Some).ok_or_else(|| {
            AttestationError::VerifierUnavailable(format!(
                "Azure does not list the VM {vm}: a new VM can take a few minutes to appear; otherwise, allow the server to read it"
            ))
        })
    }

    fn api_selectors(&self, vm: &VirtualMachine) -> Result<Selectors, AttestationError> {
        let mut values: Vec<Vec<&str>> = vec![
            vec!["vm-name", &vm.name],
            vec!["vm-location", &vm.region],
            vec!["resource-group", &vm.resource_group],
        ];
        if let Some(name) = &vm.scale_set {
            values.push(vec!["vmss-name", name]);
        }
        for (key, value) in &vm.tags {
            if self.settings.tags.contains(key) {
                values.push(vec!["vm-tag", key, value]);
            }
        }
        for (group, name) in &vm.security_groups {
            values.push(vec!["network-security-group", group, name]);
        }
        for (network, name) in &vm.subnets {
            values.push(vec!["virtual-network", network]);
            values.push(vec!["virtual-network-subnet", network, name]);
        }
        values.iter().map(|parts| selector(METHOD, parts)).collect()
    }
}

fn api_unavailable(error: &CloudError) -> AttestationError {
    let advice = match error {
        CloudError::Unavailable(_) => {
            "check the server's route to Azure's APIs, and its request limits"
        }
        CloudError::Credentials(_) => "give the server Azure credentials for that tenant",
        CloudError::Rejected { .. } => {
            "grant the server the role in `mintmark help guides/cloud-vms-azure`"
        }
    };
    AttestationError::VerifierUnavailable(format!(
        "cannot query Azure Resource Manager ({error}): {advice}"
    ))
}

/// Parses `SUBSCRIPTION/VM_ID#LOCATION`.
fn parse_instance(text: &str) -> Option<(VmRef, Location)> {
    let (vm, location) = text.split_once('#')?;
    let (subscription, vm_id) = vm.split_once('/')?;
    VmRef::new(subscription, vm_id).zip(Location::parse(location))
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
        let challenge = hex::encode(draw_bytes::<16>(&*self.host.entropy));
        let response = node.challenge(challenge.clone().into_bytes()).await?;
        let address = node.rate_limit_address();
        let document = Box::pin(self.documents.verify(&response, address)).await?;
        let is_fresh =
            document.nonce == bound_nonce(&bind(challenge.as_bytes(), &node.key_sha256()));
        if !is_fresh && document.nonce != challenge {
            return Err(AttestationError::Refused(
                "the attested document has the wrong nonce: it was replayed, or came from the metadata service's \
                 cache, in which case a retry will succeed".to_owned(),
            ));
        }
        if !is_fresh && self.settings.require_fresh_evidence {
            return Err(AttestationError::Refused(
                "this server rejects documents that are not bound to the agent's key: run Mintmark's agent, or unset attestation.azure_imds.require_fresh_evidence".to_owned(),
            ));
        }
        let vm = VmRef::new(&document.subscription_id, &document.vm_id).ok_or(
            AttestationError::Malformed("the subscription or the VM ID is not a UUID"),
        )?;
        let tenant = self.settings.tenants.get(vm.subscription()).ok_or_else(|| {
            AttestationError::Refused(format!(
                "the subscription {} is not allowed: if it is yours, add it under attestation.azure_imds.tenants",
                vm.subscription()
            ))
        })?;
        let values = [tenant, &document.subscription_id, &document.vm_id];
        let values: Vec<_> = VARIABLES
            .into_iter()
            .zip(values.map(String::as_str))
            .collect();
        let agent_id = self.settings.path.agent_id(trust_domain, &values)?;
        let mut selectors = Selectors::from([selector(
            METHOD,
            &["subscription-id", &document.subscription_id],
        )?]);
        let mut instance = vm.to_string();
        if let Some(described) = self.describe(&vm, payload, address).await? {
            selectors.extend(self.api_selectors(&described)?);
            let located = format!("{vm}#{}", described.location);
            if located.len() <= INSTANCE_BYTES_MAX {
                instance = located;
            }
        }
        let create = if is_fresh {
            Verified::fresh
        } else {
            Verified::first_use
        };
        Ok(create(METHOD, agent_id, selectors, instance, &response))
    }

    fn prune_interval(&self) -> Option<Duration> {
        self.settings.prune_terminated.then_some(PRUNE_INTERVAL)
    }

    async fn terminated(&self, instances: &[String]) -> Result<Vec<String>, AttestationError> {
        let vms: Vec<_> = instances
            .iter()
            .filter_map(|text| parse_instance(text))
            .collect();
        let (mut terminated, mut failure) = (Vec::new(), None);
        for subscription in vms.chunk_by(|a, b| a.0.subscription() == b.0.subscription()) {
            let Some(manager) = subscription.first().and_then(|(vm, _)| self.manager(vm)) else {
                continue;
            };
            tokio::time::sleep(GRAPH_PAUSE).await;
            match Box::pin(manager.deleted(subscription)).await {
                Ok(deleted) => {
                    terminated.extend(deleted.iter().map(|(vm, at)| format!("{vm}#{at}")))
                }
                Err(error) => failure = Some(api_unavailable(&error)),
            }
        }
        terminated_or_failure(terminated, failure)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
