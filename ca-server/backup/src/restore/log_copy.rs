//! Reads a copy of the audit log to find the changes missing from a restored state. The changes are replayed by
//! `denials`.
//!
//! The copy is read in a single sequential pass, so it can come from a pipe. Invalid lines cause an error and are never
//! skipped. A relevant event with an unreadable subject is also an error, unless its kind is excluded.

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use mintmark_events::document::HIDDEN_ID_PREFIX;
use mintmark_events::document::{ChangeDocument, LeafDocument};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{EntryChange, FederationChange, GrantChange, Leaf};
use mintmark_state::erased::LOST_LEAF_ACTION;
use prost::Message as _;
use serde::Deserialize;
use thiserror::Error;

use super::denials::{DenialKind, LostDenial, Remedy, id_in};
use mintmark_state::changes::{ChangeAssembler, is_continuation};

/// An error reading a copy of the audit log.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LogCopyError {
    /// A line is not an audit event.
    #[error("line {line} is not a valid audit event: {problem}")]
    InvalidLine {
        /// The line number, starting at 1.
        line: usize,
        problem: String,
    },
    /// The copy ends before the backup does, so it does not cover the lost period.
    #[error(
        "the audit log ends at event {last_leaf}, but the backup already has {known_leaf_count} events"
    )]
    TooOld {
        /// Index of the copy's last event.
        last_leaf: u64,
        /// Number of events that are already known.
        known_leaf_count: u64,
    },
    /// The copy has a gap.
    #[error("event {first_missing_leaf} is missing from the audit log")]
    Gap {
        /// Index of the first missing event.
        first_missing_leaf: u64,
    },
    /// The copy is from a different log.
    #[error(
        "event {leaf} differs between the audit log and the backup: they are from different clusters"
    )]
    LogMismatch {
        /// Index of the first event that differs.
        leaf: u64,
    },
    /// An event that may be a denial has been erased.
    #[error(
        "cannot determine what was revoked: the audit log has only the hash of event {leaf} ({action})"
    )]
    ErasedLeaf {
        /// Index of the first such event.
        leaf: u64,
        action: String,
    },
    /// The subject of a denial is redacted.
    #[error(
        "cannot determine what was revoked: the audit log masks the SPIFFE IDs of event {leaf} ({action})"
    )]
    RedactedLeaf {
        /// Index of the first such event.
        leaf: u64,
        action: String,
    },
}

#[derive(Deserialize)]
struct Line {
    index: u64,
    time: String,
    action: String,
    /// Missing from an event that a sink's receiver rejected.
    #[serde(default)]
    subject: String,
    decision: String,
    #[serde(default)]
    reason: String,
    #[serde(default)]
    entry: Option<EntryPart>,
    #[serde(default)]
    grant: Option<GrantPart>,
    #[serde(default)]
    authority: Option<AuthorityPart>,
    #[serde(default)]
    federation: Option<FederationPart>,
    #[serde(default)]
    attestation: Option<AttestationPart>,
    #[serde(default)]
    change: Option<ChangeDocument>,
    /// Set if the program that made the copy could decode only part of the event.
    #[serde(default)]
    newer_encoding: String,
}

#[derive(Deserialize)]
struct AttestationPart {
    #[serde(default)]
    shown: Vec<String>,
}

#[derive(Deserialize)]
struct EntryPart {
    entry_id: String,
    #[serde(default)]
    revision: u64,
    #[serde(default)]
    parent_id: String,
    #[serde(default)]
    entry_sha256: String,
    /// The selectors that fit in the event. Selectors that are too long are recorded only as hashes and are ignored.
    #[serde(default)]
    selectors: Vec<String>,
}

impl From<EntryPart> for EntryChange {
    fn from(mut part: EntryPart) -> Self {
        let hashed = ["sha256:", HIDDEN_ID_PREFIX];
        part.selectors
            .retain(|one| !hashed.iter().any(|prefix| one.starts_with(prefix)));
        Self {
            entry_id: part.entry_id,
            revision: part.revision,
            parent_id: part.parent_id,
            entry_sha256: hex::decode(part.entry_sha256).unwrap_or_default(),
            selectors: part.selectors,
            ..Self::default()
        }
    }
}

#[derive(Deserialize)]
struct AuthorityPart {
    kind: String,
}

#[derive(Deserialize)]
struct GrantPart {
    role: String,
    scope: String,
    #[serde(default)]
    until: Option<Timestamp>,
    #[serde(default)]
    review_by: Option<Timestamp>,
    grant_sha256: String,
}

