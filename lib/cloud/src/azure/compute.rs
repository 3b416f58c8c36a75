//! Looks up virtual machines in Azure Resource Manager.
//!
//! A VM is identified by its `vmId`, which is never reused. Its location is reported by the agent or by Resource Graph,
//! which can be stale, so a location is accepted only if Resource Manager returns the same `vmId` for it.

use std::collections::BTreeMap;
use std::fmt;

use mintmark_identity::entropy::is_uuid;
use mintmark_runtime::host::Host;
use serde::Deserialize;
use serde_json::json;

use super::Credentials;
use crate::oauth::JsonApi;
use crate::{CloudError, Endpoint, Environment};

pub const RESOURCE_MANAGER_ENDPOINT: &str = "https://management.azure.com";
const COMPUTE_VERSION: &str = "2024-03-01";
const NETWORK_VERSION: &str = "2024-05-01";
const GRAPH_PATH: &str = "/providers/Microsoft.ResourceGraph/resources?api-version=2022-10-01";
/// The largest VM sizes have this many network interfaces.
const INTERFACES_MAX: usize = 16;

/// Identifies a VM within its subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    resource_group: String,
    /// The name of the VM, or of its scale set if there is an `instance`.
    name: String,
    /// The instance number in a scale set with uniform orchestration.
    instance: Option<String>,
}

impl Location {
    /// Parses a VM's resource ID, and ignores its subscription.
    #[must_use]
    pub fn from_resource_id(id: &str) -> Option<Self> {
        let (group, vm) = (
            segment(id, "resourceGroups")?,
            segment(id, "virtualMachines")?,
        );
        match segment(id, "virtualMachineScaleSets") {
            Some(scale_set) => Self::parse(&format!("{group}/{scale_set}/{vm}")),
            None => Self::parse(&format!("{group}/{vm}")),
        }
    }

    /// Parses the output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let is_allowed = |c: char| c.is_alphanumeric() || "-_.()".contains(c);
        let is_name =
            |part: &str| !part.is_empty() && !part.ends_with('.') && part.chars().all(is_allowed);
        if text.len() > 512 || !text.split('/').all(is_name) {
            return None;
        }
        let mut parts = text.split('/').map(str::to_owned);
        let location = Self {
            resource_group: parts.next()?,
            name: parts.next()?,
            instance: parts.next(),
        };
        parts.next().is_none().then_some(location)
    }

    fn path(&self, subscription: &str) -> String {
        let (group, name) = (encode(&self.resource_group), encode(&self.name));
        let base = format!(
            "/subscriptions/{subscription}/resourceGroups/{group}/providers/Microsoft.Compute"
        );
        match self.instance.as_deref().map(encode) {
            Some(number) => {
                format!("{base}/virtualMachineScaleSets/{name}/virtualMachines/{number}")
            }
            None => format!("{base}/virtualMachines/{name}"),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.resource_group, self.name)?;
        self.instance
            .iter()
            .try_for_each(|number| write!(f, "/{number}"))
    }
}

/// Returns the name that follows `kind` in a resource ID. IDs alternate between kinds and names.
fn segment<'a>(id: &'a str, kind: &str) -> Option<&'a str> {
    let parts = id.strip_prefix('/')?.split('/');
    let mut pairs = parts.clone().zip(parts.skip(1)).step_by(2);
    pairs.find_map(|(found, name)| found.eq_ignore_ascii_case(kind).then_some(name))
}

fn encode(name: &str) -> String {
    form_urlencoded::byte_serialize(name.as_bytes()).collect()
}

/// The signed identity of a VM. Both parts are UUIDs, so they are safe in URLs and queries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmRef {
    subscription: String,
    vm_id: String,
}

impl VmRef {
    #[must_use]
    pub fn new(subscription: &str, vm_id: &str) -> Option<Self> {
        (is_uuid(subscription) && is_uuid(vm_id)).then(|| Self {
            subscription: subscription.to_ascii_lowercase(),
            vm_id: vm_id.to_ascii_lowercase(),
        })
    }

    #[must_use]
    pub fn subscription(&self) -> &str {
        &self.subscription
    }
}

impl fmt::Display for VmRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.subscription, self.vm_id)
    }
}

#[derive(Debug)]
pub struct VirtualMachine {
    pub location: Location,
    pub name: String,
    pub region: String,
    /// Lowercased to match the Resource Graph column, because Azure does not preserve the case of resource group names.
    pub resource_group: String,
    pub scale_set: Option<String>,
    pub tags: BTreeMap<String, String>,
    /// The resource group and the name of each network security group.
    pub security_groups: Vec<(String, String)>,
    /// The virtual network and the name of each subnet.
    pub subnets: Vec<(String, String)>,
}

