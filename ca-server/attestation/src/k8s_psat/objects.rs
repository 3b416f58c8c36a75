//! The objects of a Kubernetes API, as far as an attestation reads them.
//!
//! Always: a name that goes into a path of the API is a name of Kubernetes'.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Where tokens are reviewed.
pub(crate) const TOKEN_REVIEWS_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
/// How the user of a service account begins.
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ReviewRequest<'a> {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub spec: ReviewSpec<'a>,
}

#[derive(Serialize)]
pub(crate) struct ReviewSpec<'a> {
    pub token: &'a str,
    pub audiences: &'a [String],
}

#[derive(Deserialize)]
pub(crate) struct Review {
    #[serde(default)]
    pub status: ReviewStatus,
}

/// What the API says about a token.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ReviewStatus {
    /// Whether it is good.
    pub authenticated: bool,
    /// The service account and pod that the token belongs to.
    pub user: TokenUser,
    /// Which of the audiences that were asked for it is for.
    pub audiences: Vec<String>,
    /// Why it is not good.
    pub error: String,
}

/// Whose a token is.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TokenUser {
    /// `system:serviceaccount:NAMESPACE:NAME`
    pub username: String,
    /// The pod, among others.
    pub extra: BTreeMap<String, Vec<String>>,
}

/// What all objects have.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Metadata {
    /// Tells an object from a later one of the same name.
    pub uid: String,
    pub labels: BTreeMap<String, String>,
    /// Who made it, such as a StatefulSet.
    #[serde(rename = "ownerReferences")]
    pub owner_references: Vec<OwnerReference>,
}

/// Who made an object.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct OwnerReference {
    /// Such as `StatefulSet`.
    pub kind: String,
    /// Tells the owner from a later one of the same name.
    pub uid: String,
    /// Whether it manages the object. Other owners only end together with it.
    pub controller: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// What all objects have.
    pub metadata: Metadata,
    /// How it is meant to be.
    pub spec: PodSpec,
    /// The pod's current status.
    pub status: PodStatus,
}

/// How a pod is meant to be.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// The node that it was given to.
    pub node_name: String,
}

/// How a pod is.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct PodStatus {
    /// The address of its node.
    #[serde(rename = "hostIP")]
    pub host_ip: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StatefulSet {
    /// What all objects have.
    pub metadata: Metadata,
    /// How it is meant to be.
    pub spec: StatefulSetSpec,
}

/// How a StatefulSet is meant to be.
#[derive(Deserialize)]
#[serde(default)]
pub struct StatefulSetSpec {
    /// How many pods it has.
    pub replicas: u32,
}

impl Default for StatefulSetSpec {
    /// What Kubernetes takes it for if nobody says.
    fn default() -> Self {
        Self { replicas: 1 }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Node {
    /// What all objects have.
    pub metadata: Metadata,
}

impl TokenUser {
    /// Namespace and name of the service account, if this is one.
    pub(crate) fn service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self
            .username
            .strip_prefix(SERVICE_ACCOUNT_PREFIX)?
            .split_once(':')?;
        Some((as_url_path_segment(namespace)?, as_url_path_segment(name)?))
    }

    /// Name and UID of the pod that the token was made for, if it is for one.
    pub(crate) fn pod(&self) -> Option<(&str, &str)> {
        let one = |key: &str| match self.extra.get(key).map(Vec::as_slice) {
            Some([value]) => as_url_path_segment(value),
            _ => None,
        };
        let name = one("authentication.kubernetes.io/pod-name")?;
        Some((name, one("authentication.kubernetes.io/pod-uid")?))
    }
}

/// A name that can stand in a path.
pub(crate) fn as_url_path_segment(name: &str) -> Option<&str> {
    let is_known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    let starts = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    (starts && name.len() <= 253 && name.chars().all(is_known)).then_some(name)
}