#[derive(Deserialize)]
struct FederationPart {
    #[serde(default)]
    url: String,
    #[serde(default)]
    endpoint_id: String,
    #[serde(default)]
    bundle_sha256: String,
    #[serde(default)]
    sequence: u64,
    #[serde(default)]
    authority_hashes: Vec<String>,
}

impl From<FederationPart> for FederationChange {
    fn from(part: FederationPart) -> Self {
        let hashes = part.authority_hashes.iter();
        Self {
            sequence: part.sequence,
            authority_hashes: hashes.filter_map(|one| hex::decode(one).ok()).collect(),
            url: part.url,
            endpoint_id: part.endpoint_id,
            bundle_sha256: hex::decode(part.bundle_sha256).unwrap_or_default(),
            ..Self::default()
        }
    }
}

impl From<GrantPart> for GrantChange {
    fn from(part: GrantPart) -> Self {
        let millis = |time: Option<Timestamp>| time.map_or(0, Timestamp::unix_millis);
        Self {
            role: part.role,
            scope: part.scope,
            until_ms: millis(part.until),
            review_by_ms: millis(part.review_by),
            grant_sha256: hex::decode(part.grant_sha256).unwrap_or_default(),
        }
    }
}

fn lines(input: impl BufRead) -> impl Iterator<Item = Result<Line, LogCopyError>> {
    let lines = (1..).zip(input.lines());
    let lines = lines.filter(|(_, line)| !line.as_ref().is_ok_and(|line| line.trim().is_empty()));
    lines.map(|(line, text)| {
        let failed = |problem: String| LogCopyError::InvalidLine { line, problem };
        let text = text.map_err(|error| failed(error.to_string()))?;
        let text = text.trim_start_matches('\u{feff}');
        let event: Line = serde_json::from_str(text).map_err(|error| failed(error.to_string()))?;
        // The omitted fields may describe a revocation.
        if !event.newer_encoding.is_empty() {
            let problem =
                "an older release exported only part of it; use a copy from the servers' release";
            return Err(failed(problem.to_owned()));
        }
        Ok(event)
    })
}

/// The fields of a locally known event that are compared with the copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownLeaf {
    pub time: Timestamp,
    pub action: String,
    pub subject: String,
}

impl KnownLeaf {
    /// Decodes an audit leaf into its index and comparable fields.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<(u64, Self)> {
        Leaf::decode(bytes)
            .ok()
            .map(|leaf| (leaf.index, leaf.into()))
    }

    /// Returns whether the copy contains the same event, or `None` if the event has been lost on either side.
    fn agrees(&self, line: &Line) -> Option<bool> {
        if [&*self.action, &*line.action].contains(&LOST_LEAF_ACTION) {
            return None;
        }
        // One side may have erased or redacted a subject that the other still has.
        let shows = |subject: &str| !subject.is_empty() && !subject.starts_with(HIDDEN_ID_PREFIX);
        let are_shown = shows(&self.subject) && shows(&line.subject);
        let is_same = self.time.to_string() == line.time && self.action == line.action;
        Some(is_same && (!are_shown || self.subject == line.subject))
    }
}

impl From<Leaf> for KnownLeaf {
    fn from(leaf: Leaf) -> Self {
        Self {
            time: Timestamp::from_unix_millis(leaf.time_ms),
            action: leaf.action,
            subject: leaf.subject,
        }
    }
}

/// An authority that was activated during the lost period.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActivatedAuthority {
    pub id: String,
    /// The activation time.
    pub at: Timestamp,
}

/// The contents of the lost period, according to a copy of the log.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LostPeriod {
    /// Time of the copy's last event. Later denials cannot be recovered.
    pub until: Option<Timestamp>,
    /// Whether the copy shares at least one event with the known log.
    pub overlaps_known_log: bool,
    /// The last X.509 authority that was activated.
    pub last_activated_authority: Option<ActivatedAuthority>,
    /// The highest epoch started by an earlier restore during the lost period, or 0 if there was none.
    pub last_epoch: u64,
    /// The time at which the copy's last epoch started, if that was during the lost period.
    pub(super) epoch_started_at: Option<Timestamp>,
    /// Events that may be denials or may reverse a denial, with their log indexes.
    events: Vec<(u64, LostDenial)>,
    /// The same for each log that an earlier restore started in the archive, oldest first.
    later_logs: Vec<Vec<(u64, LostDenial)>>,
}

