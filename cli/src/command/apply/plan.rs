//! The list of changes needed to reconcile a cluster with the files, and the rules shared by all object kinds.

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::header::EntryOrigin;
use mintmark_proto::mintmark::cluster::v1::ChangeSettingsRequest;
use mintmark_proto::mintmark::exchange::v1::PutIssuerRequest;
use mintmark_proto::mintmark::signin::v1::WhoAmIResponse;
use mintmark_proto::spire::types;
use serde::Deserialize;
use tonic::transport::Channel;

use super::invalid;
use super::ownership::{Claim, Ownership, Source};
use crate::command::entry::changes::FieldChanges;
use crate::command::entry::document::EntryDocument;
use crate::command::entry::dry_run::Verdict;
use crate::command::entry::safeguards;

/// A section of the files. Objects refer only to earlier kinds. A new policy comes last, so that it cannot deny the rest.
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

/// The cluster that the files are applied to, and the caller who applies them.
pub struct Target<'a> {
    pub context: &'a Context,
    pub channel: Channel,
    pub trust_domain: TrustDomain,
    pub caller: WhoAmIResponse,
    pub ownership: Ownership,
    /// Whether the command is `entry apply` or `entry diff`.
    pub is_entries_only: bool,
}

impl Target<'_> {
    /// Returns true if connected through the admin socket, where no role or approval is required.
    pub fn is_local(&self) -> bool {
        self.caller.caller == "local"
    }

    /// Returns true if all of the caller's roles have a scope, as in `tenant /acme`.
    pub fn is_scoped(&self) -> bool {
        self.caller.roles.iter().all(|role| role.contains(" /"))
    }

    /// Returns false for tenants and developers, who cannot list grants or federations, nor have created any.
    pub fn reads_everything(&self) -> bool {
        let is_limited =
            |role: &String| role.contains(" /") || role == "tenant" || role == "developer";
        !self.caller.roles.iter().all(is_limited)
    }

    /// Returns true if the objects of a kind must be listed even if the files declare none.
    pub fn surveys(&self, kind: Kind) -> bool {
        self.ownership.owns_all(kind) || (self.ownership.name.is_some() && self.reads_everything())
    }
}

/// The request that applies a change.
pub enum Action {
    Settings(Box<ChangeSettingsRequest>),
    PutIssuer(Box<PutIssuerRequest>),
    CreateFederation(Box<types::FederationRelationship>),
    UpdateFederation(Box<types::FederationRelationship>),
    PutBundle(Box<types::Bundle>),
    CreateEntry(Box<EntryDocument>, EntryOrigin),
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
    DeleteEntry(Box<EntryDocument>),
    EndGrant(GrantId),
    RemoveIssuer,
    RemoveFederation,
    /// The change was rejected during planning.
    None,
}

