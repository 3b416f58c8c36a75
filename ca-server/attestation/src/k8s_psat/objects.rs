//! The subset of the Kubernetes API objects that attestation reads.
//!
//! Names are validated as Kubernetes names before they are used in an API path.

use std::collections::BTreeMap;

use mintmark_k8s::object::ObjectMetadata;
use serde::{Deserialize, Serialize};

pub const TOKEN_REVIEWS_PATH: &str = "/apis/authentication.k8s.io/v1/tokenreviews";
/// The username prefix of service accounts.
const SERVICE_ACCOUNT_PREFIX: &str = "system:serviceaccount:";

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ReviewRequest<'a> {
    pub api_version: &'static str,
    pub kind: &'static str,
    pub spec: ReviewSpec<'a>,
}

#[derive(Serialize)]
pub struct ReviewSpec<'a> {
    pub token: &'a str,
    pub audiences: &'a [String],
}

#[derive(Deserialize)]
pub struct Review {
    #[serde(default)]
    pub status: ReviewStatus,
}

/// The result of a TokenReview.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ReviewStatus {
    pub authenticated: bool,
    /// The service account and pod that the token belongs to.
    pub user: TokenUser,
    /// The requested audiences that the token is valid for.
    pub audiences: Vec<String>,
    /// The reason why the token was rejected.
    pub error: String,
}

/// The user that a token authenticates as.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct TokenUser {
    /// `system:serviceaccount:NAMESPACE:NAME`
    pub username: String,
    /// Extra attributes, including the pod's name and UID.
    pub extra: BTreeMap<String, Vec<String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StatefulSet {
    pub metadata: ObjectMetadata,
    pub spec: StatefulSetSpec,
}

#[derive(Deserialize)]
#[serde(default)]
pub struct StatefulSetSpec {
    pub replicas: u32,
}

impl Default for StatefulSetSpec {
    /// The Kubernetes default.
    fn default() -> Self {
        Self { replicas: 1 }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: ObjectMetadata,
}

impl TokenUser {
    /// Returns the namespace and name if the user is a service account.
    pub fn service_account(&self) -> Option<(&str, &str)> {
        let (namespace, name) = self
            .username
            .strip_prefix(SERVICE_ACCOUNT_PREFIX)?
            .split_once(':')?;
        Some((as_url_path_segment(namespace)?, as_url_path_segment(name)?))
    }

    /// Returns the name and UID of the pod that the token is bound to, if any.
    pub fn pod(&self) -> Option<(&str, &str)> {
        let one = |key: &str| match self.extra.get(key).map(Vec::as_slice) {
            Some([value]) => as_url_path_segment(value),
            _ => None,
        };
        let name = one("authentication.kubernetes.io/pod-name")?;
        Some((name, one("authentication.kubernetes.io/pod-uid")?))
    }
}

/// Returns `name` if it is safe to use as a URL path segment.
pub fn as_url_path_segment(name: &str) -> Option<&str> {
    let is_known = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.');
    let starts = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    (starts && name.len() <= 253 && name.chars().all(is_known)).then_some(name)
}
