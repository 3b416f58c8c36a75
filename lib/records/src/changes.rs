//! Before-and-after diffs of the objects that a command changes.
//!
//! A command computes its [`Change`]s once, from the state before it is applied. The site policy evaluates them,
//! approvers sign them, and the audit log records them, so all three see the same changes. Starting with format 7,
//! changes are stored in requests and audit leaves, so renaming a field or reformatting a value requires a new format.

mod leaves;
pub mod objects;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Change, FieldChange};
use sha2::{Digest as _, Sha256};

pub use self::leaves::{
    ChangeAssembler, RecordedChange, attach_pending_change, is_continuation, pack_change,
};

/// The field that lists the additional identities available to the holder of an entry, a join token or a minted SVID.
pub const LEADS_TO: &str = "leads_to";

/// The field that is set if [`LEADS_TO`], [`SECRETS`] and [`PRIVILEGES`] are incomplete.
pub const LEADS_TO_TRUNCATED: &str = "leads_to_truncated";

/// The field that lists the secrets that the change makes readable.
pub const SECRETS: &str = "secrets";

/// The field that lists the roles, marks, delegations, claims and subjects that the change makes available.
pub const PRIVILEGES: &str = "privileges";

/// The field that lists the entries, credentials and future nodes through which the change can be used. A request's last
/// item lists all of them for approvers. A change lists only the future nodes, for the site policy.
pub const REACHED_BY: &str = "reached_by";

/// Joins selectors into one line. Selectors that contain spaces or quotes are quoted, so that a single selector cannot
/// be mistaken for several.
pub fn selector_list(selectors: impl Iterator<Item = String>, separator: &str) -> String {
    let quoted = selectors.map(|text| {
        if text.contains([' ', '"']) {
            format!("\"{}\"", text.replace('\\', "\\\\").replace('"', "\\\""))
        } else {
            text
        }
    });
    quoted.collect::<Vec<_>>().join(separator)
}

/// The fields of one version of an object, as text. Unset fields have no values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fields(Vec<(&'static str, Vec<String>)>);

impl Fields {
    pub fn list<T: ToString>(
        mut self,
        name: &'static str,
        values: impl IntoIterator<Item = T>,
    ) -> Self {
        let values = values.into_iter().map(|value| value.to_string());
        self.0.push((name, values.collect()));
        self
    }

    pub fn text(self, name: &'static str, value: &str) -> Self {
        self.list(name, Some(value).filter(|value| !value.is_empty()))
    }

    pub fn number(self, name: &'static str, value: u64) -> Self {
        self.list(name, Some(value).filter(|value| *value != 0))
    }

    pub fn flag(self, name: &'static str, value: bool) -> Self {
        self.list(name, value.then_some(true))
    }

    pub fn time(self, name: &'static str, unix_millis: i64) -> Self {
        let time = (unix_millis != 0).then(|| Timestamp::from_unix_millis(unix_millis));
        self.list(name, time)
    }

    pub fn hex(self, name: &'static str, bytes: &[u8]) -> Self {
        self.text(name, &hex::encode(bytes))
    }

    /// Adds a document or key by its SHA-256.
    pub fn digest(self, name: &'static str, bytes: &[u8]) -> Self {
        let digest = (!bytes.is_empty()).then(|| hex::encode(Sha256::digest(bytes)));
        self.list(name, digest)
    }

    /// Iterates over the fields that are set.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, &[String])> {
        let set = self.0.iter().filter(|(_, values)| !values.is_empty());
        set.map(|(name, values)| (*name, values.as_slice()))
    }

    fn values(&self, name: &str) -> &[String] {
        let found = self.0.iter().find(|(one, _)| *one == name);
        found.map_or(&[], |(_, values)| values)
    }

    /// Converts the fields into context for a change, meaning facts that the command does not modify.
    pub fn into_context(self) -> impl Iterator<Item = FieldChange> {
        let set = self.0.into_iter().filter(|(_, values)| !values.is_empty());
        set.map(|(name, unchanged)| FieldChange {
            field: name.to_owned(),
            unchanged,
            ..FieldChange::default()
        })
    }
}

/// Compares two versions of an object. `None` means that the object does not exist.
pub fn diff(
    action: &str,
    subject: impl Into<String>,
    before: Option<Fields>,
    after: Option<Fields>,
) -> Change {
    let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
    let names = if after.0.is_empty() { &before } else { &after };
    let fields = names.0.iter().filter_map(|(name, _)| {
        let mut field = FieldChange {
            field: (*name).to_owned(),
            ..FieldChange::default()
        };
        match (before.values(name), after.values(name)) {
            ([], []) => return None,
            (old, new) if old == new => field.unchanged = new.to_vec(),
            (old, new) => (field.before, field.after) = (old.to_vec(), new.to_vec()),
        }
        Some(field)
    });
    Change {
        action: action.to_owned(),
        subject: subject.into(),
        fields: fields.collect(),
        ..Change::default()
    }
}

/// Describes an action that has parameters but no previous version to compare against.
pub fn created(action: &str, subject: impl Into<String>, fields: Fields) -> Change {
    diff(action, subject, None, Some(fields))
}

/// Returns the values that a field had before the change.
#[must_use]
pub fn values_before<'a>(change: &'a Change, field: &str) -> &'a [String] {
    values(change, field, |field| &field.before)
}

/// Returns the values that a field has after the change.
#[must_use]
pub fn values_after<'a>(change: &'a Change, field: &str) -> &'a [String] {
    values(change, field, |field| &field.after)
}

fn values<'a>(
    change: &'a Change,
    name: &str,
    side: fn(&FieldChange) -> &Vec<String>,
) -> &'a [String] {
    match change.fields.iter().find(|one| one.field == name) {
        Some(field) if field.unchanged.is_empty() => side(field),
        Some(field) => &field.unchanged,
        None => &[],
    }
}

/// Returns true if the field describes an object's relationships rather than the object itself.
#[must_use]
pub fn is_relation(field: &str) -> bool {
    [
        LEADS_TO,
        LEADS_TO_TRUNCATED,
        SECRETS,
        PRIVILEGES,
        REACHED_BY,
    ]
    .contains(&field)
}