/// Reads a copy in the JSON Lines format produced by `[[audit.file]]` and `mintmark audit tail --from 0 -o json`. The
/// backup contains the first `known_leaf_count` events; `last_known_leaves` is a sample of them.
///
/// # Errors
/// See [`LogCopyError`].
pub fn read_log_copy(
    input: impl BufRead,
    known_leaf_count: u64,
    last_known_leaves: &BTreeMap<u64, KnownLeaf>,
) -> Result<LostPeriod, LogCopyError> {
    let (mut copy, mut compared) = (LogCopyReader::default(), BTreeMap::new());
    for line in lines(input) {
        let line = line?;
        // An event can appear twice in a file that was copied while being written, or after a crash.
        if let Some(is_same) = last_known_leaves
            .get(&line.index)
            .and_then(|leaf| leaf.agrees(&line))
        {
            compared.insert(line.index, is_same);
        }
        copy.take(line, known_leaf_count)?;
    }
    let overlaps_known_log = compared.values().any(|is_same| *is_same);
    if let Some((leaf, _)) = compared.first_key_value()
        && !overlaps_known_log
    {
        return Err(LogCopyError::LogMismatch { leaf: *leaf });
    }
    copy.finish(known_leaf_count, overlaps_known_log)
}

/// Like `read_log_copy`, but for a running cluster whose events are provided by `known_leaves`. The lost period starts
/// at the first event that differs. Events before `first_available` were dropped, and are not compared.
///
/// # Errors
/// If the copy is unusable, or `known_leaves` fails.
pub async fn read_log_copy_after_fork<E: From<LogCopyError>>(
    input: impl BufRead,
    first_available: u64,
    mut known_leaves: impl AsyncFnMut(u64) -> Result<Option<KnownLeaf>, E>,
) -> Result<LostPeriod, E> {
    let (mut copy, mut shared, mut split) = (LogCopyReader::default(), first_available, None);
    for line in lines(input) {
        let line = line?;
        if split.is_none() && line.index >= first_available {
            let leaf = known_leaves(line.index).await?;
            if leaf.is_some_and(|leaf| leaf.agrees(&line) != Some(false)) {
                shared = line.index.saturating_add(1);
            } else {
                split = Some(line.index);
            }
        }
        copy.take(line, split.unwrap_or(u64::MAX))?;
    }
    let known_leaves = split.unwrap_or(shared);
    Ok(copy.finish(known_leaves, shared > first_available)?)
}

/// The state accumulated while reading a copy.
#[derive(Default)]
pub(super) struct LogCopyReader {
    /// The lost events, keyed by index. Most events are irrelevant and are stored as `None`.
    lost: BTreeMap<u64, Option<LostDenial>>,
    last: Option<(u64, String)>,
    last_epoch: u64,
    last_activated_authority: Option<ActivatedAuthority>,
}

impl LogCopyReader {
    fn take(&mut self, line: Line, known: u64) -> Result<(), LogCopyError> {
        if self
            .last
            .as_ref()
            .is_none_or(|(last, _)| *last <= line.index)
        {
            self.last = Some((line.index, line.time.clone()));
        }
        if line.index < known {
            return Ok(());
        }
        let index = line.index;
        let at = line.time.parse::<Timestamp>().unwrap_or_default();
        let is_x509 = line
            .authority
            .as_ref()
            .is_some_and(|one| one.kind == "x509");
        if is_x509 && line.action == "authority.activate" && line.decision == "accepted" {
            let id = line.subject.clone();
            self.last_activated_authority = Some(ActivatedAuthority { id, at });
        }
        if line.action == "cluster.epoch" && line.decision == "accepted" {
            let epoch = id_in(&line.subject).parse::<u64>().unwrap_or(0);
            self.last_epoch = self.last_epoch.max(epoch);
        }
        self.lost.insert(index, event(line, at));
        Ok(())
    }

    /// Takes an event from a source that has no gaps, so irrelevant events need not be remembered.
    pub(super) fn take_leaf(&mut self, leaf: Leaf) -> Option<()> {
        let index = leaf.index;
        let text = serde_json::to_string(&LeafDocument::from(leaf)).ok()?;
        self.take(serde_json::from_str(&text).ok()?, 0).ok()?;
        if self.lost.get(&index).is_some_and(Option::is_none) {
            self.lost.remove(&index);
        }
        Some(())
    }

    fn finish(self, known: u64, overlaps_known_log: bool) -> Result<LostPeriod, LogCopyError> {
        let end = self.last.as_ref().map(|(last, _)| last.saturating_add(1));
        if end.is_none_or(|end| end < known) {
            let last = self.last.map_or(0, |(last, _)| last);
            return Err(LogCopyError::TooOld {
                last_leaf: last,
                known_leaf_count: known,
            });
        }
        let mut due = (known..).zip(self.lost.keys());
        if let Some((missing, _)) = due.find(|(due, index)| due != *index) {
            return Err(LogCopyError::Gap {
                first_missing_leaf: missing,
            });
        }
        Ok(self.into_period(overlaps_known_log))
    }

