//! The JSON representation of an audit event, as printed by `mintmark audit tail -o json` and sent to sinks.
//!
//! Times are RFC 3339 in UTC, bytes are lowercase hex, and fields that do not apply are omitted. The tree hashes the
//! canonical protobuf encoding rather than the JSON, but the conversion is lossless, so the leaves and the tree can be
//! recomputed from the documents alone.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::OPERATOR_PREFIX;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::leaf::DECISION_DENIED;
use prost::Message as _;
use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Prefix of a name that a sink has replaced with a commitment.
pub const HIDDEN_ID_PREFIX: &str = "hidden:";

const SUMMARY_SUFFIX: &str = " more within a minute)";

/// Formats the reason for an event that summarizes repeated denials.
#[must_use]
pub fn summary_reason(reason: &str, repeats: u64) -> String {
    format!("{reason} ({repeats}{SUMMARY_SUFFIX}")
}

/// Returns the number in a [`summary_reason`].
pub(crate) fn repeats_in(reason: &str) -> Option<u64> {
    let (_, number) = reason.strip_suffix(SUMMARY_SUFFIX)?.rsplit_once('(')?;
    number.parse().ok()
}

/// An error decoding an audit leaf.
#[derive(Debug, Error)]
pub enum DocumentError {
    /// The bytes are not a valid leaf.
    #[error("cannot decode audit event {index}")]
    NotALeaf {
        index: u64,
        source: prost::DecodeError,
    },
    /// The leaf's index does not match its position.
    #[error("audit event {index} has the wrong index {claimed_index}")]
    WrongIndex {
        index: u64,
        /// Index that the leaf claims.
        claimed_index: u64,
    },
    /// The bytes decode to a leaf, but are not its canonical encoding.
    #[error("audit event {index} is not in canonical form")]
    NotCanonical { index: u64 },
}

/// Decodes the leaf at `index`.
///
/// # Errors
/// Fails if the bytes are not a valid leaf, have a different index, or are not canonically encoded.
pub fn decode_leaf_at(index: u64, bytes: &[u8]) -> Result<wire::Leaf, DocumentError> {
    let leaf =
        wire::Leaf::decode(bytes).map_err(|source| DocumentError::NotALeaf { index, source })?;
    if leaf.index != index {
        return Err(DocumentError::WrongIndex {
            index,
            claimed_index: leaf.index,
        });
    }
    if leaf.encode_to_vec() != bytes || !leaf.newer_encoding.is_empty() {
        return Err(DocumentError::NotCanonical { index });
    }
    Ok(leaf)
}

/// An audit leaf as a JSON document.
#[derive(Debug, Serialize)]
pub struct LeafDocument {
    version: u32,
    index: u64,
    log_index: u64,
    time: String,
    actor: String,
    action: String,
    subject: String,
    decision: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// The number of denials that this event summarizes. It is derived from `reason`, so that a SIEM can compare it.
    #[serde(skip_serializing_if = "Option::is_none")]
    repeats: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    issuance: Option<IssuanceDocument>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attestation: Option<AttestationDocument>,
    #[serde(skip_serializing_if = "Option::is_none")]
    entry: Option<EntryDocument>,
    #[serde(skip_serializing_if = "Option::is_none")]
    authority: Option<AuthorityDocument>,
    #[serde(skip_serializing_if = "String::is_empty")]
    request_sha256: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<String>,
    /// For an erased leaf, its hash in the tree.
    #[serde(skip_serializing_if = "String::is_empty")]
    erased_sha256: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    grant: Option<GrantDocument>,
    #[serde(skip_serializing_if = "Option::is_none")]
    approval: Option<ApprovalDocument>,
    #[serde(skip_serializing_if = "Option::is_none")]
    federation: Option<FederationDocument>,
    #[serde(skip_serializing_if = "Option::is_none")]
    change: Option<ChangeDocument>,
    /// The whole leaf, if a newer release wrote it and the fields above are incomplete.
    #[serde(skip_serializing_if = "String::is_empty")]
    newer_encoding: String,
}

