//! Reads a copy of the audit log to find changes that a restored state lacks.
//!
//! Always: a copy is read once and in order, so it can come through a pipe; a line that is not a leaf is refused, not
//! skipped; a leaf that matters and does not say whom it is about is an error, unless its kind is left out.
//!
//! Not here: repeating a denial (`denials`).

use std::collections::{BTreeMap, BTreeSet};
use std::io::BufRead;

use mintmark_audit::sink::view::HIDDEN_ID_PREFIX;
use mintmark_consensus::store::erased::LOST_LEAF_ACTION;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{FederationChange, GrantChange, Leaf};
use prost::Message as _;
use serde::Deserialize;
use thiserror::Error;

use super::denials::{DenialKind, LostDenial};

/// A copy of the log that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum LogCopyError {
    /// Not a leaf.
    #[error("line {line} is not a leaf of the audit log: {problem}")]
    InvalidLine {
        /// Counted from 1.
        line: usize,
        problem: String,
    },
    /// It ends before the backup does, so it says nothing of the time that is lost.
    #[error(
        "the copy ends with leaf {last_leaf}, and the backup has {known_leaf_count} leaves already"
    )]
    TooOld {
        /// Its last leaf.
        last_leaf: u64,
        /// Leaves that are known without it.
        known_leaf_count: u64,
    },
    /// Leaves are missing in it.
    #[error("leaf {first_missing_leaf} is missing in the copy")]
    Gap {
        /// The first one.
        first_missing_leaf: u64,
    },
    /// It is of another log.
    #[error("leaf {leaf} of the copy is not leaf {leaf} of the backup: they are of two clusters")]
    LogMismatch {
        /// The first one that differs.
        leaf: u64,
    },
    /// A leaf that may be a denial has no text any more.
    #[error(
        "leaf {leaf} ({action}) has only its hash left in the copy, so it does not say whom to deny"
    )]
    ErasedLeaf {
        /// The first one.
        leaf: u64,
        action: String,
    },
    /// A denial names nobody.
    #[error(
        "leaf {leaf} ({action}) hides its SPIFFE IDs in the copy, so it does not say whom to deny"
    )]
    RedactedLeaf {
        /// The first one.
        leaf: u64,
        action: String,
    },
}

#[derive(Deserialize)]
struct Line {
    index: u64,
    time: String,
    action: String,
    /// A leaf that a receiver refused has none.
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
}

#[derive(Deserialize)]
struct EntryPart {
    entry_id: String,
    /// As many as fit into the leaf. One that was too long is left out, because the leaf has only its hash.
    #[serde(default)]
    selectors: Vec<String>,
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
}

impl From<FederationPart> for FederationChange {
    fn from(part: FederationPart) -> Self {
        Self {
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
        serde_json::from_str(text).map_err(|error| failed(error.to_string()))
    })
}

/// A leaf as a state or a server has it, to be compared with that of a copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownLeaf {
    pub time: Timestamp,
    pub action: String,
    /// The subject of the leaf.
    pub subject: String,
}

impl KnownLeaf {
    /// The index of a leaf of the log, and what is compared.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<(u64, Self)> {
        Leaf::decode(bytes)
            .ok()
            .map(|leaf| (leaf.index, leaf.into()))
    }

    /// Whether the copy has the same leaf; `None` if one side has lost it.
    fn agrees(&self, line: &Line) -> Option<bool> {
        if [&*self.action, &*line.action].contains(&LOST_LEAF_ACTION) {
            return None;
        }
        // One side may have erased or hidden what the other still has.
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

/// An authority that began to sign in the time that is lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ActivatedAuthority {
    pub id: String,
    /// When it began.
    pub at: Timestamp,
}

/// What a copy tells of the time that is lost.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LostPeriod {
    /// Time of its last leaf: what was denied later is lost all the same.
    pub until: Option<Timestamp>,
    /// Whether it has leaves of the same log that were known before.
    pub overlaps_known_log: bool,
    /// The X.509 authority that signed last.
    pub last_activated_authority: Option<ActivatedAuthority>,
    /// Everything that may be a denial, or undo one, by its place in the log.
    events: Vec<(u64, LostDenial)>,
}

