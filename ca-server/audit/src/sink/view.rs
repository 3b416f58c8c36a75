//! Formats records for a sink, optionally filtering by action and replacing SPIFFE IDs with commitments.
//!
//! Each record includes its log origin and index, so that receivers can deduplicate. A hidden SPIFFE ID maps to the
//! same replacement throughout a log, regardless of which server sends the record. Other fields that could reveal the
//! ID are also hidden (`mintmark_events::document`).

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac;
use mintmark_events::action::matches_action_pattern;
use mintmark_events::document::{HIDDEN_ID_PREFIX, LeafDocument};
use mintmark_identity::clock::Timestamp;
use mintmark_signer::KeyringError;
use mintmark_state::{DECISION_ACCEPTED, DECISION_DENIED};
use serde::Serialize;

use super::{SinkError, SinkLeaf};

/// Hex digits in a commitment (128 bits).
const HIDDEN_DIGITS: usize = 32;
/// Prefixes of the names to hide: SPIFFE IDs, and the hashes that stand in for overlong SPIFFE IDs.
const ID_PREFIXES: [&str; 2] = ["spiffe://", "sha256:"];

/// Selects events by action. `entry.*` matches all actions that start with `entry.`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ActionFilter {
    /// Actions to include; all if empty.
    pub only: Vec<String>,
    /// Actions to exclude.
    pub except: Vec<String>,
}

impl ActionFilter {
    /// Returns true if events with this action pass the filter.
    #[must_use]
    pub fn allows(&self, action: &str) -> bool {
        let is_in = |list: &[String]| {
            list.iter()
                .any(|pattern| matches_action_pattern(pattern, action))
        };
        (self.only.is_empty() || is_in(&self.only)) && !is_in(&self.except)
    }
}

/// Provides an HMAC key that is known only to the servers and does not change unless the log's origin changes.
#[derive(Clone)]
pub struct IdHidingSecret(Arc<dyn Fn() -> Result<hmac::Key, KeyringError> + Send + Sync>);

impl IdHidingSecret {
    /// Wraps `read`, which is called whenever the secret is needed.
    #[must_use]
    pub fn new(read: impl Fn() -> Result<hmac::Key, KeyringError> + Send + Sync + 'static) -> Self {
        Self(Arc::new(read))
    }
}

impl fmt::Debug for IdHidingSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogSecret(..)")
    }
}

/// A sink's filtering and redaction settings.
#[derive(Debug, Clone, Default)]
pub struct SinkRecordFormatter {
    /// The actions whose events are sent.
    pub actions: ActionFilter,
    /// If set, SPIFFE IDs are hidden using this secret.
    pub id_hiding_secret: Option<IdHidingSecret>,
}

/// An event formatted for delivery.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkRecord {
    /// The leaf's index in the log.
    pub index: u64,
    /// The RFC 3339 timestamp for the transport protocol.
    pub time: String,
    pub action: String,
    /// Whether the event records a denial.
    pub is_denied: bool,
    /// The JSON document, on one line.
    pub json: String,
}

/// A document together with its log's origin.
#[derive(Serialize)]
struct NamedDocument<'a> {
    log: &'a str,
    #[serde(flatten)]
    leaf: &'a LeafDocument,
}

/// The document sent in place of an event that the receiver rejects.
#[derive(Serialize)]
struct Placeholder<'a> {
    log: &'a str,
    index: u64,
    time: &'a str,
    action: &'a str,
    decision: &'a str,
    omitted: &'a str,
}

impl SinkRecordFormatter {
    /// Formats the leaves that pass the filter.
    ///
    /// # Errors
    /// If IDs must be hidden and this server cannot read the key.
    pub fn format_records(
        &self,
        leaves: Vec<SinkLeaf>,
        log_origin: &str,
    ) -> Result<Vec<SinkRecord>, SinkError> {
        let passing = |leaf: &SinkLeaf| self.actions.allows(leaf.document.action());
        let mut leaves = leaves.into_iter().filter(passing).peekable();
        if leaves.peek().is_none() {
            return Ok(Vec::new());
        }
        let commitments = self
            .id_hiding_secret
            .as_ref()
            .map(IdHider::new)
            .transpose()?;
        leaves
            .map(|leaf| record(leaf.document, log_origin, commitments.as_ref()))
            .collect()
    }
}

