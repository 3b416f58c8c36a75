//! Writes changes into audit leaves, and reads them back.
//!
//! Leaves have a fixed maximum size, but changes do not. Fields that do not fit are written to continuation leaves, so
//! that padding an object cannot push a field out of the log.

use std::collections::VecDeque;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, EntryChange, FieldChange, Leaf};
use prost::Message as _;

use super::{Fields, is_relation, values_after};
use crate::leaf::{LEAF_LENGTH_MAX, commitment};

const CONTINUATION_SUFFIX: &str = ".continued";
/// Maximum length of an actor, subject or ID in a continuation leaf. Longer values are hashed, to leave most of the
/// space for fields.
const REPEATED_TEXT_MAX: usize = 160;
/// Encoded size of `FieldChange::split`.
const SPLIT_FLAG_BYTES: usize = 2;

/// The fields that determine which scope an entry or a grant belongs to.
const LOCATION_FIELDS: [&str; 3] = ["spiffe_id", "parent_id", "scope"];

/// Fields that record where the policy's input differed from the leaf's own action, subject and time.
const POLICY_ACTION: &str = "policy_action";
const POLICY_SUBJECT: &str = "policy_subject";
const REQUESTED_AT: &str = "requested_at";

/// Returns true if this action marks a leaf as a continuation of the previous leaf's change.
#[must_use]
pub fn is_continuation(action: &str) -> bool {
    action.ends_with(CONTINUATION_SUFFIX)
}

/// Moves the change that an accepted leaf records from `pending` into the leaf.
pub fn attach_pending_change(leaf: &mut Leaf, pending: &mut Vec<Change>, requested_at_ms: i64) {
    let has_action = |change: &Change| match change.action.as_str() {
        "svid.mint" => leaf.issuance.is_some(),
        "server.admit" => leaf.action == "token.create",
        action => leaf.action == action,
    };
    // A command with a single change may determine its subject later, as it does for a join token.
    let is_only = pending.len() == 1;
    let is_it = |one: &Change| has_action(one) && (is_only || one.subject == leaf.subject);
    let Some(position) = pending.iter().position(is_it) else {
        return;
    };
    let mut change = pending.remove(position);
    // An entry's leaf already has its own diff, which also reflects earlier items in the same batch.
    if let Some(own) = leaf.change.take() {
        change.fields.retain(|one| is_relation(&one.field));
        change.fields.splice(..0, own.fields);
    }
    if change.governed {
        let other = |seen: &str, own: &str| (seen != own).then(|| seen.to_owned());
        let differences = Fields::default()
            .list(POLICY_ACTION, other(&change.action, &leaf.action))
            .list(POLICY_SUBJECT, other(&change.subject, &leaf.subject))
            .time(REQUESTED_AT, requested_at_ms);
        change.fields.extend(differences.into_context());
    }
    leaf.change = Some(change);
}

/// The change in an audit leaf, as the site policy saw it.
#[derive(Debug, Clone, PartialEq)]
pub struct RecordedChange {
    /// The time at which the action was requested. This is earlier than the leaf's time if the action required
    /// approval.
    pub requested_at: Timestamp,
    /// The change, with its action and subject.
    pub change: Change,
}

impl RecordedChange {
    /// Reads the change of an assembled leaf. Leaves from before format 7 have none.
    #[must_use]
    pub fn from_leaf(leaf: &Leaf) -> Option<Self> {
        let recorded = leaf.change.as_ref()?;
        let value = |field| values_after(recorded, field).first();
        let is_own = |field: &&FieldChange| {
            ![POLICY_ACTION, POLICY_SUBJECT, REQUESTED_AT].contains(&field.field.as_str())
        };
        let requested_at = value(REQUESTED_AT).and_then(|time| time.parse().ok());
        Some(Self {
            requested_at: requested_at.unwrap_or(Timestamp::from_unix_millis(leaf.time_ms)),
            change: Change {
                action: value(POLICY_ACTION).unwrap_or(&leaf.action).clone(),
                subject: value(POLICY_SUBJECT).unwrap_or(&leaf.subject).clone(),
                fields: recorded.fields.iter().filter(is_own).cloned().collect(),
                governed: recorded.governed,
                continuations: recorded.continuations,
            },
        })
    }
}

/// One of the three lists of a field, in the order in which they are packed.
#[derive(Debug, Clone, Copy)]
enum Side {
    Before,
    After,
    Unchanged,
}

impl Side {
    fn of(self, field: &mut FieldChange) -> &mut Vec<String> {
        match self {
            Self::Before => &mut field.before,
            Self::After => &mut field.after,
            Self::Unchanged => &mut field.unchanged,
        }
    }
}

/// A single value of a field.
struct Value {
    field: String,
    side: Side,
    text: String,
}