/// The before-and-after diff of an audit event.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeDocument {
    fields: Vec<FieldDocument>,
    #[serde(skip_serializing_if = "is_zero")]
    governed: bool,
    #[serde(skip_serializing_if = "is_zero")]
    continuations: u32,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct FieldDocument {
    field: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    before: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    after: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    unchanged: Vec<String>,
    #[serde(skip_serializing_if = "is_zero")]
    split: bool,
}

impl FieldDocument {
    /// Returns true for fields that cannot contain identifying information. All other fields are hidden, including any
    /// added in the future.
    fn is_anonymous(&self) -> bool {
        let plain = [
            "admin",
            "downstream",
            "expires_at",
            "role",
            "until",
            "review_by",
        ];
        plain.contains(&self.field.as_str()) || self.field.ends_with("_seconds")
    }
}

#[derive(Debug, Serialize)]
struct IssuanceDocument {
    kind: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    serial: String,
    svid_hash: String,
    authority_id: String,
    not_before: String,
    not_after: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    spki_sha256: String,
    basis: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    entry_id: String,
    #[serde(skip_serializing_if = "is_zero")]
    entry_revision: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    agent: String,
    profile_version: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    audience_sha256: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    on_behalf_of: String,
}

#[derive(Debug, Serialize)]
struct AttestationDocument {
    method: String,
    spki_sha256: String,
    evidence_sha256: String,
    selectors: u32,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    shown: Vec<String>,
    #[serde(skip_serializing_if = "String::is_empty")]
    token_id: String,
}

#[derive(Debug, Serialize)]
struct EntryDocument {
    entry_id: String,
    revision: u64,
    spiffe_id: String,
    parent_id: String,
    entry_sha256: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    selectors: Vec<String>,
    #[serde(skip_serializing_if = "is_zero")]
    selector_count: u32,
}

#[derive(Debug, Serialize)]
struct AuthorityDocument {
    authority_id: String,
    kind: String,
    from: String,
    to: String,
    public_key_sha256: String,
    bundle_sequence: u64,
}

#[derive(Debug, Serialize)]
struct GrantDocument {
    role: String,
    scope: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    review_by: Option<String>,
    grant_sha256: String,
}

#[derive(Debug, Serialize)]
struct ApprovalDocument {
    #[serde(skip_serializing_if = "String::is_empty")]
    request: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    action: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    action_sha256: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    public_key: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    signature: String,
}

#[derive(Debug, Serialize)]
struct FederationDocument {
    #[serde(skip_serializing_if = "String::is_empty")]
    url: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    endpoint_id: String,
    #[serde(skip_serializing_if = "is_zero")]
    sequence: u64,
    #[serde(skip_serializing_if = "String::is_empty")]
    bundle_sha256: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    redirects: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    authority_hashes: Vec<String>,
}

fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn time(millis: i64) -> String {
    Timestamp::from_unix_millis(millis).to_string()
}

impl LeafDocument {
    /// Decodes the leaf at `index` into a document.
    ///
    /// # Errors
    /// As for [`decode_leaf_at`].
    pub fn decode(index: u64, bytes: &[u8]) -> Result<Self, DocumentError> {
        decode_leaf_at(index, bytes).map(Into::into)
    }

    #[must_use]
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Returns the index of the command in the Raft log.
    #[must_use]
    pub fn log_index(&self) -> u64 {
        self.log_index
    }

    /// Returns the time of the event as RFC 3339.
    #[must_use]
    pub fn time(&self) -> &str {
        &self.time
    }

    #[must_use]
    pub fn action(&self) -> &str {
        &self.action
    }

    /// Returns true if the event records a denial.
    #[must_use]
    pub fn is_denied(&self) -> bool {
        self.decision == DECISION_DENIED
    }

