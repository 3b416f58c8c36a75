//! Looks up VM instances in the Compute Engine API.
//!
//! Instances are addressed by ID, because a name can be changed or reused.

use std::collections::BTreeMap;
use std::fmt;

use mintmark_runtime::host::Host;
use serde::Deserialize;

use super::Credentials;
use crate::oauth::{JsonApi, encode_query};
use crate::{CloudError, Endpoint};

pub const COMPUTE_ENDPOINT: &str = "https://compute.googleapis.com";

/// Identifies an instance. All components are URL-safe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InstanceRef {
    project: String,
    zone: String,
    id: String,
}

impl InstanceRef {
    /// Returns `None` if a part is malformed.
    #[must_use]
    pub fn new(project: &str, zone: &str, id: &str) -> Option<Self> {
        let is_number = id.bytes().all(|byte| byte.is_ascii_digit()) && id.parse::<u64>().is_ok();
        (is_project_id(project) && is_name(zone) && is_number).then(|| Self {
            project: project.to_owned(),
            zone: zone.to_owned(),
            id: id.to_owned(),
        })
    }

    /// Parses the output of `Display`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (project, rest) = text.split_once('/')?;
        let (zone, id) = rest.split_once('/')?;
        Self::new(project, zone, id)
    }

    #[must_use]
    pub fn project(&self) -> &str {
        &self.project
    }

    fn collection(&self) -> String {
        format!(
            "/compute/v1/projects/{}/zones/{}/instances",
            self.project, self.zone
        )
    }
}

impl fmt::Display for InstanceRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.project, self.zone, self.id)
    }
}

/// Returns true for a project ID, including a legacy one such as `example.org:billing`, but not for a project number.
#[must_use]
pub fn is_project_id(text: &str) -> bool {
    text.len() <= 128 && text.split([':', '.']).all(is_name)
}

fn is_name(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    text.len() <= 63
        && text.starts_with(|c: char| c.is_ascii_lowercase())
        && text.chars().all(is_allowed)
}

#[derive(Debug, Deserialize)]
pub struct Instance {
    id: String,
    /// Network tags.
    #[serde(default)]
    pub tags: Items<String>,
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    #[serde(default)]
    pub metadata: Items<MetadataItem>,
}

/// A list, which the API omits if it is empty.
#[derive(Debug, Deserialize)]
pub struct Items<T> {
    #[serde(default = "Vec::new")]
    pub items: Vec<T>,
}

impl<T> Default for Items<T> {
    fn default() -> Self {
        Self { items: Vec::new() }
    }
}

#[derive(Debug, Deserialize)]
pub struct MetadataItem {
    pub key: String,
    #[serde(default)]
    pub value: String,
}

#[derive(Debug)]
pub struct Compute(JsonApi);

impl Compute {
    #[must_use]
    pub fn new(host: &Host, credentials: Credentials, endpoint: Endpoint) -> Self {
        Self(credentials.api(host, "Compute Engine", endpoint))
    }

    /// Returns the instance, or `None` if it has been deleted. A stopped instance, whose status is `TERMINATED`, still
    /// exists.
    ///
    /// # Errors
    /// If the request fails for any reason other than a deleted instance.
    pub async fn instance(&self, instance: &InstanceRef) -> Result<Option<Instance>, CloudError> {
        let (collection, id) = (instance.collection(), &instance.id);
        let path = format!("{collection}/{id}?fields=id,tags,labels,metadata");
        match self.0.get(&path).await {
            // A proxy or a misconfigured endpoint can also return 404, but without this error code.
            Err(CloudError::Rejected {
                status: 404, code, ..
            }) if code == "notFound" => Ok(None),
            found => found.map(Some),
        }
    }

    /// Checks that the instances in a project can be listed and read, by looking up a nonexistent instance.
    ///
    /// # Errors
    /// If a request fails, including when the project does not exist.
    pub async fn check_access(&self, project: &str) -> Result<(), CloudError> {
        let absent = InstanceRef {
            project: project.to_owned(),
            zone: "us-central1-a".to_owned(),
            id: "1".to_owned(),
        };
        self.list(&absent, std::slice::from_ref(&absent)).await?;
        self.instance(&absent).await.map(drop)
    }

    /// Returns the subset of `instances` that exists in the same zone as `first`.
    async fn list(
        &self,
        first: &InstanceRef,
        instances: &[InstanceRef],
    ) -> Result<Items<Instance>, CloudError> {
        let terms: Vec<_> = instances
            .iter()
            .map(|one| format!("(id = {})", one.id))
            .collect();
        let query = encode_query(&[("filter", &terms.join(" OR ")), ("fields", "items/id")]);
        self.0.get(&format!("{}?{query}", first.collection())).await
    }

    /// Checks up to 100 instances and returns those that have been deleted. Sends one request per zone, plus one for
    /// each instance that is missing from the listing.
    ///
    /// # Errors
    /// If a request fails.
    pub async fn deleted(&self, instances: &[InstanceRef]) -> Result<Vec<InstanceRef>, CloudError> {
        let mut deleted = Vec::new();
        for zone in instances.chunk_by(|a, b| a.project == b.project && a.zone == b.zone) {
            let Some(first) = zone.first() else { continue };
            let listed = match self.list(first, zone).await {
                // The entire project may have been deleted.
                Err(CloudError::Rejected { status: 404, .. }) => Items::default(),
                listed => listed?,
            };
            for instance in zone {
                let is_listed = listed.items.iter().any(|one| one.id == instance.id);
                if !is_listed && self.instance(instance).await?.is_none() {
                    deleted.push(instance.clone());
                }
            }
        }
        Ok(deleted)
    }
}
