//! Kubernetes support that servers, agents and the CLI share.

mod client;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

pub use self::client::{
    KubernetesAccess, KubernetesClient, KubernetesEndpoint, KubernetesError, OBJECT_NAME_LEN_MAX,
    ObjectChange, ObjectWatch, is_object_name,
};