fn record(
    mut document: LeafDocument,
    log: &str,
    commitments: Option<&IdHider>,
) -> Result<SinkRecord, SinkError> {
    if let Some(commitments) = commitments {
        // The origin starts with the trust domain.
        let trust_domain = log.split('/').next().unwrap_or_default();
        document.hide_spiffe_ids(
            trust_domain,
            |digits| commitments.digits(digits),
            |name| commitments.name(name),
        );
    }
    let named = NamedDocument {
        log,
        leaf: &document,
    };
    let json = serde_json::to_string(&named).map_err(|error| SinkError::Failed {
        resource: "a leaf's document".to_owned(),
        source: error.into(),
    })?;
    Ok(SinkRecord {
        index: document.index(),
        time: document.time().to_owned(),
        action: document.action().to_owned(),
        is_denied: document.is_denied(),
        json: match commitments {
            Some(commitments) => commitments.hide(&json),
            None => json,
        },
    })
}

impl SinkRecord {
    /// Returns a copy with `now` as its transport timestamp, for receivers that reject old records. The document keeps
    /// the original time.
    #[must_use]
    pub fn with_send_time(&self, now: Timestamp) -> Self {
        Self {
            time: now.to_string(),
            ..self.clone()
        }
    }

    /// Returns a placeholder with only server-generated fields, for a receiver that rejects the event itself.
    #[must_use]
    pub fn placeholder(&self, log_origin: &str, now: Timestamp) -> Self {
        let placeholder = Placeholder {
            log: log_origin,
            index: self.index,
            time: &self.time,
            action: &self.action,
            decision: if self.is_denied {
                DECISION_DENIED
            } else {
                DECISION_ACCEPTED
            },
            omitted: "the receiver refused the whole leaf",
        };
        Self {
            // Serializing strings and a number cannot fail.
            json: serde_json::to_string(&placeholder).unwrap_or_default(),
            ..self.with_send_time(now)
        }
    }
}

/// Computes keyed commitments to names.
struct IdHider(hmac::Key);

impl IdHider {
    fn new(secret: &IdHidingSecret) -> Result<Self, SinkError> {
        let key = (secret.0)().map_err(|error| SinkError::Failed {
            resource: "the key for masking SPIFFE IDs".to_owned(),
            source: error.into(),
        })?;
        Ok(Self(key))
    }

    /// Returns a commitment with the length of a hex SHA-256 hash.
    fn digits(&self, text: &str) -> String {
        hex::encode(hmac::sign(&self.0, text.as_bytes()))
    }

    /// Returns the replacement for a name.
    fn name(&self, name: &str) -> String {
        let digits = self.digits(name);
        format!(
            "{HIDDEN_ID_PREFIX}{}",
            digits.get(..HIDDEN_DIGITS).unwrap_or(&digits)
        )
    }

    /// Replaces all names in a JSON text. A name ends at a quote, backslash, space or comma.
    fn hide(&self, json: &str) -> String {
        let mut hidden = String::with_capacity(json.len());
        let mut rest = json;
        while let Some(at) = ID_PREFIXES.iter().filter_map(|name| rest.find(name)).min() {
            let (before, name) = rest.split_at(at);
            let end = name.find(['"', '\\', ' ', ',']).unwrap_or(name.len());
            let (name, after) = name.split_at(end);
            hidden.push_str(before);
            hidden.push_str(&self.name(name));
            rest = after;
        }
        hidden.push_str(rest);
        hidden
    }
}

#[cfg(test)]
mod tests;
