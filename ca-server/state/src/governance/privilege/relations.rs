//! Adds context from the privilege model to a change: the access that an identity confers, and who can obtain that
//! identity.

use std::collections::BTreeSet;

use mintmark_governance::grant::Grant;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::FieldChange;
use mintmark_records::changes::{LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, SECRETS};
use mintmark_records::leaf::join_token_leaf_subject;
use sha2::{Digest as _, Sha256};

use super::{Gain, Holder, Privilege, Target};
use crate::State;
use crate::audit::changes::{Fields, selector_list};

/// Limits on each list, which bound the size of requests and audit events.
const LIST_ITEMS_MAX: usize = 200;
const LIST_BYTES_MAX: usize = 16 * 1024;
/// Maximum number of entries and privileges that `apply()` visits per command, regardless of the number of items.
const VISITS_MAX: usize = 10_000;

/// The remaining work budget for one command. Once it is exhausted, further lists are marked as truncated.
#[derive(Debug)]
pub(crate) struct Budget(usize);

impl Default for Budget {
    fn default() -> Self {
        Self(VISITS_MAX)
    }
}

impl Budget {
    /// Returns false if the visits exceed the budget.
    pub(crate) fn spend(&mut self, visits: usize) -> bool {
        let left = self.0.checked_sub(visits);
        self.0 = left.unwrap_or(0);
        left.is_some()
    }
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

/// Lists the access reachable in the privilege graph, excluding the starting identity.
fn reach<'a>(
    gains: impl Iterator<Item = Gain<'a>>,
    own_id: &str,
    budget: &mut Budget,
) -> Vec<FieldChange> {
    let (mut ids, mut secrets, mut privileges) =
        (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let mut is_truncated = false;
    for gain in gains {
        if !budget.spend(usize::from(!gain.is_own) + gain.privileges.len()) {
            is_truncated = true;
            break;
        }
        ids.extend(gain.id.filter(|id| id.as_str() != own_id));
        for privilege in gain.privileges {
            match privilege {
                Privilege::Secret(secret) => secrets.insert(secret.name.as_str().to_owned()),
                Privilege::Role(grant) => {
                    privileges.insert(format!("role {} in {}", grant.role, grant.scope))
                }
                Privilege::Mark(entry) => {
                    let marks = [(entry.admin, "admin"), (entry.downstream, "downstream")];
                    let marks = marks.into_iter().filter(|(is_set, _)| *is_set);
                    privileges.extend(marks.map(|(_, mark)| format!("mark {mark}")));
                    true
                }
                Privilege::Delegation(person) => {
                    privileges.insert(format!("delegation by operator/{person}"))
                }
            };
        }
    }
    let ids = ids.iter().map(ToString::to_string).collect();
    let mut fields = Fields::default();
    for (name, values) in [
        (LEADS_TO, ids),
        (SECRETS, secrets),
        (PRIVILEGES, privileges),
    ] {
        let (values, has_more) = take_bounded(values.into_iter());
        is_truncated |= has_more;
        fields = fields.list(name, values);
    }
    let fields = fields.flag(LEADS_TO_TRUNCATED, is_truncated);
    fields.into_context().collect()
}

impl State {
    /// Lists the access available to the workloads of an entry.
    pub(crate) fn reach_of_entry(
        &self,
        entry: &RegistrationEntry,
        budget: &mut Budget,
    ) -> Vec<FieldChange> {
        let secrets = self.secrets.of_entry(&entry.id).map(Privilege::Secret);
        let people = self.delegators_of(entry).into_iter();
        let own = Gain {
            id: None,
            is_own: true,
            privileges: secrets.chain(people.map(Privilege::Delegation)).collect(),
        };
        let gains = std::iter::once(own).chain(self.gains_of(Holder::Identity(&entry.spiffe_id)));
        reach(gains, entry.spiffe_id.as_str(), budget)
    }

    /// Lists the access available to the holder of a join token or an API key.
    pub(crate) fn reach_of_credential(&self, holder: Holder<'_>) -> Vec<FieldChange> {
        let mut budget = Budget::default();
        match holder {
            Holder::JoinToken { alias, .. } => reach(self.gains_of(holder), alias, &mut budget),
            _ => {
                let gains = self.gains_of(holder).map(|gain| Gain { id: None, ..gain });
                reach(gains, "", &mut budget)
            }
        }
    }

    /// Lists the access available to a node with this ID and these selectors once it has joined.
    pub(crate) fn reach_of_node(
        &self,
        agent: &SpiffeId,
        selectors: &Selectors,
        budget: &mut Budget,
    ) -> Vec<FieldChange> {
        let candidates = selectors.iter();
        let candidates = candidates.flat_map(|first| self.entries.aliases_by_first_selector(first));
        let aliases = candidates.filter(|alias| alias.matches(selectors));
        let ids = std::iter::once(agent).chain(aliases.map(|alias| &alias.spiffe_id));
        let gains = ids.flat_map(|id| self.gains_of(Holder::Identity(id)));
        reach(gains, agent.as_str(), budget)
    }

    /// Lists the access available to the holder of a minted SVID. Unlike a node with that ID, the
    /// holder does not get the ID's children.
    pub(crate) fn reach_of_svid(&self, id: &SpiffeId, budget: &mut Budget) -> Vec<FieldChange> {
        let own = self.gains_of(Holder::Identity(id)).take(1);
        let agents = self.exchanged_agents(id).into_iter();
        let attested = agents.flat_map(|agent| self.gains_of(Holder::Identity(&agent)));
        reach(own.chain(attested), id.as_str(), budget)
    }

    /// Lists the entries, unused join tokens and API keys through which these entries or this grant can be used. It
    /// walks the graph once, however many entries there are.
    pub(crate) fn sources_of(
        &self,
        entries: &[RegistrationEntry],
        grant: Option<&Grant>,
    ) -> Option<FieldChange> {
        let holders: Vec<_> = grant
            .iter()
            .flat_map(|one| one.holder_spiffe_ids())
            .collect();
        // A mark applies to the SPIFFE ID, so include other entries with the same ID.
        let marked = entries.iter().filter(|one| one.admin || one.downstream);
        let ids = holders.iter().chain(marked.map(|one| &one.spiffe_id));
        let targets = ids
            .map(Target::Identity)
            .chain(entries.iter().map(Target::Entry));
        let (steps, tokens) = self.steps_and_tokens_to(targets);

        let mut sources = BTreeSet::new();
        let mut listed: BTreeSet<_> = entries.iter().map(|one| &one.id).collect();
        for step in steps {
            match step.entry() {
                Some(entry) if listed.insert(&entry.id) => sources.insert(entry_source(entry)),
                Some(_) => false,
                None => sources.insert(format!(
                    "attestation of {} with an SVID for {}",
                    step.to, step.from
                )),
            };
        }
        for token in tokens {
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
        for key in grant.iter().flat_map(|one| self.api_keys_with(one)) {
            // Rotating a key issues a new secret, so it must invalidate the request.
            let newest = key.secrets.iter().map(|secret| secret.created_at).max();
            let newest = newest.map(|time| format!(", last secret created at {time}"));
            sources.insert(format!("API key {}{}", key.id, newest.unwrap_or_default()));
        }
        reached_by(&sources)
    }
}

fn entry_source(entry: &RegistrationEntry) -> String {
    let selectors = selector_list(entry.selectors.iter().map(ToString::to_string), " ");
    let (id, parent) = (&entry.spiffe_id, &entry.parent_id);
    format!("entry {}: {id} below {parent} for {selectors}", entry.id)
}

/// Sources beyond the limits are hashed, so that a change to any of them still invalidates the request.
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