    /// Redacts every field that could reveal or confirm a hidden SPIFFE ID, other than the ID itself. This includes
    /// hashes and serial numbers, which also appear in SVIDs or can be computed for a guessed ID, and names that are
    /// part of an ID or resemble an ID. With these fields removed, a guess cannot be checked against the leaf hash,
    /// provided that the leaf contains some random data.
    pub fn hide_spiffe_ids(
        &mut self,
        trust_domain: &str,
        hide_hash_or_serial: impl Fn(&str) -> String,
        hide_name: impl Fn(&str) -> String,
    ) {
        // An operator or key ID is the last segment of a SPIFFE ID that appears as the actor of other events.
        let mut kinds = ["operator/", "key/"].iter();
        if let Some(id) = kinds.find_map(|kind| self.subject.strip_prefix(kind)) {
            self.subject = hide_name(&format!("spiffe://{trust_domain}{OPERATOR_PREFIX}{id}"));
        }
        let mut numbers = vec![&mut self.request_sha256, &mut self.erased_sha256];
        let mut names = Vec::new();
        // Secrets are often named after their consumers, and agents after their instances and TPMs.
        if ["entry.", "secret.", "instance.", "tpm."]
            .iter()
            .any(|kind| self.action.starts_with(kind))
        {
            names.push(&mut self.subject);
        }
        if let Some(part) = &mut self.issuance {
            numbers.extend([&mut part.serial, &mut part.svid_hash]);
            numbers.extend([&mut part.spki_sha256, &mut part.audience_sha256]);
            names.push(&mut part.entry_id);
        }
        if let Some(part) = &mut self.attestation {
            numbers.extend([&mut part.spki_sha256, &mut part.evidence_sha256]);
            names.extend(&mut part.shown);
            names.push(&mut part.token_id);
        }
        if let Some(part) = &mut self.entry {
            numbers.push(&mut part.entry_sha256);
            names.push(&mut part.entry_id);
            // Selectors often resemble the identity, as in k8s:sa:payroll.
            names.extend(&mut part.selectors);
        }
        if let Some(part) = &mut self.grant {
            numbers.push(&mut part.grant_sha256);
            names.extend(Some(&mut part.scope).filter(|scope| scope.as_str() != "/"));
        }
        if let Some(part) = &mut self.approval {
            numbers.extend([&mut part.action_sha256, &mut part.public_key]);
            numbers.push(&mut part.signature);
            names.push(&mut part.subject);
        }
        let fields = self.change.iter_mut().flat_map(|part| &mut part.fields);
        for field in fields.filter(|field| !field.is_anonymous()) {
            names.extend(field.before.iter_mut().chain(&mut field.after));
            names.extend(&mut field.unchanged);
        }
        for text in numbers.into_iter().filter(|text| !text.is_empty()) {
            *text = hide_hash_or_serial(text);
        }
        for text in names.into_iter().filter(|text| !text.is_empty()) {
            *text = hide_name(text);
        }
    }
}

impl From<wire::Leaf> for LeafDocument {
    fn from(leaf: wire::Leaf) -> Self {
        Self {
            version: leaf.version,
            index: leaf.index,
            log_index: leaf.log_index,
            time: time(leaf.time_ms),
            actor: leaf.actor,
            action: leaf.action,
            subject: leaf.subject,
            decision: leaf.decision,
            repeats: repeats_in(&leaf.reason),
            reason: leaf.reason,
            issuance: leaf.issuance.map(Into::into),
            attestation: leaf.attestation.map(Into::into),
            entry: leaf.entry.map(Into::into),
            authority: leaf.authority.map(Into::into),
            request_sha256: hex::encode(leaf.request_sha256),
            missing: leaf.missing,
            erased_sha256: hex::encode(leaf.erased_sha256),
            grant: leaf.grant.map(Into::into),
            approval: leaf.approval.map(Into::into),
            federation: leaf.federation.map(Into::into),
            change: leaf.change.map(Into::into),
            newer_encoding: hex::encode(leaf.newer_encoding),
        }
    }
}

