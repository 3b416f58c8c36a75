//! The list of changes that make a cluster match the files, and the rules that all kinds of objects share.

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
    /// Returns the name of one object and of several.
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

/// Which objects belong to the files.
pub struct Ownership {
    /// The prefix of the IDs of new entries and grants.
    pub origin: EntryOrigin,
    /// False if the origin is only a path's name, which unrelated directories may share.
    pub is_named: bool,
    /// Kinds of which the files own every object.
    pub exclusive: BTreeSet<Kind>,
}

impl Ownership {
    pub fn owns_all(&self, kind: Kind) -> bool {
        self.exclusive.contains(&kind)
    }
}

/// The cluster that the files are applied to, and by whom.
pub struct Target<'a> {
    pub context: &'a Context,
    pub channel: Channel,
    pub trust_domain: TrustDomain,
    pub caller: WhoAmIResponse,
    pub ownership: Ownership,
}

impl Target<'_> {
    /// Returns true at the admin socket, which needs neither a role nor approvals.
    pub fn is_local(&self) -> bool {
        self.caller.caller == "local"
    }
}

/// The request that makes a change.
pub enum Action {
    Settings(Box<ChangeSettingsRequest>),
    PutIssuer(Box<PutIssuerRequest>),
    CreateFederation(Box<types::FederationRelationship>),
    UpdateFederation(Box<types::FederationRelationship>),
    PutBundle(Box<types::Bundle>),
    CreateEntry(Box<EntryDocument>),
    /// With the expected revision.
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

/// How far a change has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Status {
    Planned,
    Applied,
    /// With the ID of the approval request.
    Pending(String),
    Skipped(String),
    Failed(String),
}

pub struct Change {
    pub kind: Kind,
    pub verb: Verb,
    pub name: String,
    /// The ID of an entry or grant, once it has one.
    pub id: String,
    pub fields: FieldChanges,
    pub action: Action,
    /// Equal to the fingerprint of an approval request for the same change.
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
    /// Number of objects that `--prune` would delete, if it was not given.
    pub unpruned: usize,
    /// The first reason not to apply valid files. A dry run still shows the changes.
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

    /// Adds the creation or update of an object and returns it, unless the object already matches.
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

    /// Adds the deletions of one kind, of which the files own `owned` objects.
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
    let what = "the files would lock an operator out, so nothing was applied";
    Failure::new("MM-3835", Exit::Conflict, what).with_reason(reason)
}