fn flatten(fields: Vec<FieldChange>) -> VecDeque<Value> {
    let mut values = VecDeque::new();
    for mut field in fields {
        for side in [Side::Before, Side::After, Side::Unchanged] {
            let texts = std::mem::take(side.of(&mut field));
            values.extend(texts.into_iter().map(|text| Value {
                field: field.field.clone(),
                side,
                text,
            }));
        }
    }
    values
}

fn push(fields: &mut Vec<FieldChange>, value: &Value) {
    if fields.last().is_none_or(|last| last.field != value.field) {
        fields.push(FieldChange {
            field: value.field.clone(),
            ..FieldChange::default()
        });
    }
    if let Some(field) = fields.last_mut() {
        push_to(field, value);
    }
}

/// Appends a value, or the rest of a value that was split.
fn push_to(field: &mut FieldChange, value: &Value) {
    let is_rest = std::mem::take(&mut field.split);
    let list = value.side.of(field);
    match list.last_mut() {
        Some(start) if is_rest => start.push_str(&value.text),
        _ => list.push(value.text.clone()),
    }
}

/// Moves values into the leaf while they fit. Returns the number of bytes by which the next value exceeds the available
/// space.
fn fill(leaf: &mut Leaf, values: &mut VecDeque<Value>) -> usize {
    while let Some(value) = values.front() {
        let fields = &mut leaf.change.get_or_insert_default().fields;
        let (count, last) = (fields.len(), fields.last().cloned());
        push(fields, value);
        let excess = leaf.encoded_len().saturating_sub(LEAF_LENGTH_MAX);
        if excess > 0 {
            let fields = &mut leaf.change.get_or_insert_default().fields;
            fields.truncate(count.saturating_sub(1));
            fields.extend(last);
            return excess;
        }
        values.pop_front();
    }
    0
}

/// Distributes `fields` over a leaf and as many continuations as needed. The leaf must already have its `change`, with
/// room reserved for the number of continuations.
///
/// Callers with a scoped role can see the first leaf for an object in their scope, but never its continuations. Values
/// that may belong to another scope are therefore always placed in continuations.
pub fn pack_change(mut first: Leaf, fields: Vec<FieldChange>) -> Vec<Leaf> {
    let has_moved = fields.iter().any(|one| {
        LOCATION_FIELDS.contains(&one.field.as_str())
            && !one.before.is_empty()
            && !one.after.is_empty()
    });
    // An event about a secret already includes the secret's name.
    let hides_relations = !first.action.starts_with("secret.");
    let is_scoped = first.entry.is_some() || first.grant.is_some() || first.issuance.is_some();
    let is_foreign = |value: &Value| {
        has_moved && matches!(value.side, Side::Before)
            || hides_relations && is_relation(&value.field)
    };
    let values = flatten(fields).into_iter();
    let (foreign, mut values): (VecDeque<_>, VecDeque<_>) =
        values.partition(|one| is_scoped && is_foreign(one));
    fill(&mut first, &mut values);
    values.extend(foreign);
    let mut continuations: Vec<Leaf> = Vec::new();
    while !values.is_empty() {
        let previous = continuations.last().unwrap_or(&first);
        let mut next = continuation(&first, previous.index.saturating_add(1));
        let excess = fill(&mut next, &mut values);
        let fields = &mut next.change.get_or_insert_default().fields;
        if let Some(value) = values.front_mut().filter(|_| fields.is_empty()) {
            let mut length = value.text.len().saturating_sub(excess + SPLIT_FLAG_BYTES);
            while !value.text.is_char_boundary(length) {
                length -= 1;
            }
            let rest = value.text.split_off(length);
            push(fields, value);
            fields.iter_mut().for_each(|field| field.split = true);
            value.text = rest;
        }
        continuations.push(next);
    }
    first.change.get_or_insert_default().continuations =
        u32::try_from(continuations.len()).unwrap_or(u32::MAX);
    std::iter::once(first).chain(continuations).collect()
}

/// The action keeps its prefix, so that a filter such as `entry.*` also matches the continuation.
fn continuation(first: &Leaf, index: u64) -> Leaf {
    let family = first.action.split('.').next().unwrap_or_default();
    let short = |text: &str| match text.len() > REPEATED_TEXT_MAX {
        true => commitment(text),
        false => text.to_owned(),
    };
    Leaf {
        version: first.version,
        index,
        log_index: first.log_index,
        time_ms: first.time_ms,
        actor: short(&first.actor),
        action: format!("{family}{CONTINUATION_SUFFIX}"),
        subject: short(&first.subject),
        decision: first.decision.clone(),
        // A search for the entry must find the whole change.
        entry: first.entry.as_ref().map(|entry| EntryChange {
            entry_id: short(&entry.entry_id),
            spiffe_id: short(&entry.spiffe_id),
            ..EntryChange::default()
        }),
        // Sinks that hide SPIFFE IDs rely on every leaf having a hash that they can withhold.
        request_sha256: first.request_sha256.clone(),
        ..Leaf::default()
    }
}

