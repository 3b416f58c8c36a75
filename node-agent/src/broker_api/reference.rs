//! Parses a `WorkloadReference` (Broker API, section 3.1), without checking that the workload exists.
//!
//! A reference identifies one process or one pod. No other information from the broker is used.

use std::fmt;

use mintmark_identity::entropy::is_uuid;
use mintmark_proto::spiffe::broker::{
    KubernetesObjectKey, KubernetesObjectReference, KubernetesObjectType, WorkloadPidReference,
    WorkloadReference as WireReference,
};
use prost::{Message, Name};
use serde::Deserialize;

use crate::workload::attestor::{PodKey, PodReference};

/// A way of referencing a workload.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ReferenceKind {
    /// By process ID.
    Process,
    /// By the pod's UID or name.
    Pod,
}

/// A workload as referenced by a broker.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WorkloadReference {
    /// A nonzero process ID.
    Process(u32),
    Pod(PodReference),
}

/// An error parsing a workload reference.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum ReferenceError {
    #[error("the request does not specify a workload: set `reference`")]
    Missing,
    #[error(
        "unknown reference type {0:?}: this agent supports {process} and {pod}",
        process = WorkloadPidReference::full_name(),
        pod = KubernetesObjectReference::full_name()
    )]
    UnknownType(String),
    #[error("cannot decode the reference")]
    Malformed(#[from] prost::DecodeError),
    #[error("invalid process ID {0}")]
    InvalidProcessId(i32),
    #[error("`type.plural` and `type.group` must be set; the group for pods is `core`")]
    NoObjectType,
    #[error(
        "unsupported resource `{plural}` in group `{group}`: this agent supports only `pods` in group `core`, on \
         its own node"
    )]
    UnsupportedObjectType { plural: String, group: String },
    #[error("`key` must contain both the pod's namespace and its name")]
    IncompleteKey,
    #[error("invalid Kubernetes UID")]
    InvalidUid,
    #[error("set `key` or `uid` to identify the pod")]
    MissingKeyAndUid,
}

impl WorkloadReference {
    /// Parses the reference of a request.
    ///
    /// # Errors
    /// See [`ReferenceError`].
    pub fn parse(reference: Option<WireReference>) -> Result<Self, ReferenceError> {
        let any = reference.and_then(|reference| reference.reference);
        let any = any.ok_or(ReferenceError::Missing)?;
        // The URL's prefix only locates the type's definition, and is ignored.
        let name = any.type_url.rsplit_once('/').map(|(_, name)| name);
        let value = any.value.as_slice();
        if name == Some(WorkloadPidReference::full_name().as_str()) {
            let pid = WorkloadPidReference::decode(value)?.pid;
            let positive = u32::try_from(pid).ok().filter(|pid| *pid > 0);
            return positive
                .map(Self::Process)
                .ok_or(ReferenceError::InvalidProcessId(pid));
        }
        if name == Some(KubernetesObjectReference::full_name().as_str()) {
            return pod(KubernetesObjectReference::decode(value)?).map(Self::Pod);
        }
        Err(ReferenceError::UnknownType(any.type_url))
    }

    #[must_use]
    pub const fn kind(&self) -> ReferenceKind {
        match self {
            Self::Process(_) => ReferenceKind::Process,
            Self::Pod(_) => ReferenceKind::Pod,
        }
    }
}

impl fmt::Display for WorkloadReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Process(pid) => write!(f, "process {pid}"),
            Self::Pod(pod) => pod.fmt(f),
        }
    }
}

fn pod(object: KubernetesObjectReference) -> Result<PodReference, ReferenceError> {
    let KubernetesObjectType { plural, group } = object.r#type.unwrap_or_default();
    if plural.is_empty() || group.is_empty() {
        return Err(ReferenceError::NoObjectType);
    }
    if (plural.as_str(), group.as_str()) != ("pods", "core") {
        return Err(ReferenceError::UnsupportedObjectType { plural, group });
    }
    let key = object.key.map(pod_key).transpose()?;
    let uid = Some(object.uid).filter(|uid| !uid.is_empty());
    if uid.as_deref().is_some_and(|uid| !is_uuid(uid)) {
        return Err(ReferenceError::InvalidUid);
    }
    if key.is_none() && uid.is_none() {
        return Err(ReferenceError::MissingKeyAndUid);
    }
    Ok(PodReference { uid, key })
}

fn pod_key(key: KubernetesObjectKey) -> Result<PodKey, ReferenceError> {
    let KubernetesObjectKey { namespace, name } = key;
    if namespace.is_empty() || name.is_empty() {
        return Err(ReferenceError::IncompleteKey);
    }
    Ok(PodKey { namespace, name })
}

#[cfg(test)]
mod tests;