#[derive(Deserialize)]
struct Reference {
    id: String,
}

#[derive(Deserialize)]
struct VmResource {
    id: String,
    name: String,
    location: String,
    tags: Option<BTreeMap<String, String>>,
    properties: VmProperties,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct VmProperties {
    vm_id: String,
    /// Set in a scale set that has flexible orchestration.
    virtual_machine_scale_set: Option<Reference>,
    #[serde(default)]
    network_profile: NetworkProfile,
    /// Set in a scale set that has uniform orchestration.
    #[serde(default)]
    network_profile_configuration: NetworkProfile,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct NetworkProfile {
    network_interfaces: Vec<Reference>,
    network_interface_configurations: Vec<Resource<Interface>>,
}

#[derive(Deserialize)]
struct Resource<P> {
    properties: Option<P>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Interface {
    network_security_group: Option<Reference>,
    #[serde(default)]
    ip_configurations: Vec<Resource<IpConfiguration>>,
}

#[derive(Deserialize)]
struct IpConfiguration {
    subnet: Option<Reference>,
}

#[derive(Deserialize)]
struct GraphRow {
    id: String,
    #[serde(rename = "vmId")]
    vm_id: String,
}

/// A client for one tenant.
#[derive(Debug)]
pub struct ResourceManager(JsonApi);

impl ResourceManager {
    #[must_use]
    pub fn new(host: &Host, environment: &Environment, tenant: &str, endpoint: Endpoint) -> Self {
        let credentials = Credentials {
            environment: environment.clone(),
            resource: endpoint.to_string(),
            tenant: Some(tenant.to_owned()),
        };
        Self(credentials.api(host, "Azure Resource Manager", endpoint))
    }

    /// Looks up a VM at `hint`, falling back to Resource Graph. A result of `None` does not prove that the VM has been
    /// deleted.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn find(
        &self,
        vm: &VmRef,
        hint: Option<&Location>,
    ) -> Result<Option<VirtualMachine>, CloudError> {
        if let Some(hint) = hint
            && let Some(found) = self.read(vm, hint).await?
        {
            return self.describe(found).await;
        }
        for is_uniform in [false, true] {
            for row in self.search(&[vm], is_uniform).await? {
                if let Some(location) = Location::from_resource_id(&row.id)
                    && let Some(found) = self.read(vm, &location).await?
                {
                    return self.describe(found).await;
                }
            }
        }
        Ok(None)
    }

    /// Checks up to 100 VMs and returns the deleted ones: those that Resource Manager no longer finds at their last
    /// location and that Resource Graph does not show as moved. Deallocated VMs still exist.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn deleted(
        &self,
        vms: &[(VmRef, Location)],
    ) -> Result<Vec<(VmRef, Location)>, CloudError> {
        let mut listed = Vec::new();
        for is_uniform in [false, true] {
            let of_kind = vms
                .iter()
                .filter(|(_, at)| at.instance.is_some() == is_uniform);
            let of_kind: Vec<_> = of_kind.map(|(vm, _)| vm).collect();
            if !of_kind.is_empty() {
                listed.extend(self.search(&of_kind, is_uniform).await?);
            }
        }
        let mut deleted = Vec::new();
        for (vm, location) in vms {
            let is_listed = listed.iter().any(|row| row.vm_id == vm.vm_id);
            if !is_listed && self.read(vm, location).await?.is_none() {
                deleted.push((vm.clone(), location.clone()));
            }
        }
        Ok(deleted)
    }

    /// Checks that the VMs in a subscription can be searched and read, by looking up a nonexistent VM.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn check_access(&self, subscription: &str) -> Result<(), CloudError> {
        let absent = VmRef {
            subscription: subscription.to_owned(),
            vm_id: "00000000-0000-0000-0000-000000000000".to_owned(),
        };
        let nowhere = Location {
            resource_group: "mintmark-doctor".to_owned(),
            name: "none".to_owned(),
            instance: None,
        };
        self.deleted(&[(absent, nowhere)]).await.map(drop)
    }

