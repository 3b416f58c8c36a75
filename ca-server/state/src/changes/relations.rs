//! Context for a change, from the privilege model: what an identity leads to, and who can obtain it.

use std::collections::BTreeSet;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::grant::Grant;
use mintmark_proto::mintmark::audit::v1::FieldChange;
use mintmark_proto::mintmark::raft::v1::Actor;
use sha2::{Digest as _, Sha256};

use super::Fields;
use super::objects::selector_list;
use crate::State;
use crate::approvals::is_remote;
use crate::join_tokens::join_token_leaf_subject;
use crate::privilege::{Holder, Privilege, Target};

/// The field with the further identities that the holder of an entry or a join token can obtain.
pub const LEADS_TO: &str = "leads_to";
/// The field that is set if [`LEADS_TO`] and [`SECRETS`] are incomplete.
pub const LEADS_TO_TRUNCATED: &str = "leads_to_truncated";
/// The field with the names of the secrets that become readable through the change.
pub const SECRETS: &str = "secrets";
/// The field, in requests only, with the entries, join tokens and API keys through which the change can be used.
pub const REACHED_BY: &str = "reached_by";

/// Limits on each list. They bound the work in `apply()`, and the size of requests and audit events.
const LIST_ITEMS_MAX: usize = 200;
const LIST_BYTES_MAX: usize = 16 * 1024;

pub(crate) fn is_relation(field: &str) -> bool {
    [LEADS_TO, LEADS_TO_TRUNCATED, SECRETS, REACHED_BY].contains(&field)
}

/// Takes items up to the limits, and returns whether there are more.
fn take_bounded(items: impl Iterator<Item = String>) -> (Vec<String>, bool) {
    let (mut taken, mut bytes) = (Vec::new(), 0_usize);
    for item in items {
        bytes = bytes.saturating_add(item.len());
        if taken.len() == LIST_ITEMS_MAX || bytes > LIST_BYTES_MAX {
            return (taken, true);
        }
        taken.push(item);
    }
    (taken, false)
}

impl State {
    /// Lists the identities and secrets that an entry leads to.
    pub(crate) fn reach_of_entry(
        &self,
        actor: &Actor,
        entry: &RegistrationEntry,
    ) -> Vec<FieldChange> {
        if !is_remote(actor) {
            return Vec::new();
        }
        let own = self.secrets.of_entry(&entry.id);
        let own = own.map(|secret| secret.name.as_str().to_owned()).collect();
        let id = &entry.spiffe_id;
        self.reach(|| Holder::Identity(id), id.as_str(), own)
    }

    /// Lists the identities and secrets that a node's join token leads to.
    pub(crate) fn reach_of_token(&self, alias: &str, sha256: &[u8]) -> Vec<FieldChange> {
        let holder = || Holder::JoinToken { alias, sha256 };
        self.reach(holder, alias, BTreeSet::new())
    }

    fn reach<'a>(
        &'a self,
        holder: impl Fn() -> Holder<'a>,
        own_id: &str,
        mut secrets: BTreeSet<String>,
    ) -> Vec<FieldChange> {
        let ids = self.identities_of(holder()).map(|id| id.to_string());
        let (mut ids, is_truncated) = take_bounded(ids.filter(|id| id != own_id));
        ids.sort_unstable();
        if !is_truncated {
            secrets.extend(self.privileges_of(holder()).filter_map(|one| match one {
                Privilege::Secret(secret) => Some(secret.name.as_str().to_owned()),
                _ => None,
            }));
        }
        let fields = Fields::default()
            .list(LEADS_TO, ids)
            .flag(LEADS_TO_TRUNCATED, is_truncated)
            .list(SECRETS, secrets);
        fields.into_context().collect()
    }

    /// Lists how an entry can be used. A mark belongs to the SPIFFE ID, so other entries with that ID count too.
    pub(crate) fn sources_of_entry(&self, entry: &RegistrationEntry) -> Option<FieldChange> {
        let mut sources = self.sources(|| Target::Entry(entry));
        if entry.admin || entry.downstream {
            sources.extend(self.sources(|| Target::Identity(&entry.spiffe_id)));
        }
        let own = format!("entry {}:", entry.id);
        sources.retain(|source| !source.starts_with(&own));
        reached_by(&sources)
    }

    /// Lists how the identities and API keys that hold a grant can be obtained.
    pub(crate) fn sources_of_grant(&self, grant: &Grant) -> Option<FieldChange> {
        let mut sources = BTreeSet::new();
        for id in grant.holder_spiffe_ids() {
            sources.extend(self.sources(|| Target::Identity(&id)));
        }
        for key in self.api_keys_with(grant) {
            // A rotation hands out a new secret, so it must void the request.
            let newest = key.secrets.iter().map(|secret| secret.created_at).max();
            let newest = newest.map(|time| format!(", last secret created at {time}"));
            sources.insert(format!("API key {}{}", key.id, newest.unwrap_or_default()));
        }
        reached_by(&sources)
    }

    fn sources<'a>(&'a self, target: impl Fn() -> Target<'a>) -> BTreeSet<String> {
        let mut sources = BTreeSet::new();
        for step in self.steps_to(target()) {
            sources.insert(match step.entry() {
                Some(entry) => {
                    let selectors = entry.selectors.iter().map(ToString::to_string);
                    let selectors = selector_list(selectors, " ");
                    let (id, parent) = (&entry.spiffe_id, &entry.parent_id);
                    format!("entry {}: {id} below {parent} for {selectors}", entry.id)
                }
                None => format!("attestation of {} with an SVID for {}", step.to, step.from),
            });
        }
        for token in self.join_tokens_to(target()) {
            let name = join_token_leaf_subject(&token.token_sha256);
            let until = Timestamp::from_unix_millis(token.expires_at_ms);
            let alias = match token.alias_spiffe_id.as_str() {
                "" => String::new(),
                alias => format!(" for {alias}"),
            };
            sources.insert(format!(
                "unused join token {name}{alias}, valid until {until}"
            ));
        }
        sources
    }
}

/// Sources beyond the limits are hashed, so that a change among them still voids the request.
fn reached_by(sources: &BTreeSet<String>) -> Option<FieldChange> {
    let (mut shown, is_truncated) = take_bounded(sources.iter().cloned());
    if is_truncated {
        let mut hasher = Sha256::new();
        for source in sources {
            hasher.update(Sha256::digest(source));
        }
        let (more, hash) = (sources.len() - shown.len(), hex::encode(hasher.finalize()));
        shown.push(format!("{more} more that are not shown (sha256:{hash})"));
    }
    let fields = Fields::default().list(REACHED_BY, shown);
    fields.into_context().next()
}
