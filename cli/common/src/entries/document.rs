//! The JSON and YAML representation of a registration entry.
//!
//! Input and output have the same shape, so the output of `entry list -o json` can be edited and passed back in. See
//! `entries_file` for whole files and `selector_document` for selectors.

mod entries_file;
mod selector_document;

use std::time::Duration;

use crate::duration::format_duration;
use crate::output::Record;
use crate::record;
use crate::spiffe_id::{spiffe_id_from_wire, spiffe_id_to_wire};
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{FixedClaims, FixedSubject, KeyType};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::spire::types;
use serde::{Deserialize, Serialize};

pub use self::entries_file::parse_entries;
pub use self::selector_document::SelectorDocument;
use self::selector_document::deserialize_selectors;
use super::field_formats;
use super::field_formats::{ExpiryTime, null_as_default};

/// A registration entry. Empty fields are treated as absent, and field names match the flags.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntryDocument {
    /// Entry ID. The server generates one if it is empty.
    #[serde(default, alias = "entry_id", deserialize_with = "null_as_default")]
    pub id: String,
    /// The identity to issue.
    #[serde(deserialize_with = "field_formats::deserialize_spiffe_id")]
    pub spiffe_id: String,
    /// The agent, node alias or server authorized to serve the entry.
    #[serde(deserialize_with = "field_formats::deserialize_spiffe_id")]
    pub parent_id: String,
    /// Selectors for the entry. A workload must match all of them.
    #[serde(alias = "selector", deserialize_with = "deserialize_selectors")]
    pub selectors: Vec<SelectorDocument>,
    /// X.509-SVID TTL, in seconds or as `10m`. 0 selects the cluster default.
    #[serde(
        default,
        alias = "ttl",
        deserialize_with = "field_formats::deserialize_ttl"
    )]
    pub x509_svid_ttl: u32,
    /// JWT-SVID TTL, in seconds or as `10m`. 0 selects the cluster default.
    #[serde(default, deserialize_with = "field_formats::deserialize_ttl")]
    pub jwt_svid_ttl: u32,
    /// Trust domains whose bundles the workload receives.
    #[serde(default, deserialize_with = "null_as_default")]
    pub federates_with: Vec<String>,
    /// Whether the identity may administer the cluster.
    #[serde(default, deserialize_with = "null_as_default")]
    pub admin: bool,
    /// SPIRE's flag for the identity of a downstream cluster.
    #[serde(default, deserialize_with = "null_as_default")]
    pub downstream: bool,
    /// DNS names of the X.509-SVID.
    #[serde(default, alias = "dns_name", deserialize_with = "null_as_default")]
    pub dns_names: Vec<String>,
    /// Distinguishes between the SVIDs of one workload.
    #[serde(default, deserialize_with = "null_as_default")]
    pub hint: String,
    /// SPIRE's flag for an SVID that is stored instead of served. Mintmark agents do not serve it.
    #[serde(default, deserialize_with = "null_as_default")]
    pub store_svid: bool,
    /// When the entry expires, as a date or a Unix timestamp in seconds. 0 means never.
    #[serde(default, alias = "entry_expiry")]
    pub expires_at: ExpiryTime,
    /// Whether the agent fetches the SVID only on demand.
    #[serde(default, deserialize_with = "null_as_default")]
    pub disable_x509_svid_prefetch: bool,
    /// Whether JWT-SVIDs carry a `jti` claim.
    #[serde(default, deserialize_with = "null_as_default")]
    pub jwt_svid_include_jti: bool,
    /// Key type of the X.509-SVID, or empty for the default. This field and the next three are omitted by default,
    /// because older releases reject files that contain them.
    #[serde(
        default,
        skip_serializing_if = "String::is_empty",
        deserialize_with = "field_formats::deserialize_key_type"
    )]
    pub key_type: String,
    /// Whether the workload receives only ML-DSA roots.
    #[serde(
        default,
        skip_serializing_if = "std::ops::Not::not",
        deserialize_with = "null_as_default"
    )]
    pub require_post_quantum: bool,
    /// Additional claims of JWT-SVIDs.
    #[serde(
        default,
        alias = "jwt_claim",
        skip_serializing_if = "FixedClaims::is_empty"
    )]
    pub jwt_claims: FixedClaims,
    /// The organisation and unit of the X.509-SVID.
    #[serde(default, skip_serializing_if = "FixedSubject::is_empty")]
    pub subject: FixedSubject,
    /// The owner that the cluster has recorded. Files specify it once, for all of their entries.
    #[serde(skip)]
    pub owner: String,
    /// Revision number, which increases with each change and starts higher than the revision of any deleted entry. If a
    /// file specifies a revision, applying it cannot overwrite a later change.
    #[serde(default, deserialize_with = "field_formats::deserialize_number")]
    pub revision: i64,
    /// SPIRE's revision counter, which Mintmark does not use. Ignored on input.
    #[serde(
        default,
        skip_serializing,
        deserialize_with = "field_formats::deserialize_number"
    )]
    pub revision_number: i64,
    /// Creation time as a Unix timestamp in seconds. Ignored on input.
    #[serde(default, deserialize_with = "field_formats::deserialize_number")]
    pub created_at: i64,
    /// The object that contains `disable_x509_svid_prefetch` and `jwt_svid_include_jti` in SPIRE's exports.
    #[serde(default, skip_serializing)]
    pub additional_attributes: Option<AttributesDocument>,
}

