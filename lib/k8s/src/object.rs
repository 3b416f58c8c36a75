//! The metadata of Kubernetes objects, and how objects are deserialized.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

/// Declares parts of API objects in which a field that is absent or `null` has its default value.
///
/// Go writes some unset fields as `null`, such as the `creationTimestamp` of a static pod. One such field must not make
/// a whole list unreadable.
macro_rules! api_objects {
    ($(
        $(#[$attribute:meta])*
        pub struct $name:ident { $($(#[$field_attribute:meta])* pub $field:ident: $type:ty,)* }
    )*) => {$(
        $(#[$attribute])*
        #[derive(Debug, Clone, Default, PartialEq, Eq, serde::Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct $name {$(
            $(#[$field_attribute])*
            #[serde(deserialize_with = "null_as_default")]
            pub $field: $type,
        )*}
    )*};
}
pub(crate) use api_objects;

pub(crate) fn null_as_default<'de, D, T>(deserializer: D) -> Result<T, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Option::deserialize(deserializer).map(Option::unwrap_or_default)
}

api_objects! {
    /// The metadata common to all objects. A server caches it for every pod, so keep it small.
    pub struct ObjectMetadata {
        pub name: String,
        /// Empty for cluster-scoped objects.
        pub namespace: String,
        /// Distinguishes an object from a recreated object with the same name.
        pub uid: String,
        pub resource_version: String,
        /// Starts at 1, and counts changes of the spec and the deletion. Pods have 0 before Kubernetes 1.33.
        pub generation: i64,
        pub labels: BTreeMap<String, String>,
        pub annotations: Annotations,
        pub owner_references: Vec<OwnerReference>,
        pub creation_timestamp: String,
        /// Set once the object is being deleted.
        pub deletion_timestamp: Option<String>,
    }

    /// The annotations that Mintmark reads. The others are skipped, because they can take 256 KiB per object.
    pub struct Annotations {
        #[serde(rename = "kubectl.kubernetes.io/default-container")]
        pub default_container: Option<Box<str>>,
        /// The name of an agent's CSI driver, which the Helm chart sets.
        #[serde(rename = "csi-driver")]
        pub csi_driver: Option<Box<str>>,
    }

    pub struct OwnerReference {
        pub kind: String,
        pub name: String,
        pub uid: String,
        /// Whether this owner manages the object. Other owners only affect garbage collection.
        pub controller: bool,
    }
}