    async fn read(
        &self,
        vm: &VmRef,
        location: &Location,
    ) -> Result<Option<VmResource>, CloudError> {
        // `SubscriptionNotFound` is deliberately excluded, because it can also mean that the credentials belong to
        // another tenant.
        const GONE: [&str; 4] = [
            "ResourceNotFound",
            "ResourceGroupNotFound",
            "ParentResourceNotFound",
            "NotFound",
        ];
        let path = format!(
            "{}?api-version={COMPUTE_VERSION}",
            location.path(&vm.subscription)
        );
        match self.0.get::<VmResource>(&path).await {
            Ok(found) => Ok(found
                .properties
                .vm_id
                .eq_ignore_ascii_case(&vm.vm_id)
                .then_some(found)),
            Err(CloudError::Rejected {
                status: 404, code, ..
            }) if GONE.contains(&code.as_str()) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Queries Resource Graph, which keeps the instances of uniform scale sets in a separate table.
    async fn search(&self, vms: &[&VmRef], is_uniform: bool) -> Result<Vec<GraphRow>, CloudError> {
        #[derive(Deserialize)]
        struct Rows {
            data: Vec<GraphRow>,
        }
        let table = if is_uniform {
            "ComputeResources | where type =~ 'microsoft.compute/virtualmachinescalesets/virtualmachines'"
        } else {
            "Resources | where type =~ 'microsoft.compute/virtualmachines'"
        };
        let ids: Vec<_> = vms.iter().map(|vm| format!("'{}'", vm.vm_id)).collect();
        let mut subscriptions: Vec<_> = vms.iter().map(|vm| vm.subscription()).collect();
        subscriptions.dedup();
        let body = json!({
            "subscriptions": subscriptions,
            "query": format!(
                "{table} | extend vmId = tolower(tostring(properties.vmId)) | where vmId in ({}) | project id, vmId",
                ids.join(", ")
            ),
            "options": { "resultFormat": "objectArray", "$top": 1000 },
        });
        Ok(self.0.post::<Rows>(GRAPH_PATH, &body).await?.data)
    }

    async fn describe(&self, vm: VmResource) -> Result<Option<VirtualMachine>, CloudError> {
        let Some(location) = Location::from_resource_id(&vm.id) else {
            return Ok(None);
        };
        let properties = vm.properties;
        let mut interfaces = properties
            .network_profile_configuration
            .network_interface_configurations;
        let scale_set = if location.instance.is_some() {
            Some(location.name.clone())
        } else {
            for interface in properties
                .network_profile
                .network_interfaces
                .iter()
                .take(INTERFACES_MAX)
            {
                let path: Vec<_> = interface.id.split('/').map(encode).collect();
                let path = format!("{}?api-version={NETWORK_VERSION}", path.join("/"));
                interfaces.push(self.0.get(&path).await?);
            }
            let scale_set = properties.virtual_machine_scale_set;
            scale_set.and_then(|set| segment(&set.id, "virtualMachineScaleSets").map(str::to_owned))
        };
        let names = |reference: Option<Reference>, first, second| {
            let id = reference?.id;
            Some((
                segment(&id, first)?.to_owned(),
                segment(&id, second)?.to_owned(),
            ))
        };
        let (mut security_groups, mut subnets) = (Vec::new(), Vec::new());
        for interface in interfaces.into_iter().filter_map(|one| one.properties) {
            let group = interface.network_security_group;
            security_groups.extend(names(group, "resourceGroups", "networkSecurityGroups"));
            let addresses = interface.ip_configurations.into_iter();
            subnets.extend(
                addresses
                    .filter_map(|one| names(one.properties?.subnet, "virtualNetworks", "subnets")),
            );
        }
        Ok(Some(VirtualMachine {
            name: vm.name,
            region: vm.location,
            resource_group: location.resource_group.to_lowercase(),
            scale_set,
            tags: vm.tags.unwrap_or_default(),
            security_groups,
            subnets,
            location,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_id_cannot_redirect_the_request() {
        let path = |tail: &str| {
            let location =
                Location::from_resource_id(&format!("/subscriptions/other/RESOURCEGROUPS/{tail}"));
            location.map(|location| location.path("ours"))
        };
        assert_eq!(
            path("virtualMachines/providers/Microsoft.Compute/virtualMachines/größe").unwrap(),
            "/subscriptions/ours/resourceGroups/virtualMachines/providers/Microsoft.Compute/virtualMachines/gr%C3%B6%C3%9Fe"
        );
        for name in ["..", "", "a?b", "a%2f", "a#b", "a b"] {
            assert_eq!(
                path(&format!(
                    "{name}/providers/Microsoft.Compute/virtualMachines/a"
                )),
                None
            );
            assert_eq!(
                path(&format!(
                    "a/providers/Microsoft.Compute/virtualMachines/{name}"
                )),
                None
            );
        }
    }
}