/// Fields that SPIRE nests in a separate object.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AttributesDocument {
    /// Whether the agent fetches the SVID only on demand.
    pub disable_x509_svid_prefetch: bool,
    /// Whether JWT-SVIDs carry a `jti` claim.
    pub jwt_svid_include_jti: bool,
}

/// Converts `spiffe://example.org` to `example.org`. Invalid input is passed through for the server to reject.
fn domain_name(text: &str) -> String {
    let domain = TrustDomain::from_id_or_name(text);
    domain.map_or_else(|_| text.to_owned(), |domain| domain.to_string())
}

impl EntryDocument {
    /// Converts the entry to its wire form and performs client-side validation.
    pub fn to_wire(&self) -> Result<types::Entry, Failure> {
        let more = self.additional_attributes.unwrap_or_default();
        let selectors = self.selectors.iter().map(SelectorDocument::to_wire);
        let selectors = selectors.collect::<Result<_, _>>()?;
        Ok(types::Entry {
            id: self.id.clone(),
            spiffe_id: Some(spiffe_id_to_wire("spiffe_id", &self.spiffe_id)?),
            parent_id: Some(spiffe_id_to_wire("parent_id", &self.parent_id)?),
            selectors,
            x509_svid_ttl: seconds("x509_svid_ttl", self.x509_svid_ttl)?,
            jwt_svid_ttl: seconds("jwt_svid_ttl", self.jwt_svid_ttl)?,
            // Normalize to the form that servers return.
            federates_with: self
                .federates_with
                .iter()
                .map(|one| domain_name(one))
                .collect(),
            admin: self.admin,
            downstream: self.downstream,
            expires_at: self.expires_at.0,
            dns_names: self.dns_names.clone(),
            store_svid: self.store_svid,
            hint: self.hint.clone(),
            // A dry run has no mask, and would leave the key type unchanged if this were empty.
            key_type: self.key_type_name().to_owned(),
            require_post_quantum: self.require_post_quantum,
            jwt_claims: Some(self.jwt_claims.as_str().to_owned()),
            subject: Some(self.subject.to_string()),
            owner: self.owner.clone(),
            additional_attributes: Some(types::entry::AdditionalAttributes {
                disable_x509_svid_prefetch: self.disable_x509_svid_prefetch
                    || more.disable_x509_svid_prefetch,
                jwt_svid_include_jti: self.jwt_svid_include_jti || more.jwt_svid_include_jti,
            }),
            ..types::Entry::default()
        })
    }

    /// Converts the entry for a full update that is conditional on `revision`, or unconditional if that is 0.
    pub fn to_wire_at_revision(&self, revision: i64) -> Result<types::Entry, Failure> {
        Ok(types::Entry {
            revision_number: revision,
            ..self.to_wire()?
        })
    }