    pub(super) fn into_period(self, overlaps_known_log: bool) -> LostPeriod {
        let events = self.lost.into_iter();
        let events = events.filter_map(|(index, event)| Some((index, event?)));
        LostPeriod {
            epoch_started_at: None,
            until: self.last.and_then(|(_, time)| time.parse().ok()),
            overlaps_known_log,
            last_activated_authority: self.last_activated_authority,
            last_epoch: self.last_epoch,
            events: join_continuations(events),
            later_logs: Vec::new(),
        }
    }
}

/// Reassembles each event's change, which may span several leaves. If any part is missing, the change is omitted.
fn join_continuations(events: impl Iterator<Item = (u64, LostDenial)>) -> Vec<(u64, LostDenial)> {
    let (mut assembler, mut joined) = (ChangeAssembler::default(), BTreeMap::new());
    for (index, mut event) in events {
        let leaf = Leaf {
            index,
            action: event.action.clone(),
            change: event.change.take(),
            ..Leaf::default()
        };
        if !is_continuation(&event.action) {
            joined.insert(index, event);
        }
        for whole in assembler.push(leaf) {
            if let Some(event) = joined.get_mut(&whole.index) {
                event.change = whole.change.filter(|change| change.continuations == 0);
            }
        }
    }
    joined.into_iter().collect()
}

/// Returns true if the action creates an object, which means that the object does not exist in the restored state.
fn is_creation(action: &str) -> bool {
    [
        "entry.create",
        "grant.create",
        "key.create",
        "issuer.create",
        "secret.create",
        "tpm.create",
    ]
    .contains(&action)
}

/// Extracts an event that may be a denial or affect one. Expirations are skipped, because they recur automatically.
fn event(line: Line, at: Timestamp) -> Option<LostDenial> {
    let matters = DenialKind::of_action(&line.action).is_some()
        || is_creation(&line.action)
        || is_continuation(&line.action)
        || ["operator.resume", "federation.create", "secret.allow"].contains(&line.action.as_str());
    let is_event = matters && line.decision == "accepted" && line.reason != "expired";
    if !is_event && line.action != LOST_LEAF_ACTION {
        return None;
    }
    let entry = line.entry.filter(|_| line.action.starts_with("entry."));
    // Keep the change only for actions that need it for replay, because requests to a running cluster are limited in
    // size.
    let reads_change = is_continuation(&line.action)
        || [
            "entry.update",
            "settings.change",
            "approvals.change",
            "kubernetes.connect",
        ]
        .contains(&line.action.as_str());
    let mut shown = line.attestation.into_iter().flat_map(|one| one.shown);
    Some(LostDenial {
        subject: entry
            .as_ref()
            .map_or(line.subject, |one| one.entry_id.clone()),
        action: line.action,
        at,
        grant: line.grant.map(Into::into),
        federation: line.federation.map(Into::into),
        entry: entry.map(Into::into),
        change: line.change.filter(|_| reads_change).map(Into::into),
        certificate_selector: shown.next().unwrap_or_default(),
        node_name_selector: shown.next().unwrap_or_default(),
        remedy: Remedy::Unspecified,
    })
}

impl LostPeriod {
    /// Adds the events of a log that an earlier restore started.
    pub(super) fn add_later_log(&mut self, later: Self) {
        self.until = self.until.max(later.until);
        self.last_epoch = self.last_epoch.max(later.last_epoch);
        if later.last_activated_authority.is_some() {
            self.last_activated_authority = later.last_activated_authority;
        }
        self.later_logs.push(later.events);
    }

    /// Returns the denials selected by `should_include` in log order, keeping only the last change to each object.
    ///
    /// # Errors
    /// If a denial's subject is erased or redacted.
    pub fn denials(
        &self,
        should_include: impl Fn(DenialKind, Timestamp) -> bool,
    ) -> Result<Vec<LostDenial>, LogCopyError> {
        let mut denials = Self::denials_in(&self.events, &should_include)?;
        // The backup cannot authenticate a later log, so such a log only adds denials. In particular, its evictions
        // must not lift bans. It also repeats the denials that its own restore replayed.
        for events in &self.later_logs {
            let mut later = Self::denials_in(events, &should_include)?;
            let mut settled = BTreeSet::new();
            for one in &denials {
                let object = (one.kind(), &*one.subject);
                match &*one.action {
                    "agent.ban" | "entry.delete" => settled.insert(object),
                    "agent.evict" | "agent.replace-key" => settled.remove(&object),
                    _ => false,
                };
            }
            later.retain(|one| !settled.contains(&(one.kind(), &*one.subject)));
            denials.append(&mut later);
        }
        Ok(denials)
    }

