//! Stores command results so that a retried request gets its original result.
//!
//! An idempotency key belongs to exactly one request. Results are kept for 24 h, up to [`RESULTS_MAX`] results and
//! [`RESULT_BYTES_MAX`] bytes, and the oldest are evicted first. Issuance does not use idempotency keys, because each
//! retry is a new intent.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, Command, CommandResult, Refusal};
use mintmark_proto::mintmark::state::v1::{IdempotencyRecord, Snapshot};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::core::apply_context::ApplyContext;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;

/// How long a result is kept.
pub const RESULT_RETENTION: Duration = Duration::from_secs(24 * 3_600);

/// Maximum number of stored results.
pub const RESULTS_MAX: usize = 10_000;

/// Maximum total size of stored results in bytes. One result may hold a thousand entries.
pub const RESULT_BYTES_MAX: usize = 64 * 1024 * 1024;

pub(crate) type IdempotencyKey = [u8; 16];

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RememberedResults {
    by_key: BTreeMap<IdempotencyKey, RememberedResult>,
    by_expiry: BTreeSet<(i64, IdempotencyKey)>,
    bytes: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct RememberedResult {
    request_sha256: [u8; 32],
    result: Vec<u8>,
    expires_at_ms: i64,
}

/// The outcome of looking up a command's idempotency key.
pub(crate) enum IdempotencyLookup {
    Result(Box<CommandResult>),
    Key(Option<(IdempotencyKey, [u8; 32])>),
}

impl RememberedResults {
    /// Returns the result of the first command with this key, if there is one.
    fn find(
        &self,
        key: &IdempotencyKey,
        request_sha256: &[u8; 32],
        now: Timestamp,
    ) -> Decision<Option<CommandResult>> {
        let Some(record) = self.by_key.get(key) else {
            return Ok(None);
        };
        if record.expires_at_ms <= now.unix_millis() {
            return Ok(None);
        }
        if record.request_sha256 != *request_sha256 {
            let detail = "the idempotency key belongs to another request";
            return Err(CommandRefusal::new(Refusal::Conflict, detail));
        }
        let result = CommandResult::decode(&*record.result);
        Ok(result.ok().map(|result| CommandResult {
            replayed: true,
            ..result
        }))
    }

    pub(crate) fn remember(
        &mut self,
        key: IdempotencyKey,
        request_sha256: [u8; 32],
        result: &CommandResult,
        now: Timestamp,
    ) {
        let expires_at_ms = now.saturating_add(RESULT_RETENTION).unix_millis();
        let result = result.encode_to_vec();
        self.put(
            key,
            RememberedResult {
                request_sha256,
                result,
                expires_at_ms,
            },
        );
        while self.by_key.len() > RESULTS_MAX || self.bytes > RESULT_BYTES_MAX {
            let Some((_, oldest)) = self.by_expiry.first().copied() else {
                break;
            };
            self.forget(&oldest);
        }
    }

    /// Drops results that have expired at `now`.
    pub(super) fn prune(&mut self, now: Timestamp) {
        while let Some((at, key)) = self.by_expiry.first().copied() {
            if at > now.unix_millis() {
                break;
            }
            self.forget(&key);
        }
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = IdempotencyRecord> {
        self.by_key.iter().map(|(key, record)| IdempotencyRecord {
            key: key.to_vec(),
            request_sha256: record.request_sha256.to_vec(),
            result: record.result.clone(),
            expires_at_ms: record.expires_at_ms,
        })
    }

    /// Restores a record from [`RememberedResults::records`]. Returns false if it is malformed.
    fn insert_record(&mut self, record: &IdempotencyRecord) -> bool {
        let key = IdempotencyKey::try_from(&*record.key);
        let request = <[u8; 32]>::try_from(&*record.request_sha256);
        let (Ok(key), Ok(request_sha256)) = (key, request) else {
            return false;
        };
        let result = record.result.clone();
        self.put(
            key,
            RememberedResult {
                request_sha256,
                result,
                expires_at_ms: record.expires_at_ms,
            },
        );
        true
    }

    fn put(&mut self, key: IdempotencyKey, record: RememberedResult) {
        self.forget(&key);
        self.bytes = self.bytes.saturating_add(record.result.len());
        self.by_expiry.insert((record.expires_at_ms, key));
        self.by_key.insert(key, record);
    }

    fn forget(&mut self, key: &IdempotencyKey) {
        if let Some(record) = self.by_key.remove(key) {
            self.bytes = self.bytes.saturating_sub(record.result.len());
            self.by_expiry.remove(&(record.expires_at_ms, *key));
        }
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for record in &snapshot.idempotency {
            if !decoded.insert_record(record) {
                return Err(SnapshotError::InvalidRecord("idempotency record"));
            }
        }
        Ok(decoded)
    }

    /// Returns the result of an earlier command with the same idempotency key, or the key under which to store this
    /// command's result.
    pub(crate) fn remembered(
        &self,
        context: &ApplyContext<'_>,
        command: &Command,
        body: &Body,
    ) -> Decision<IdempotencyLookup> {
        if command.idempotency_key.is_empty() || matches!(body, Body::IssueBatch(_)) {
            return Ok(IdempotencyLookup::Key(None));
        }
        let Ok(key) = IdempotencyKey::try_from(&*command.idempotency_key) else {
            return Err(CommandRefusal::invalid(
                "the idempotency key must have 16 bytes",
            ));
        };
        let mut hasher = Sha256::new();
        hasher.update(context.request_sha256);
        // Exclude the policy fields, so that a retried command still matches if the policy was re-evaluated in the
        // meantime.
        let actor = Actor {
            policy_revision: 0,
            policy_approvals: 0,
            ..context.actor.clone()
        };
        hasher.update(actor.encode_to_vec());
        let request = hasher.finalize().into();
        Ok(match self.find(&key, &request, context.now)? {
            Some(result) => IdempotencyLookup::Result(Box::new(result)),
            None => IdempotencyLookup::Key(Some((key, request))),
        })
    }
}