    pub fn from_wire(entry: &types::Entry) -> Self {
        let id =
            |id: &Option<types::Spiffeid>| id.as_ref().map(spiffe_id_from_wire).unwrap_or_default();
        let attributes = entry.additional_attributes.unwrap_or_default();
        Self {
            id: entry.id.clone(),
            spiffe_id: id(&entry.spiffe_id),
            parent_id: id(&entry.parent_id),
            selectors: entry
                .selectors
                .iter()
                .map(|s| SelectorDocument::Text(format!("{}:{}", s.r#type, s.value)))
                .collect(),
            x509_svid_ttl: u32::try_from(entry.x509_svid_ttl).unwrap_or(0),
            jwt_svid_ttl: u32::try_from(entry.jwt_svid_ttl).unwrap_or(0),
            federates_with: entry.federates_with.clone(),
            admin: entry.admin,
            downstream: entry.downstream,
            dns_names: entry.dns_names.clone(),
            hint: entry.hint.clone(),
            store_svid: entry.store_svid,
            expires_at: ExpiryTime(entry.expires_at),
            revision: entry.revision_number,
            revision_number: 0,
            created_at: entry.created_at,
            disable_x509_svid_prefetch: attributes.disable_x509_svid_prefetch,
            jwt_svid_include_jti: attributes.jwt_svid_include_jti,
            key_type: KeyType::from_field(&entry.key_type)
                .map_or(entry.key_type.as_str(), |known| known.as_field())
                .to_owned(),
            require_post_quantum: entry.require_post_quantum,
            jwt_claims: entry.jwt_claims().parse().unwrap_or_default(),
            subject: entry.subject().parse().unwrap_or_default(),
            owner: entry.owner.clone(),
            additional_attributes: None,
        }
    }

    /// Returns the key type, including the default.
    pub fn key_type_name(&self) -> &str {
        match self.key_type.as_str() {
            "" => KeyType::default().as_str(),
            name => name,
        }
    }

    pub fn selector_texts(&self) -> Vec<String> {
        self.selectors.iter().map(ToString::to_string).collect()
    }

    /// Formats the ID, selectors and parent on one line, to distinguish entries that have the same SPIFFE ID.
    pub fn parent_and_selectors_line(&self) -> String {
        let selectors = self.selector_texts().join(", ");
        format!("{}  {selectors}  below {}", self.id, self.parent_id)
    }

    pub fn describe(&self) -> Record {
        let yes = |is_set: bool| is_set.then_some("yes");
        let expires = Some(self.expires_at.0).filter(|seconds| *seconds != 0);
        record! {
            _: self => flatten;
            _: self.id => column("ID"), label("id"), short_ids;
            _: self.spiffe_id => column("SPIFFE ID"), label("spiffe id");
            _: self.parent_id => label("parent id"), parent_name;
            _: self.selector_texts() => column("SELECTORS"), label("selectors");
            _: self.parent_id => column("PARENT"), parent_name;
            // Add an explanation, since users may expect a new entry to start at revision 1.
            _: format!("{}, increases with each change", self.revision) => label("revision");
            _: ttl(self.x509_svid_ttl) => wide("X509 TTL"), label("x509 ttl");
            _: ttl(self.jwt_svid_ttl) => wide("JWT TTL"), label("jwt ttl");
            _: self.key_type => optional_label("key type");
            _: yes(self.require_post_quantum) => optional_label("require post-quantum");
            _: self.revision => wide("REVISION");
            _: Timestamp::from_unix_secs(self.created_at) => wide("CREATED"), label("created");
            _: self.key_type_name() => wide("KEY TYPE");
            _: expires.map(Timestamp::from_unix_secs) => optional_label("expires");
            _: self.dns_names => optional_label("dns names");
            _: self.subject => optional_label("subject");
            _: self.jwt_claims.to_lines() => optional_label("jwt claims");
            _: self.federates_with => optional_label("federates with");
            _: self.hint => optional_label("hint");
            _: self.owner => optional_label("owner");
            _: yes(self.admin) => optional_label("admin");
            _: yes(self.downstream) => optional_label("downstream");
            _: yes(self.store_svid) => optional_label("store svid");
            _: yes(self.disable_x509_svid_prefetch) => optional_label("no prefetch");
            _: yes(self.jwt_svid_include_jti) => optional_label("jwt with jti");
        }
    }
}

fn seconds(field: &str, value: u32) -> Result<i32, Failure> {
    i32::try_from(value).map_err(|e| {
        Failure::new(code::TTL_TOO_LONG, format!("{field} is too long")).with_cause(&e)
    })
}

fn ttl(seconds: u32) -> String {
    if seconds == 0 {
        "default".to_owned()
    } else {
        format_duration(Duration::from_secs(seconds.into()))
    }
}

#[cfg(test)]
mod tests;
