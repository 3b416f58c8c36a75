//! Request metadata by which a caller declares that it relays another system's data. It only reduces the caller's rights.

use tonic::metadata::{MetadataMap, MetadataValue};

use crate::state::IMPORT_SOURCE_MAX;

const SOURCE_HEADER: &str = "mintmark-import-source-bin";
const ALLOW_ROLES_HEADER: &str = "mintmark-import-allow-roles";

/// The import that a request is part of.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// Names the server that the data comes from; empty for files.
    pub source: String,
    /// Whether imported entries may lead to roles and secrets.
    pub allow_roles: bool,
}

impl Import {
    /// Returns `None` for an ordinary request. An unusable source counts as empty, so the limits still apply.
    #[must_use]
    pub fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        let source = metadata.get_bin(SOURCE_HEADER)?.to_bytes().ok();
        let source = source.filter(|bytes| bytes.len() <= IMPORT_SOURCE_MAX);
        let source = source.and_then(|bytes| String::from_utf8(bytes.to_vec()).ok());
        Some(Self {
            source: source.unwrap_or_default(),
            allow_roles: metadata.contains_key(ALLOW_ROLES_HEADER),
        })
    }

    /// Marks a request as part of this import.
    pub fn add_to(&self, metadata: &mut MetadataMap) {
        let source = MetadataValue::from_bytes(self.source.as_bytes());
        metadata.insert_bin(SOURCE_HEADER, source);
        if self.allow_roles {
            metadata.insert(ALLOW_ROLES_HEADER, MetadataValue::from_static("yes"));
        }
    }
}
