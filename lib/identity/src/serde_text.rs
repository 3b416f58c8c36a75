//! Serde implementations that serialize with `Display` and deserialize with `FromStr`, so deserialized values are
//! always validated.

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

macro_rules! serde_as_text {
    ($($type:ty),*) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.collect_str(self)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                let text = String::deserialize(deserializer)?;
                text.parse().map_err(D::Error::custom)
            }
        }
    )*};
}

serde_as_text! {
    crate::clock::Timestamp,
    crate::entry::EntryId,
    crate::scope::Scope,
    crate::selector::Selector,
    crate::spiffe_id::SpiffeId,
    crate::trust_domain::TrustDomain
}