    fn denials_in(
        events: &[(u64, LostDenial)],
        should_include: &dyn Fn(DenialKind, Timestamp) -> bool,
    ) -> Result<Vec<LostDenial>, LogCopyError> {
        let (mut last, mut new, mut deleted) = (BTreeMap::new(), BTreeSet::new(), BTreeSet::new());
        for (index, event) in events {
            let is_wanted = event
                .kind()
                .is_none_or(|kind| should_include(kind, event.at));
            if !is_wanted || !is_replayable(*index, event)? {
                continue;
            }
            let about = object_of(event);
            // This object never existed in the restored state, so later changes to it are irrelevant.
            if is_creation(&event.action) && !last.contains_key(&about) {
                new.insert(about);
            }
            // An API key's operator has the same ID as the key.
            let is_of_new_key = event.action.starts_with("operator.")
                && new.contains(&("key", id_in(&event.subject)));
            // Unlike other new objects, a federation can be recreated from a configuration file, so later changes to it
            // are still relevant.
            let is_new_federation =
                event.action == "federation.create" && !last.contains_key(&about);
            if !new.contains(&about) && !is_of_new_key && !is_new_federation {
                last.insert(about, (*index, event));
            }
            if matches!(event.action.as_str(), "entry.delete" | "kubernetes.delete") {
                deleted.insert(about);
            }
        }
        let mut last: Vec<_> = last.into_values().collect();
        last.sort_by_key(|(index, _)| *index);
        let denials = last.into_iter().map(|(_, event)| {
            let mut denial = event.clone();
            as_replacement(&event.action).clone_into(&mut denial.action);
            // A recreated entry is distinct from the original. For example, it does not inherit the original's secrets.
            if deleted.contains(&object_of(event)) {
                (denial.entry, denial.change) = (None, None);
            }
            denial
        });
        Ok(denials.filter(|event| event.kind().is_some()).collect())
    }
}

/// Maps a create action to the corresponding update action. Used when an object was deleted and recreated, but the
/// restored state still contains the old version.
fn as_replacement(action: &str) -> &str {
    match action {
        "entry.create" => "entry.update",
        "grant.create" => "grant.update",
        "key.create" => "key.rotate",
        "issuer.create" => "issuer.update",
        "secret.create" => "secret.rotate",
        "tpm.create" => "tpm.delete",
        "federation.create" => "federation.update",
        action => action,
    }
}

/// Returns true if the event can be used. Fails if the subject is unreadable but is required for replay.
fn is_replayable(leaf: u64, event: &LostDenial) -> Result<bool, LogCopyError> {
    let is_erased = event.subject.is_empty();
    if !is_erased && !event.subject.starts_with(HIDDEN_ID_PREFIX) {
        return Ok(true);
    }
    match event.kind() {
        Some(DenialKind::Settings | DenialKind::Servers) => return Ok(true),
        None if event.action != LOST_LEAF_ACTION => return Ok(false),
        _ => {}
    }
    let action = event.action.clone();
    Err(if is_erased {
        LogCopyError::ErasedLeaf { leaf, action }
    } else {
        LogCopyError::RedactedLeaf { leaf, action }
    })
}

/// Identifies the object that an event refers to. A later event for the same object supersedes an earlier one.
fn object_of(event: &LostDenial) -> (&str, &str) {
    let subject = event.subject.as_str();
    match event.action.as_str() {
        "operator.suspend" | "operator.resume" => ("operator", subject),
        "entry.create" | "entry.update" | "entry.delete" => ("entry", subject),
        "grant.create" | "grant.update" | "grant.end" => ("grant", subject),
        "key.create" | "key.rotate" | "key.revoke" => ("key", id_in(subject)),
        "issuer.create" | "issuer.update" | "issuer.remove" => ("issuer", subject),
        "secret.create" | "secret.rotate" | "secret.delete" => ("secret", subject),
        "tpm.create" | "tpm.delete" => ("tpm", subject),
        "kubernetes.connect" | "kubernetes.delete" => ("kubernetes", subject),
        "secret.allow" | "secret.withdraw" => ("access to a secret", subject),
        "federation.create" | "federation.update" | "federation.refresh" | "federation.remove" => {
            ("federation", subject)
        }
        // These are cluster-wide singletons, and the subject holds the new value rather than an object ID.
        action @ ("approvals.change" | "policy.change") => (action, ""),
        action => (action, subject),
    }
}

#[cfg(test)]
mod tests;
