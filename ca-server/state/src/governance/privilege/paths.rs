//! The inverse of the privilege model: who can obtain an identity or a secret.

use mintmark_governance::api_key::ApiKey;
use mintmark_governance::grant::Grant;
use mintmark_governance::workload_secret::WorkloadSecret;
use mintmark_identity::entry::RegistrationEntry;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::JoinToken;

use super::edges::{Step, Via, is_any_exchanged_agent};
use super::{Holder, Walk};
use crate::State;
use crate::entries::RegistrationEntries;

/// The object of an inverse query.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    /// An SVID with this ID, from any entry.
    Identity(&'a SpiffeId),
    /// One entry, which need not be stored yet.
    Entry(&'a RegistrationEntry),
    /// A secret, through any entry that has access to it.
    Secret(&'a WorkloadSecret),
}

impl RegistrationEntries {
    fn add_target<'a>(&'a self, walk: &mut Walk<'a>, target: Target<'a>) {
        match target {
            Target::Identity(id) => walk.visit(id.clone()),
            Target::Entry(entry) => walk.visit_entry(entry),
            Target::Secret(secret) => {
                // Reverse the order, because the walk visits the most recently added entry first.
                let ids = secret.entry_ids.iter().rev();
                let entries = ids.filter_map(|id| self.get(id));
                entries.for_each(|entry| walk.visit_entry(entry));
            }
        }
    }
}

impl State {
    /// Lazily iterates over the edges that lead to the target, nearest first.
    #[cfg(feature = "testing")]
    pub fn steps_to<'a>(&'a self, target: Target<'a>) -> impl Iterator<Item = Step<'a>> + use<'a> {
        let mut walk = Walk::up(self);
        self.entries.add_target(&mut walk, target);
        walk
    }

    /// Returns the unused join tokens that can be used to obtain the target, ordered by expiry.
    #[must_use]
    #[cfg(feature = "testing")]
    pub fn join_tokens_to<'a>(&'a self, target: Target<'a>) -> Vec<&'a JoinToken> {
        self.steps_and_tokens_to([target]).1
    }

    /// Returns the edges and the unused join tokens that lead to any of the targets, from a single walk.
    pub(super) fn steps_and_tokens_to<'a>(
        &'a self,
        targets: impl IntoIterator<Item = Target<'a>>,
    ) -> (Vec<Step<'a>>, Vec<&'a JoinToken>) {
        let mut walk = Walk::up(self);
        for target in targets {
            self.entries.add_target(&mut walk, target);
        }
        let steps = walk.by_ref().collect();
        let ids = walk.finish();
        let leads_there =
            |token: &&JoinToken| self.ids_of_token(token).iter().any(|id| ids.contains(id));
        (
            steps,
            self.tokens.unused_by_expiry().filter(leads_there).collect(),
        )
    }

    /// Iterates over the API keys that hold this grant. The grant does not have to be stored yet.
    pub fn api_keys_with<'a>(&'a self, grant: &Grant) -> impl Iterator<Item = &'a ApiKey> {
        let keys = self.api_keys();
        keys.filter(|key| grant.is_held_by(&self.api_key_selectors(&key.id)))
    }

    /// The IDs that a node has after joining with this token, before any entry applies.
    #[must_use]
    pub fn ids_of_token(&self, token: &JoinToken) -> Vec<SpiffeId> {
        let mut ids = self.own_ids(Holder::JoinToken {
            alias: &token.alias_spiffe_id,
            sha256: &token.token_sha256,
        });
        // An upward walk finds only exchangeable IDs that have an entry, and the alias does not have an entry yet.
        let exchanged = |id| self.exchanged_agents(id);
        let any = ids.iter().flat_map(exchanged).find(is_any_exchanged_agent);
        ids.extend(any);
        ids
    }

    /// Returns true if an entry refers to an ID that is not assigned by any entry. IDs of exchangeable SVIDs are only
    /// implied, so they are not reported.
    #[must_use]
    pub fn is_unclaimed(&self, step: &Step<'_>) -> bool {
        let has_entry = |id: &SpiffeId| self.entries.count_with_spiffe_id(id) > 0;
        step.via != Via::NodeAttestation
            && !is_any_exchanged_agent(&step.from)
            && !has_entry(&step.from)
            && !self.svid_candidates(&step.from).any(|id| has_entry(&id))
    }
}
