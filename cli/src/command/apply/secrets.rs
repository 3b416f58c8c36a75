//! The `secrets` section, which specifies the entries that may read each secret. The files never contain secret values.
//!
//! Access belongs to the owner of the entry, so several owners can list their own readers of one secret.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::secrets::v1::Secret;
use mintmark_proto::mintmark::secrets::v1::secrets_client::SecretsClient;
use serde::Deserialize;
use tonic::transport::Channel;

use super::entries::{is_from_kubernetes, owner};
use super::files::Declared;
use super::matching::{DeclaredEntry, matched_ids};
use super::ownership::{Claim, Ownership};
use super::plan::{Action, Change, Concern, Kind, Names, Plan, Values, Verb, inapplicable};
use crate::command::entry::document::EntryDocument;
use crate::command::entry::field_formats::null_as_default;
use crate::command::secret;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecretDocument {
    name: String,
    /// All entries that may read the secret, identified by SPIFFE ID or entry ID.
    #[serde(deserialize_with = "null_as_default")]
    allow: Vec<String>,
}

pub async fn fetch(channel: Channel) -> Result<Vec<Secret>, Failure> {
    secret::list(&mut SecretsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
        .await
}

pub fn values(secret: &str, entry_id: &str) -> Values {
    vec![
        ("secret", secret.to_owned()),
        ("entry_id", entry_id.to_owned()),
    ]
}

/// Returns the entry IDs that access is tied to: those that the files name, and the readers whose access this run
/// neither confirms by SPIFFE ID nor withdraws.
pub fn pinned_ids<'a>(
    declared: &'a Declared<SecretDocument>,
    secrets: &'a [Secret],
    readers: &Readers<'_>,
    prunes: bool,
) -> BTreeSet<&'a str> {
    let mut pinned = BTreeSet::new();
    pinned.extend(
        declared
            .iter()
            .flat_map(|one| &one.1.allow)
            .map(String::as_str),
    );
    for secret in secrets {
        let document = declared.iter().find(|one| one.1.name == secret.name);
        for id in &secret.entry_ids {
            let is_settled = match (document, readers.existing.get(&**id)) {
                (Some((_, one)), Some(old)) if one.allow.contains(&old.spiffe_id) => {
                    readers.declared(&old.spiffe_id).len() == 1
                }
                (Some(_), _) => prunes,
                (None, _) => false,
            };
            pinned.extend((!is_settled).then_some(id.as_str()));
        }
    }
    pinned
}

/// The entries that `allow` can refer to.
pub struct Readers<'a> {
    ownership: &'a Ownership,
    /// By SPIFFE ID, by the `id` in the file, and by the ID in the cluster.
    declared: BTreeMap<&'a str, Vec<&'a DeclaredEntry<'a>>>,
    existing: BTreeMap<&'a str, &'a EntryDocument>,
    matched: BTreeSet<&'a str>,
}

