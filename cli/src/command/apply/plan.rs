//! The list of changes needed to reconcile a cluster with the files, and the rules shared by all object kinds.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::header::EntryOrigin;
use mintmark_proto::mintmark::cluster::v1::ChangeSettingsRequest;
use mintmark_proto::mintmark::exchange::v1::PutIssuerRequest;
use mintmark_proto::mintmark::signin::v1::WhoAmIResponse;
use mintmark_proto::spire::types;
use serde::Deserialize;
use tonic::transport::Channel;

use super::invalid;
use crate::command::entry::apply::FieldChanges;
use crate::command::entry::document::EntryDocument;
use crate::command::entry::safeguards;

/// A section of the files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Deserialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Settings,
    Issuers,
    Federations,
    Entries,
    Grants,
    Secrets,
    Policy,
}

impl Kind {
    /// Returns the singular and plural names of this kind.
    pub fn nouns(self) -> (&'static str, &'static str) {
        match self {
            Self::Settings => ("settings", "settings"),
            Self::Issuers => ("issuer", "issuers"),
            Self::Federations => ("federation", "federations"),
            Self::Entries => ("entry", "entries"),
            Self::Grants => ("grant", "grants"),
            Self::Secrets => ("secret-access", "permissions to read secrets"),
            Self::Policy => ("policy", "policies"),
        }
    }
}

/// Determines which objects are owned by the files.
pub struct Ownership {
    /// The prefix of the IDs of new entries and grants.
    pub origin: EntryOrigin,
    /// False if the origin was derived from a path name, which unrelated directories may have in common.
    pub is_named: bool,
    /// Kinds whose objects are all owned by the files.
    pub exclusive: BTreeSet<Kind>,
}

impl Ownership {
    pub fn owns_all(&self, kind: Kind) -> bool {
        self.exclusive.contains(&kind)
    }
}

/// The cluster that the files are applied to, and the caller who applies them.
pub struct Target<'a> {
    pub context: &'a Context,
    pub channel: Channel,
    pub trust_domain: TrustDomain,
    pub caller: WhoAmIResponse,
    pub ownership: Ownership,
}

impl Target<'_> {
    /// Returns true if connected through the admin socket, where no role or approval is required.
    pub fn is_local(&self) -> bool {
        self.caller.caller == "local"
    }
}

/// The request that applies a change.
pub enum Action {
    Settings(Box<ChangeSettingsRequest>),
    PutIssuer(Box<PutIssuerRequest>),
    CreateFederation(Box<types::FederationRelationship>),
    UpdateFederation(Box<types::FederationRelationship>),
    PutBundle(Box<types::Bundle>),
    CreateEntry(Box<EntryDocument>),
    /// Updates an entry at the expected revision.
    UpdateEntry(Box<EntryDocument>, i64),
    PutGrant(Box<Grant>),
    /// The ID is empty for an entry that this run creates.
    Allow {
        secret: String,
        entry_id: String,
        spiffe_id: String,
    },
    Withdraw {
        secret: String,
        entry_id: String,
    },
    /// Removes the policy if the text is empty.
    Policy(String),
    DeleteEntry,
    EndGrant(GrantId),
    RemoveIssuer,
    RemoveFederation,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
    Delete,
}

/// The progress of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    Planned,
    Applied,
    /// Awaiting approval. Contains the ID of the approval request.
    Pending(String),
    Skipped(String),
    Failed(String),
}

pub struct Change {
    pub kind: Kind,
    pub verb: Verb,
    pub name: String,
    /// The ID of the entry or grant, once it has been assigned.
    pub id: String,
    pub fields: FieldChanges,
    pub action: Action,
    /// Fingerprint used to match this change to an approval request for the same change.
    pub fingerprint: String,
    /// Objects that must exist first.
    pub needs: Vec<(Kind, String)>,
    pub status: Status,
}

impl Change {
    /// Describes the change for an error message.
    pub fn operation(&self) -> String {
        let verb = if self.is_deletion() {
            "delete"
        } else {
            "apply"
        };
        let operation = format!("{verb} the {} {}", self.kind.nouns().0, self.name);
        operation.trim_end().to_owned()
    }

    pub fn new(kind: Kind, verb: Verb, name: impl Into<String>, action: Action) -> Self {
        Self {
            kind,
            verb,
            name: name.into(),
            id: String::new(),
            fields: FieldChanges::new(),
            action,
            fingerprint: String::new(),
            needs: Vec::new(),
            status: Status::Planned,
        }
    }

    pub fn is_deletion(&self) -> bool {
        self.verb == Verb::Delete
    }
}

/// An object's fields as text, in a fixed order. Equal values mean that there is nothing to change.
pub type Values = Vec<(&'static str, String)>;

pub fn fingerprint(kind: Kind, values: &Values) -> String {
    format!("{kind:?} {values:?}")
}

#[derive(Default)]
pub struct Plan {
    pub changes: Vec<Change>,
    pub unchanged: usize,
    /// Number of objects that `--prune` would have deleted. Set only when the flag was not passed.
    pub unpruned: usize,
    /// The first error that prevents the files from being applied even though they are valid. A dry run still shows the
    /// changes.
    pub refusal: Option<Failure>,
    pub prunes: bool,
    prune_max: Option<usize>,
}

impl Plan {
    pub fn new(prunes: bool, prune_max: Option<usize>) -> Self {
        Self {
            prunes,
            prune_max,
            ..Self::default()
        }
    }

    /// Adds a change that creates or updates an object, and returns the change. Does nothing if the object is already
    /// up to date.
    pub fn put(
        &mut self,
        kind: Kind,
        name: &str,
        (old, new): (Option<Values>, Values),
        action: Action,
    ) -> Option<&mut Change> {
        if old.as_ref() == Some(&new) {
            self.unchanged += 1;
            return None;
        }
        let verb = old.as_ref().map_or(Verb::Create, |_| Verb::Update);
        let pairs = old
            .iter()
            .flatten()
            .zip(&new)
            .filter(|(old, new)| old != new);
        let fields = pairs.map(|((field, old), (_, new))| (*field, old.clone(), new.clone()));
        self.changes.push(Change {
            fields: fields.collect(),
            fingerprint: fingerprint(kind, &new),
            ..Change::new(kind, verb, name, action)
        });
        self.changes.last_mut()
    }

    /// Adds the deletions for one kind. `owned` is the number of objects of that kind owned by the files.
    pub fn prune(&mut self, kind: Kind, deletions: Vec<Change>, owned: usize) {
        if !self.prunes {
            self.unpruned += deletions.len();
            return;
        }
        self.refuse(safeguards::too_many(
            kind.nouns().1,
            deletions.len(),
            owned,
            self.prune_max,
        ));
        self.changes.extend(deletions);
    }

    pub fn refuse(&mut self, refusal: Option<Failure>) {
        self.refusal = self.refusal.take().or(refusal);
    }
}

/// The names declared so far, each with its file.
#[derive(Default)]
pub struct Names(BTreeMap<String, String>);

impl Names {
    /// Records a name, and rejects it if it is a duplicate.
    pub fn insert(&mut self, name: &str, file: &str) -> Result<(), Failure> {
        match self.0.insert(name.to_owned(), file.to_owned()) {
            Some(other) => Err(invalid(
                file,
                format!("`{name}` is already declared in {other}"),
            )),
            None => Ok(()),
        }
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }
}

/// Builds the error for changes that would remove the caller's or the last admin's access.
pub fn lockout(reason: String) -> Failure {
    let what = "applying the files would lock out an operator, so nothing was changed";
    Failure::new("MM-3835", Exit::Conflict, what).with_reason(reason)
}