/// Servers return their verdicts on entries in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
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
    /// Identifies the change in `needs`. It differs from the name if that is not unique.
    pub key: String,
    /// Changes that must have been applied first, if the plan contains them.
    pub needs: Vec<(Kind, String)>,
    /// Whether another entry takes over the SPIFFE ID, parent and selectors that this one gives up.
    pub makes_way: bool,
    /// Steps run in ascending order. The changes of a step have one kind and verb, and do not need each other.
    pub step: usize,
    pub verdict: Verdict,
    pub status: Status,
    /// The error behind `Status::Failed`. If a whole batch fails, only one of its changes has the error.
    pub failure: Option<Failure>,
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
        let name = name.into();
        Self {
            kind,
            verb,
            key: name.clone(),
            name,
            failure: None,
            id: String::new(),
            fields: FieldChanges::new(),
            action,
            fingerprint: String::new(),
            needs: Vec::new(),
            makes_way: false,
            step: 0,
            verdict: Verdict::default(),
            status: Status::Planned,
        }
    }

    pub fn fail(&mut self, failure: Failure) {
        self.status = Status::Failed(match failure.reason() {
            "" => failure.message().to_owned(),
            reason => reason.to_owned(),
        });
        self.failure = Some(failure);
    }

    /// Returns the entry that is created, updated or deleted.
    pub fn entry(&self) -> Option<&EntryDocument> {
        match &self.action {
            Action::CreateEntry(entry, _)
            | Action::UpdateEntry(entry, _)
            | Action::DeleteEntry(entry) => Some(entry),
            _ => None,
        }
    }

    /// Orders the changes whose `needs` are met.
    ///
    /// Withdrawing access to a secret never has to wait. Other deletions come last and in reverse order, so that
    /// nothing is deleted before the objects that refer to it, unless an entry makes way for another.
    fn precedence(&self) -> (u8, u8, Verb) {
        match (self.kind, self.verb) {
            (Kind::Secrets, Verb::Delete) => (0, 0, self.verb),
            (kind, Verb::Delete) if !self.makes_way => (2, u8::MAX - kind as u8, self.verb),
            (kind, verb) => (1, kind as u8, verb),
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

/// Why an object is reported although it is not changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Concern {
    /// It is no longer in the files, and `--prune` would delete it.
    Unpruned,
    /// It is not in the files, and `--prune` would not delete it.
    Undeclared,
    /// It is in the files, but would not be pruned after its removal from them.
    Unowned,
    /// Its new owner has not taken it over yet.
    Moving,
}

pub struct Notice {
    pub concern: Concern,
    pub kind: Kind,
    pub name: String,
    pub id: String,
}

#[derive(Default)]
pub struct Plan {
    pub changes: Vec<Change>,
    pub unchanged: usize,
    pub notices: Vec<Notice>,
    /// Undeclared entries that give the identity of a created or updated entry to other processes.
    pub kept: Vec<EntryDocument>,
    /// The first error that prevents the files from being applied even though they are valid. A dry run still shows the
    /// changes.
    pub refusal: Option<Failure>,
    pub prunes: bool,
    pub prune_max: Option<usize>,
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
            for one in deletions {
                self.report(Concern::Unpruned, kind, &one.name, &one.id);
            }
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

    /// Prunes objects that have no owner of their own if their kind is exclusive, and otherwise reports them.
    pub fn prune_exclusive(
        &mut self,
        kind: Kind,
        deletions: Vec<Change>,
        all: usize,
        ownership: &Ownership,
    ) {
        if ownership.owns_all(kind) {
            self.prune(kind, deletions, all);
        } else if ownership.name.is_some() {
            for one in deletions {
                self.report(Concern::Undeclared, kind, &one.name, "");
            }
        }
    }

    pub fn report(&mut self, concern: Concern, kind: Kind, name: &str, id: &str) {
        self.notices.push(Notice {
            concern,
            kind,
            name: name.to_owned(),
            id: id.to_owned(),
        });
    }

    /// Adds a change that has already failed. The other changes are still applied.
    pub fn reject(&mut self, kind: Kind, verb: Verb, name: &str, failure: Failure) {
        let mut change = Change::new(kind, verb, name, Action::None);
        change.fail(failure);
        self.changes.push(change);
    }

    /// Sorts the changes topologically by their `needs`, and numbers the steps.
    pub fn sort(&mut self) {
        let (mut rest, mut step) = (std::mem::take(&mut self.changes), 0);
        while !rest.is_empty() {
            // An entry needs its issuer and federations to exist, so it does not wait for their deletion.
            let can_be_needed =
                |one: &&Change| !one.is_deletion() || one.makes_way || one.kind == Kind::Secrets;
            let needed = rest.iter().filter(can_be_needed);
            let keys = BTreeSet::from_iter(needed.map(|one| (one.kind, one.key.clone())));
            let is_blocked = |one: &Change| one.needs.iter().any(|need| keys.contains(need));
            let position = |one: &Change| (is_blocked(one), one.precedence());
            let first = rest.iter().map(position).min();
            let ready = rest.extract_if(.., |one| Some(position(one)) == first);
            self.changes.extend(ready.map(|one| Change { step, ..one }));
            step += 1;
        }
    }

    /// Prevents the whole run.
    pub fn refuse(&mut self, refusal: Option<Failure>) {
        self.refusal = self.refusal.take().or(refusal);
    }
}

/// Returns the reason to report a declared object, if any.
pub fn concern_about(
    kind: Kind,
    claim: Claim,
    source: &Source,
    ownership: &Ownership,
) -> Option<Concern> {
    match claim {
        Claim::Own if source.moved_to.is_some() => Some(Concern::Moving),
        Claim::Borrow if ownership.name.is_some() && !ownership.owns_all(kind) => {
            Some(Concern::Unowned)
        }
        _ => None,
    }
}

/// Builds the error for a valid declaration that does not fit the cluster's current state.
pub fn inapplicable(file: &str, reason: String) -> Failure {
    Failure::new(
        code::CHANGES_REJECTED,
        format!("cannot apply part of {file}"),
    )
    .with_reason(reason)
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
    Failure::new(code::ADMIN_LOCKOUT, what).with_reason(reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn needing_another_kind_does_not_reorder_entries() {
        let verbs = [Verb::Create, Verb::Update, Verb::Delete];
        for kind in [Kind::Issuers, Kind::Federations] {
            for verb in verbs {
                let mut plan = Plan::default();
                let [mut create, update, delete] =
                    verbs.map(|verb| Change::new(Kind::Entries, verb, "web", Action::None));
                create.needs.push((kind, "partner".to_owned()));
                let other = Change::new(kind, verb, "partner", Action::None);
                plan.changes.extend([delete, update, create, other]);
                plan.sort();
                plan.changes.retain(|one| one.kind == Kind::Entries);
                let order = Vec::from_iter(plan.changes.iter().map(|one| one.verb));
                assert_eq!(order, verbs, "{verb:?} {kind:?}");
            }
        }
    }
}
