//! The fields of namespaces, nodes, pods and services that entries depend on.

use std::collections::BTreeSet;

use mintmark_k8s::is_object_name;
use mintmark_k8s::object::ObjectMetadata;
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Namespace {
    pub metadata: ObjectMetadata,
}

/// A pod or node, including all fields available to templates.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "Value")]
pub struct PodOrNode {
    pub metadata: ObjectMetadata,
    /// The node that a pod is scheduled on. Empty until the pod is scheduled.
    pub node_name: String,
    /// For a pod, whether it has terminated.
    pub has_ended: bool,
    /// `metadata` and `spec`, kept serialized to save memory.
    content: Box<str>,
}

/// The pods in one `EndpointSlice` of a service.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "EndpointSlice")]
pub struct ServicePods {
    pub slice_uid: String,
    /// The service's name and namespace; `None` unless the slice's label is a valid service name.
    pub service: Option<(String, String)>,
    pub pod_uids: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct EndpointSlice {
    metadata: ObjectMetadata,
    endpoints: Option<Vec<ServiceEndpoint>>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceEndpoint {
    target_ref: ObjectMetadata,
}

impl From<Value> for PodOrNode {
    fn from(mut object: Value) -> Self {
        let phase = object.pointer("/status/phase").and_then(Value::as_str);
        let has_ended = matches!(phase, Some("Succeeded" | "Failed"));
        let node_name = object.pointer("/spec/nodeName").and_then(Value::as_str);
        let node_name = node_name.unwrap_or_default().to_owned();
        let metadata = object.get("metadata").map(ObjectMetadata::deserialize);
        let mut metadata = metadata.and_then(Result::ok).unwrap_or_default();
        // This changes constantly and is irrelevant to entries.
        metadata.resource_version.clear();
        let mut fields = object.get_mut("metadata").and_then(Value::as_object_mut);
        for name in ["managedFields", "resourceVersion", "generation"] {
            if let Some(fields) = &mut fields {
                fields.remove(name);
            }
        }
        let content = json!([object.get("metadata"), object.get("spec")]);
        Self {
            metadata,
            node_name,
            has_ended,
            content: content.to_string().into(),
        }
    }
}

impl PodOrNode {
    /// Deserializes `metadata` and `spec`.
    #[must_use]
    pub fn metadata_and_spec(&self) -> (Value, Value) {
        serde_json::from_str(&self.content).unwrap_or_default()
    }
}

impl From<EndpointSlice> for ServicePods {
    fn from(slice: EndpointSlice) -> Self {
        let service = slice.metadata.labels.get("kubernetes.io/service-name");
        // Kubernetes does not validate the label, and a name containing dots could collide with a service in another
        // namespace.
        let service = service.filter(|name| is_object_name(name) && !name.contains('.'));
        let namespace = slice.metadata.namespace;
        let endpoints = slice.endpoints.into_iter().flatten();
        Self {
            slice_uid: slice.metadata.uid,
            service: service.map(|service| (service.clone(), namespace)),
            pod_uids: endpoints.map(|one| one.target_ref.uid).collect(),
        }
    }
}