impl From<wire::Change> for ChangeDocument {
    fn from(part: wire::Change) -> Self {
        let field = |one: wire::FieldChange| FieldDocument {
            field: one.field,
            before: one.before,
            after: one.after,
            unchanged: one.unchanged,
            split: one.split,
        };
        Self {
            fields: part.fields.into_iter().map(field).collect(),
            governed: part.governed,
            continuations: part.continuations,
        }
    }
}

impl From<ChangeDocument> for wire::Change {
    fn from(part: ChangeDocument) -> Self {
        let field = |one: FieldDocument| wire::FieldChange {
            field: one.field,
            before: one.before,
            after: one.after,
            unchanged: one.unchanged,
            split: one.split,
        };
        Self {
            fields: part.fields.into_iter().map(field).collect(),
            governed: part.governed,
            continuations: part.continuations,
            ..Self::default()
        }
    }
}

impl From<wire::Issuance> for IssuanceDocument {
    fn from(part: wire::Issuance) -> Self {
        Self {
            kind: part.kind,
            serial: hex::encode(part.serial),
            svid_hash: hex::encode(part.svid_hash),
            authority_id: part.authority_id,
            not_before: time(part.not_before_ms),
            not_after: time(part.not_after_ms),
            spki_sha256: hex::encode(part.spki_sha256),
            basis: part.basis,
            entry_id: part.entry_id,
            entry_revision: part.entry_revision,
            agent: part.agent,
            profile_version: part.profile_version,
            audience_sha256: hex::encode(part.audience_sha256),
            on_behalf_of: part.on_behalf_of,
        }
    }
}

impl From<wire::Attestation> for AttestationDocument {
    fn from(part: wire::Attestation) -> Self {
        Self {
            method: part.method,
            spki_sha256: hex::encode(part.spki_sha256),
            evidence_sha256: hex::encode(part.evidence_sha256),
            selectors: part.selectors,
            shown: part.shown,
            token_id: part.token_id,
        }
    }
}

impl From<wire::EntryChange> for EntryDocument {
    fn from(part: wire::EntryChange) -> Self {
        Self {
            entry_id: part.entry_id,
            revision: part.revision,
            spiffe_id: part.spiffe_id,
            parent_id: part.parent_id,
            entry_sha256: hex::encode(part.entry_sha256),
            selectors: part.selectors,
            selector_count: part.selector_count,
        }
    }
}

impl From<wire::AuthorityChange> for AuthorityDocument {
    fn from(part: wire::AuthorityChange) -> Self {
        Self {
            authority_id: part.authority_id,
            kind: part.kind,
            from: part.from,
            to: part.to,
            public_key_sha256: hex::encode(part.public_key_sha256),
            bundle_sequence: part.bundle_sequence,
        }
    }
}

impl From<wire::GrantChange> for GrantDocument {
    fn from(part: wire::GrantChange) -> Self {
        let end = |millis: i64| (millis != 0).then(|| time(millis));
        Self {
            role: part.role,
            scope: part.scope,
            until: end(part.until_ms),
            review_by: end(part.review_by_ms),
            grant_sha256: hex::encode(part.grant_sha256),
        }
    }
}

impl From<wire::ApprovalChange> for ApprovalDocument {
    fn from(part: wire::ApprovalChange) -> Self {
        Self {
            request: part.request,
            action: part.action,
            subject: part.subject,
            action_sha256: hex::encode(part.action_sha256),
            public_key: hex::encode(part.public_key),
            signature: hex::encode(part.signature),
        }
    }
}