impl<'a> Readers<'a> {
    pub fn new(
        declared: &'a [DeclaredEntry<'a>],
        existing: &'a [EntryDocument],
        ownership: &'a Ownership,
    ) -> Self {
        let mut readers = Self {
            ownership,
            declared: BTreeMap::new(),
            existing: BTreeMap::new(),
            matched: matched_ids(declared),
        };
        readers
            .existing
            .extend(existing.iter().map(|one| (&*one.id, one)));
        for one in declared {
            let stored = one
                .existing
                .map(|old| &old.id)
                .filter(|id| **id != one.entry.id);
            let names = [&one.entry.spiffe_id, &one.entry.id]
                .into_iter()
                .chain(stored);
            for name in names.filter(|name| !name.is_empty()) {
                readers.declared.entry(name).or_default().push(one);
            }
        }
        readers
    }

    /// Includes expired entries, so that the meaning of a SPIFFE ID does not change over time.
    fn declared(&self, name: &str) -> &[&'a DeclaredEntry<'a>] {
        self.declared.get(name).map_or(&[], Vec::as_slice)
    }

    /// Returns true if the entry's access is another owner's to manage.
    fn is_foreign(&self, old: &EntryDocument) -> bool {
        let takes = |one: &&DeclaredEntry<'_>| {
            self.ownership.claim(Kind::Entries, owner(old), &one.source) == Claim::Take
        };
        self.ownership.is_foreign(Kind::Entries, owner(old))
            && !is_from_kubernetes(old)
            && !self.ownership.owns_all(Kind::Secrets)
            && !self.declared(&old.id).iter().any(takes)
    }

    /// Plans one item of `allow`, and returns the existing entry that it refers to.
    ///
    /// A SPIFFE ID refers only to the entries in the files. Otherwise, anyone allowed to create an entry with that ID
    /// would receive the secret on the next run.
    fn allow(
        &self,
        item: &str,
        secret: &Secret,
        file: &str,
        plan: &mut Plan,
    ) -> Result<Option<&'a EntryDocument>, Failure> {
        let unfit = |why| Err(inapplicable(file, format!("{item} {why}")));
        let is_removed =
            |old: &EntryDocument| !self.matched.contains(item) && self.ownership.owns(owner(old));
        let (new, old, spiffe_id) = match (self.declared(item), self.existing.get(item)) {
            ([one], _) => (Some(*one), one.existing, &one.entry.spiffe_id),
            ([], Some(old)) if is_removed(old) => return unfit("is no longer in `entries`"),
            ([], Some(old)) => (None, Some(*old), &old.spiffe_id),
            ([], None) => {
                return unfit("is neither an entry ID nor the SPIFFE ID of an entry in the files");
            }
            _ => return unfit("has several entries in the files: list their entry IDs instead"),
        };
        let is_gone = old.is_none_or(|old| self.is_foreign(old));
        if new.is_some_and(|one| one.has_expired || (is_gone && one.source.moved_to.is_some())) {
            return Ok(None);
        }
        let name = format!("{} for {spiffe_id}", secret.name);
        let entry_id = old.map(|old| old.id.clone()).unwrap_or_default();
        let is_allowed = secret.entry_ids.contains(&entry_id);
        if let Some(old) = old.filter(|old| self.is_foreign(old))
            && (!is_allowed || self.ownership.name.is_some())
        {
            let next =
                "list the access in the files of the entry's owner, or add `exclusive: [secrets]`";
            return Err(owner(old)
                .conflict(&format!("the access to {name}"))
                .with_next_step(next));
        }
        if new.is_none() && !is_allowed && self.matched.contains(item) {
            return unfit("was edited ambiguously");
        }
        let values = values(&secret.name, &entry_id);
        let compared = (is_allowed.then(|| values.clone()), values);
        let action = Action::Allow {
            secret: secret.name.clone(),
            entry_id,
            spiffe_id: spiffe_id.clone(),
        };
        if let Some(change) = plan.put(Kind::Secrets, &name, compared, action) {
            change
                .needs
                .extend(new.map(|one| (Kind::Entries, one.key())));
        }
        Ok(old)
    }

    /// Returns the withdrawals for a declared secret.
    fn plan_secret(
        &self,
        secret: &Secret,
        allow: &[String],
        file: &str,
        plan: &mut Plan,
    ) -> Vec<Change> {
        let mut listed = BTreeSet::new();
        for item in allow {
            match self.allow(item, secret, file, plan) {
                Ok(old) => listed.extend(old.map(|old| old.id.as_str())),
                Err(failure) => plan.reject(
                    Kind::Secrets,
                    Verb::Create,
                    &format!("{} for {item}", secret.name),
                    failure,
                ),
            }
        }
        let mut withdrawals = Vec::new();
        for id in secret
            .entry_ids
            .iter()
            .filter(|id| !listed.contains(id.as_str()))
        {
            let old = self.existing.get(&**id);
            let name = format!(
                "{} for {}",
                secret.name,
                old.map_or(id, |old| &old.spiffe_id)
            );
            if old.is_some_and(|old| self.is_foreign(old)) {
                plan.report(Concern::Undeclared, Kind::Secrets, &name, id);
            } else if !old.is_some_and(|old| self.may_be_meant(old, allow)) {
                let action = Action::Withdraw {
                    secret: secret.name.clone(),
                    entry_id: id.clone(),
                };
                withdrawals.push(Change {
                    id: id.clone(),
                    key: id.clone(),
                    ..Change::new(Kind::Secrets, Verb::Delete, name, action)
                });
            }
        }
        withdrawals
    }

    /// Returns true if an item that was rejected may refer to this reader.
    fn may_be_meant(&self, old: &EntryDocument, allow: &[String]) -> bool {
        let is_it = |one: &&DeclaredEntry<'_>| {
            !one.has_expired
                && one
                    .existing
                    .iter()
                    .chain(&one.candidates)
                    .any(|it| it.id == old.id)
        };
        allow.contains(&old.spiffe_id)
            && match self.declared(&old.spiffe_id) {
                [] => !self.matched.contains(&*old.id) && !self.ownership.owns(owner(old)),
                declared => declared.iter().any(is_it),
            }
    }

    /// Reports the readers of a secret that is not in the files. Its item may have been deleted, but the access may
    /// just as well be managed by hand.
    fn report_secret(&self, secret: &Secret, plan: &mut Plan) {
        for old in secret
            .entry_ids
            .iter()
            .filter_map(|id| self.existing.get(&**id))
        {
            let is_relevant = match self.ownership.name {
                Some(_) => !self.is_foreign(old),
                None => self.matched.contains(&*old.id),
            };
            if is_relevant {
                let name = format!("{} for {}", secret.name, old.spiffe_id);
                plan.report(Concern::Undeclared, Kind::Secrets, &name, &old.id);
            }
        }
    }
}

pub fn plan(
    declared: &Declared<SecretDocument>,
    secrets: &[Secret],
    readers: &Readers<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let (mut names, mut withdrawals, mut owned) = (Names::default(), Vec::new(), 0);
    for (file, SecretDocument { name, allow }) in declared {
        names.insert(name, file)?;
        if let Some(secret) = secrets.iter().find(|one| one.name == *name) {
            withdrawals.extend(readers.plan_secret(secret, allow, file, plan));
            owned += secret.entry_ids.len();
        } else {
            let why = format!("secret {name} does not exist, and files cannot contain its value");
            let failure = inapplicable(file, why)
                .with_next_step("store it first: `mintmark secret create NAME`");
            plan.reject(Kind::Secrets, Verb::Create, name, failure);
        }
    }
    for secret in secrets.iter().filter(|one| !names.contains(&one.name)) {
        readers.report_secret(secret, plan);
    }
    if !plan.prunes {
        reject_carrying_updates(&withdrawals, plan);
    }
    plan.prune(Kind::Secrets, withdrawals, owned);
    Ok(())
}

/// Fails the updates that would pass unpruned access on to other processes.
fn reject_carrying_updates(unpruned: &[Change], plan: &mut Plan) {
    let mut readers = BTreeSet::new();
    readers.extend(unpruned.iter().map(|one| one.id.as_str()));
    let is_unpruned =
        |(kind, id): &(Kind, String)| *kind == Kind::Secrets && readers.contains(&**id);
    for change in &mut plan.changes {
        if change.failure.is_none() && change.needs.iter().any(is_unpruned) {
            let why = format!(
                "the update of {} would pass on a secret that the files do not allow it",
                change.name
            );
            change.fail(
                inapplicable("the files", why)
                    .with_next_step("add --prune, or list the entry in `allow`"),
            );
        }
    }
}