/// Merges continuation leaves back into the leaves that they continue.
#[derive(Debug, Default)]
pub struct ChangeAssembler {
    /// The leaf that awaits continuations, and the index of the next one.
    incomplete: Option<(Leaf, u64)>,
}

impl ChangeAssembler {
    /// Processes the next leaf and returns any completed events. If a continuation is missing, the incomplete event is
    /// returned with a nonzero `continuations`.
    pub fn push(&mut self, leaf: Leaf) -> Vec<Leaf> {
        let mut events = Vec::new();
        let next_index = leaf.index.saturating_add(1);
        let current = match (self.incomplete.take(), is_continuation(&leaf.action)) {
            (Some((mut first, index)), true) if index == leaf.index && leaf.change.is_some() => {
                append(first.change.get_or_insert_default(), leaf);
                Some(first)
            }
            (incomplete, continues) => {
                events.extend(incomplete.map(|(first, _)| first));
                (!continues).then_some(leaf)
            }
        };
        match current {
            Some(leaf) if leaf.change.as_ref().is_some_and(|c| c.continuations > 0) => {
                self.incomplete = Some((leaf, next_index));
            }
            leaf => events.extend(leaf),
        }
        events
    }

    /// Returns the last event if its continuations were never received.
    pub fn finish(&mut self) -> Option<Leaf> {
        self.incomplete.take().map(|(leaf, _)| leaf)
    }
}

fn append(change: &mut Change, continuation: Leaf) {
    for part in continuation.change.unwrap_or_default().fields {
        match change.fields.iter_mut().find(|one| one.field == part.field) {
            Some(field) => {
                let is_split = part.split;
                flatten(vec![part])
                    .iter()
                    .for_each(|value| push_to(field, value));
                field.split = is_split;
            }
            None => change.fields.push(part),
        }
    }
    change.continuations = change.continuations.saturating_sub(1);
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn first_leaf(subject_length: usize) -> Leaf {
        Leaf {
            index: 120,
            action: "entry.update".to_owned(),
            subject: "s".repeat(subject_length),
            change: Some(Change {
                continuations: u32::MAX,
                ..Change::default()
            }),
            ..Leaf::default()
        }
    }

    fn field(name: &str, before: Vec<String>, after: Vec<String>) -> FieldChange {
        FieldChange {
            field: name.to_owned(),
            before,
            after,
            ..FieldChange::default()
        }
    }

    fn assemble(leaves: Vec<Leaf>) -> Vec<Leaf> {
        let mut assembler = ChangeAssembler::default();
        let events = leaves.into_iter().flat_map(|leaf| assembler.push(leaf));
        let mut events: Vec<_> = events.collect();
        events.extend(assembler.finish());
        events
    }

    fn texts(least: usize) -> impl Strategy<Value = Vec<String>> {
        let text = (0..3_usize, prop_oneof![0..40_usize, 900..2_500_usize]);
        let text = text.prop_map(|(kind, count)| ["a", "é", "🔑"][kind].repeat(count));
        vec(text, least..4)
    }

    proptest! {
        #[test]
        fn a_change_of_any_size_survives_bounded_leaves(
            subject_length in 0..980_usize,
            lists in vec((texts(0), texts(1)), 0..4),
        ) {
            let fields = lists.into_iter().enumerate();
            let fields: Vec<_> = fields
                .map(|(n, (before, after))| field(&format!("f{n}"), before, after))
                .collect();
            let leaves = pack_change(first_leaf(subject_length), fields.clone());
            prop_assert!(leaves.iter().all(|leaf| leaf.encoded_len() <= LEAF_LENGTH_MAX));
            let events = assemble(leaves);
            prop_assert_eq!(events.len(), 1);
            prop_assert_eq!(&events[0].change, &Some(Change { fields, ..Change::default() }));
        }
    }

    #[test]
    fn an_event_with_a_missing_continuation_is_marked_incomplete() {
        let fields = vec![field("hint", Vec::new(), vec!["x".repeat(3_000)])];
        let whole = pack_change(first_leaf(10), fields);
        assert_eq!(whole[1].action, "entry.continued");
        for missing in 1..whole.len() {
            let mut leaves = whole.clone();
            leaves.remove(missing);
            let events = assemble(leaves);
            assert_eq!(events.len(), 1);
            assert_ne!(events[0].change.as_ref().unwrap().continuations, 0);
        }
    }
}
