//! Kubernetes support that servers, agents and the CLI share: the API client, pods, and the selectors of a pod.

#![allow(
    missing_docs,
    reason = "the fields of objects have the names and meanings of the Kubernetes API"
)]

mod client;
mod image;
pub mod label_selector;
pub mod object;
pub mod pod;
pub mod selectors;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::client::{
    KubernetesAccess, KubernetesClient, KubernetesEndpoint, KubernetesError, OBJECT_NAME_LEN_MAX,
    ObjectChange, ObjectWatch, is_object_name,
};
