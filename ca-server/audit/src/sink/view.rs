//! What a sink shows of the log: all actions or some, SPIFFE IDs or commitments to them.
//!
//! Always: a record names the log and the leaf, so that whoever gets it twice can tell; a hidden SPIFFE ID is the same text
//! in every record of one log, whichever server wrote it; whatever else would tell of a hidden ID is hidden with it.
//!
//! Not here: what that is in a leaf's document (`crate::document`).

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::hmac;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::secret::SecretBytes;
use mintmark_state::{DECISION_ACCEPTED, DECISION_DENIED};
use mintmark_vault::keyring::KeyringError;
use serde::Serialize;

use super::{SinkError, SinkLeaf};
use crate::document::LeafDocument;

/// What the key of the commitments is derived for.
const PURPOSE: &[u8] = b"mintmark: SPIFFE IDs hidden in copies of the audit log";
/// Begins what stands for a name.
pub const HIDDEN_ID_PREFIX: &str = "hidden:";
/// Digits of a commitment: 128 bits.
const HIDDEN_DIGITS: usize = 32;
/// What begins a name in a leaf: a SPIFFE ID, or the hash of one that was too long.
const ID_PREFIXES: [&str; 2] = ["spiffe://", "sha256:"];

/// Which leaves a sink gets, by their action. `entry.*` stands for all actions that begin with `entry.`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ActionFilter {
    /// Only these; all if the list is empty.
    pub only: Vec<String>,
    /// But not these.
    pub except: Vec<String>,
}

impl ActionFilter {
    /// Whether leaves of this action pass.
    #[must_use]
    pub fn allows(&self, action: &str) -> bool {
        let is_in = |list: &[String]| {
            list.iter()
                .any(|pattern| matches_action_pattern(pattern, action))
        };
        (self.only.is_empty() || is_in(&self.only)) && !is_in(&self.except)
    }
}

/// Whether an action is meant by its name, or by the beginning of some with a star.
#[must_use]
pub fn matches_action_pattern(pattern: &str, action: &str) -> bool {
    match pattern.strip_suffix('*') {
        Some(beginning) => action.starts_with(beginning),
        None => action == pattern,
    }
}

/// Gives a secret that all servers have and nobody else, as long as the log has its name.
#[derive(Clone)]
pub struct IdHidingSecret(Arc<dyn Fn() -> Result<SecretBytes, KeyringError> + Send + Sync>);

impl IdHidingSecret {
    /// Reads the secret with `read` whenever it is needed.
    #[must_use]
    pub fn new(
        read: impl Fn() -> Result<SecretBytes, KeyringError> + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(read))
    }
}

impl fmt::Debug for IdHidingSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LogSecret(..)")
    }
}

/// What a sink shows.
#[derive(Debug, Clone, Default)]
pub struct SinkRecordFormatter {
    /// Actions whose leaves are sent.
    pub actions: ActionFilter,
    /// Hides SPIFFE IDs with this.
    pub id_hiding_secret: Option<IdHidingSecret>,
}

/// A leaf as it goes out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkRecord {
    /// Where the leaf stands.
    pub index: u64,
    /// When it happened, as the protocol has it: RFC 3339.
    pub time: String,
    pub action: String,
    /// Whether it was refused.
    pub is_denied: bool,
    /// The document, JSON on one line.
    pub json: String,
}

/// A document with the name of its log.
#[derive(Serialize)]
struct NamedDocument<'a> {
    log: &'a str,
    #[serde(flatten)]
    leaf: &'a LeafDocument,
}

/// What goes out in the place of a leaf that a receiver refuses.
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
    /// The records of those leaves of `log_origin` that the sink gets.
    ///
    /// # Errors
    /// When names are to be hidden and this server does not have the key.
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
            .map(IdHider::derive)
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
        // The log is called after the trust domain.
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
    /// The same as if it had happened when it is sent, for a receiver that refuses what is old. The document still has the
    /// leaf's time.
    #[must_use]
    pub fn with_send_time(&self, now: Timestamp) -> Self {
        Self {
            time: now.to_string(),
            ..self.clone()
        }
    }

    /// Says only that there is such a leaf, in words of ours, for a receiver that does not take the leaf itself.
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
            // Texts and a number: this cannot fail.
            json: serde_json::to_string(&placeholder).unwrap_or_default(),
            ..self.with_send_time(now)
        }
    }
}

/// Makes what stands for names.
struct IdHider(hmac::Key);

impl IdHider {
    fn derive(secret: &IdHidingSecret) -> Result<Self, SinkError> {
        let secret = (secret.0)().map_err(|error| SinkError::Failed {
            resource: "the key that hides SPIFFE IDs".to_owned(),
            source: error.into(),
        })?;
        let secret = hmac::Key::new(hmac::HMAC_SHA256, secret.expose());
        let key = hmac::sign(&secret, PURPOSE);
        Ok(Self(hmac::Key::new(hmac::HMAC_SHA256, key.as_ref())))
    }

    /// As long as a SHA-256 in hexadecimal digits.
    fn digits(&self, text: &str) -> String {
        hex::encode(hmac::sign(&self.0, text.as_bytes()))
    }

    /// What stands for a name.
    fn name(&self, name: &str) -> String {
        let digits = self.digits(name);
        format!(
            "{HIDDEN_ID_PREFIX}{}",
            digits.get(..HIDDEN_DIGITS).unwrap_or(&digits)
        )
    }

    /// A JSON text with all names replaced. A name ends where its string does, or before other words in it.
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