/// Reads a copy, one JSON document on each line, as `[[audit.file]]` and `mintmark audit tail --from 0 -o json` write it. The
/// first `known_leaf_count` leaves are in the backup; `last_known_leaves` are some of them.
///
/// # Errors
/// [`LogCopyError`].
pub fn read_log_copy(
    input: impl BufRead,
    known_leaf_count: u64,
    last_known_leaves: &BTreeMap<u64, KnownLeaf>,
) -> Result<LostPeriod, LogCopyError> {
    let (mut copy, mut compared) = (LogCopyReader::default(), BTreeMap::new());
    for line in lines(input) {
        let line = line?;
        // A file that was copied while it grew, or after a crash, may have a leaf twice.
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

/// The same for a cluster that runs, whose leaves `known_leaves` gives. From the first that differs on, the copy tells of a time
/// that the log has lost.
///
/// # Errors
/// When the copy cannot be used, and those of `known_leaves`.
pub async fn read_log_copy_after_fork<E: From<LogCopyError>>(
    input: impl BufRead,
    mut known_leaves: impl AsyncFnMut(u64) -> Result<Option<KnownLeaf>, E>,
) -> Result<LostPeriod, E> {
    let (mut copy, mut shared, mut split) = (LogCopyReader::default(), 0, None);
    for line in lines(input) {
        let line = line?;
        if split.is_none() {
            let leaf = known_leaves(line.index).await?;
            match leaf.is_some_and(|leaf| leaf.agrees(&line) != Some(false)) {
                true => shared = line.index.saturating_add(1),
                false => split = Some(line.index),
            }
        }
        copy.take(line, split.unwrap_or(u64::MAX))?;
    }
    let known_leaves = split.unwrap_or(shared);
    Ok(copy.finish(known_leaves, shared > 0)?)
}

/// What was read so far.
#[derive(Default)]
struct LogCopyReader {
    /// The lost leaves; most of them are not denials.
    lost: BTreeMap<u64, Option<LostDenial>>,
    last: Option<(u64, String)>,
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
        self.lost.insert(index, event(line, at));
        Ok(())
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
        let events = self.lost.into_iter();
        Ok(LostPeriod {
            until: self.last.and_then(|(_, time)| time.parse().ok()),
            overlaps_known_log,
            last_activated_authority: self.last_activated_authority,
            events: events
                .filter_map(|(index, event)| Some((index, event?)))
                .collect(),
        })
    }
}

/// Whether the action creates something, which the restored state then never had.
fn is_creation(action: &str) -> bool {
    [
        "entry.create",
        "grant.create",
        "key.create",
        "issuer.create",
        "secret.create",
    ]
    .contains(&action)
}

/// What a leaf tells, if it may be a denial or bears on one. What ended by itself does so again.
fn event(line: Line, at: Timestamp) -> Option<LostDenial> {
    let matters = DenialKind::of_action(&line.action).is_some()
        || is_creation(&line.action)
        || ["operator.resume", "federation.create", "secret.allow"].contains(&line.action.as_str());
    let is_event = matters && line.decision == "accepted" && line.reason != "expired";
    if !is_event && line.action != LOST_LEAF_ACTION {
        return None;
    }
    let is_whole = |selector: &String| {
        !["sha256:", HIDDEN_ID_PREFIX]
            .iter()
            .any(|one| selector.starts_with(one))
    };
    let (subject, selectors) = match line.entry {
        Some(entry) if line.action.starts_with("entry.") => {
            let selectors = entry.selectors.into_iter().filter(is_whole);
            (entry.entry_id, selectors.collect())
        }
        _ => (line.subject, Vec::new()),
    };
    Some(LostDenial {
        action: line.action,
        subject,
        at,
        grant: line.grant.map(Into::into),
        federation: line.federation.map(Into::into),
        selectors,
    })
}

impl LostPeriod {
    /// The denials that `should_include` names, in their order: of each entry, operator, grant and key what came last.
    ///
    /// # Errors
    /// When one of them does not name its subject.
    pub fn denials(
        &self,
        should_include: impl Fn(DenialKind, Timestamp) -> bool,
    ) -> Result<Vec<LostDenial>, LogCopyError> {
        let (mut last, mut new) = (BTreeMap::new(), BTreeSet::new());
        for (index, event) in &self.events {
            let is_wanted = event
                .kind()
                .is_none_or(|kind| should_include(kind, event.at));
            if !is_wanted || !is_legible(*index, event)? {
                continue;
            }
            let about = (matter(&event.action), event.subject.as_str());
            // The restored state never had it, so nothing that happened to it later matters.
            if is_creation(&event.action) && !last.contains_key(&about) {
                new.insert(about);
            }
            if !new.contains(&about) {
                last.insert(about, (*index, event));
            }
        }
        let mut last: Vec<_> = last.into_values().collect();
        last.sort_by_key(|(index, _)| *index);
        let denials = last.into_iter().map(|(_, event)| event.clone());
        let denials = denials.map(|event| match event.action.as_str() {
            // It was deleted and created again since, and the restored state has the old version.
            "entry.create" => LostDenial {
                action: "entry.update".to_owned(),
                ..event
            },
            "issuer.create" => LostDenial {
                action: "issuer.update".to_owned(),
                ..event
            },
            "secret.create" => LostDenial {
                action: "secret.rotate".to_owned(),
                ..event
            },
            // So was the federation.
            "federation.create" => LostDenial {
                action: "federation.update".to_owned(),
                ..event
            },
            _ => event,
        });
        Ok(denials.filter(|event| event.kind().is_some()).collect())
    }
}

/// Whether an event can be repeated. What can only be pointed out is passed over when it names nobody.
fn is_legible(leaf: u64, event: &LostDenial) -> Result<bool, LogCopyError> {
    let is_erased = event.subject.is_empty();
    if !is_erased && !event.subject.starts_with(HIDDEN_ID_PREFIX) {
        return Ok(true);
    }
    let is_light = matches!(
        event.kind(),
        Some(DenialKind::EntryChanges | DenialKind::Settings | DenialKind::Servers) | None
    );
    if is_light && event.action != LOST_LEAF_ACTION {
        return Ok(false);
    }
    let action = event.action.clone();
    Err(match is_erased {
        true => LogCopyError::ErasedLeaf { leaf, action },
        false => LogCopyError::RedactedLeaf { leaf, action },
    })
}

/// What an action is about, if a later one replaces it.
fn matter(action: &str) -> &str {
    match action {
        "operator.suspend" | "operator.resume" => "operator",
        "entry.create" | "entry.update" | "entry.delete" => "entry",
        "grant.create" | "grant.update" | "grant.end" => "grant",
        "key.create" | "key.rotate" | "key.revoke" => "key",
        "issuer.create" | "issuer.update" | "issuer.remove" => "issuer",
        "secret.create" | "secret.rotate" | "secret.delete" => "secret",
        "secret.allow" | "secret.withdraw" => "access to a secret",
        "federation.create" | "federation.update" | "federation.remove" => "federation",
        action => action,
    }
}

#[cfg(test)]
mod tests;