impl From<wire::FederationChange> for FederationDocument {
    fn from(part: wire::FederationChange) -> Self {
        Self {
            url: part.url,
            endpoint_id: part.endpoint_id,
            sequence: part.sequence,
            bundle_sha256: hex::encode(part.bundle_sha256),
            redirects: part.redirects,
            authority_hashes: part.authority_hashes.iter().map(hex::encode).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    fn shown(leaf: &wire::Leaf) -> String {
        let document = LeafDocument::decode(leaf.index, &leaf.encode_to_vec()).unwrap();
        serde_json::to_string(&document).unwrap()
    }

    #[test]
    fn the_names_are_those_of_the_command_line() {
        let issuance = wire::Issuance {
            kind: "x509".into(),
            serial: vec![0x0a, 0xff],
            svid_hash: vec![1],
            authority_id: "ca".into(),
            not_before_ms: 1_000,
            not_after_ms: 61_000,
            basis: "entry".into(),
            entry_id: "web".into(),
            entry_revision: 2,
            profile_version: 1,
            ..wire::Issuance::default()
        };
        let leaf = wire::Leaf {
            version: 1,
            index: 7,
            log_index: 9,
            time_ms: 1_500,
            actor: "local".into(),
            action: "x509.issue".into(),
            subject: "spiffe://example.org/web".into(),
            decision: "accepted".into(),
            issuance: Some(issuance),
            request_sha256: vec![3],
            ..wire::Leaf::default()
        };
        assert_eq!(
            shown(&leaf),
            concat!(
                r#"{"version":1,"index":7,"log_index":9,"time":"1970-01-01T00:00:01.500Z","actor":"local","#,
                r#""action":"x509.issue","subject":"spiffe://example.org/web","#,
                r#""decision":"accepted","issuance":{"kind":"x509","serial":"0aff","#,
                r#""svid_hash":"01","authority_id":"ca","not_before":"1970-01-01T00:00:01Z","#,
                r#""not_after":"1970-01-01T00:01:01Z","basis":"entry","entry_id":"web","#,
                r#""entry_revision":2,"profile_version":1},"request_sha256":"03"}"#,
            )
        );
    }

    #[test]
    fn a_change_is_shown_field_by_field_and_hidden_with_the_ids() {
        let field = |name: &str, before: &str, after: &str| wire::FieldChange {
            field: name.into(),
            before: vec![before.into()],
            after: vec![after.into()],
            ..wire::FieldChange::default()
        };
        let change = wire::Change {
            fields: vec![
                field("dns_names", "old.example.org", "new.example.org"),
                field("x509_svid_ttl_seconds", "60", "600"),
            ],
            ..wire::Change::default()
        };
        let leaf = wire::Leaf {
            change: Some(change.clone()),
            ..wire::Leaf::default()
        };
        let json: serde_json::Value = serde_json::from_str(&shown(&leaf)).unwrap();
        assert_eq!(json["change"]["fields"][0]["after"][0], "new.example.org");
        let read: ChangeDocument = serde_json::from_value(json["change"].clone()).unwrap();
        assert_eq!(wire::Change::from(read), change);

        let mut document = LeafDocument::from(leaf);
        document.hide_spiffe_ids("example.org", |_| "0".into(), |_| "hidden".into());
        let hidden = serde_json::to_string(&document).unwrap();
        assert!(!hidden.contains("example.org"), "{hidden}");
        assert!(hidden.contains("600"), "{hidden}");
    }

    #[test]
    fn a_line_break_in_a_leaf_stays_inside_its_line() {
        let leaf = wire::Leaf {
            subject: "a\n{\"index\":8}".into(),
            ..wire::Leaf::default()
        };
        assert_eq!(shown(&leaf).lines().count(), 1);
    }

    #[test]
    fn other_bytes_and_other_places_are_refused() {
        let leaf = wire::Leaf {
            version: 1,
            index: 7,
            ..wire::Leaf::default()
        }
        .encode_to_vec();
        assert!(matches!(
            LeafDocument::decode(8, &leaf),
            Err(DocumentError::WrongIndex {
                index: 8,
                claimed_index: 7
            })
        ));
        assert!(matches!(
            LeafDocument::decode(7, &[0xff]),
            Err(DocumentError::NotALeaf { index: 7, .. })
        ));
        // Repeating field 1 decodes to the same leaf, but is not the encoding that was logged.
        let twice = [leaf.as_slice(), &[0x08, 0x01]].concat();
        assert!(matches!(
            LeafDocument::decode(7, &twice),
            Err(DocumentError::NotCanonical { index: 7 })
        ));
    }
}
