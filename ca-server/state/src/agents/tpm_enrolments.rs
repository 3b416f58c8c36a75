//! The TPMs that are allowed to join, keyed by endorsement key hash.
//!
//! A manufacturer's certificate proves that a TPM is genuine but not who owns it, so every TPM must be enrolled.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::selector::{Selector, Selectors};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::node::v1::{StoredTpmEnrolment, TpmEnrolment};
use mintmark_proto::mintmark::raft::v1::{
    Actor, AttestNode, CommandResult, CreateTpmEnrolments, DeleteTpmEnrolment,
};
use mintmark_proto::mintmark::state::v1::Snapshot;

use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::{AfterRestore, Withdrawal};
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::command::{
    Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, Sender, When,
};
use crate::core::format::FORMAT_TOKENLESS_JOINS;
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;
use crate::governance::privilege::relations::Budget;

pub(super) const TPM_METHOD: &str = "tpm";

const ENROLMENTS_MAX: usize = 100_000;
const ENROLMENT_BATCH_MAX: usize = 1_000;
const NAME_MAX: usize = 128;

#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct TpmEnrolments {
    by_hash: BTreeMap<[u8; 32], StoredTpmEnrolment>,
    by_name: BTreeSet<(String, [u8; 32])>,
}

impl TpmEnrolments {
    fn insert(&mut self, hash: [u8; 32], stored: StoredTpmEnrolment) {
        self.by_name.insert((name_of(&stored).to_owned(), hash));
        self.by_hash.insert(hash, stored);
    }

    fn remove(&mut self, hash: &[u8; 32]) -> Option<StoredTpmEnrolment> {
        let stored = self.by_hash.remove(hash)?;
        self.by_name.remove(&(name_of(&stored).to_owned(), *hash));
        Some(stored)
    }

    /// Returns the enrolments whose nodes have all of these selectors.
    pub(crate) fn matching(&self, selectors: &Selectors) -> Vec<&TpmEnrolment> {
        // A hash sorts after a name, and has fewer candidates.
        let hashes: Vec<_> = match selectors.last().and_then(|one| one.value().split_once(':')) {
            Some(("pub_hash", hash)) => hex::decode(hash).into_iter().collect(),
            Some(("name", name)) => {
                let named = (name.to_owned(), [0; 32])..=(name.to_owned(), [u8::MAX; 32]);
                self.by_name
                    .range(named)
                    .map(|(_, hash)| hash.to_vec())
                    .collect()
            }
            _ => Vec::new(),
        };
        let found = hashes
            .iter()
            .filter_map(|hash| self.by_hash.get(hash.as_slice())?.enrolment.as_ref());
        found
            .filter(|one| selectors.is_subset(&selectors_of(one)))
            .collect()
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for stored in &snapshot.tpm_enrolments {
            let hash = stored.enrolment.as_ref().map(|one| &*one.ek_sha256);
            let hash = hash.and_then(|hash| hash.try_into().ok());
            let hash = hash.ok_or(SnapshotError::InvalidRecord("TPM enrolment"))?;
            decoded.insert(hash, stored.clone());
        }
        Ok(decoded)
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.tpm_enrolments = self.by_hash.values().cloned().collect();
    }
}

fn subject(ek_sha256: &[u8]) -> String {
    format!("tpm/{}", hex::encode(ek_sha256))
}

fn selector(key: &str, value: &str) -> Option<Selector> {
    let selector = Selector::new(TPM_METHOD, format!("{key}:{value}"));
    selector.ok().filter(|_| !value.is_empty())
}

/// Returns the selectors with which the enrolled machine attests.
pub(super) fn selectors_of(enrolment: &TpmEnrolment) -> Selectors {
    let hash = hex::encode(&enrolment.ek_sha256);
    let selectors = [
        selector("pub_hash", &hash),
        selector("name", &enrolment.name),
    ];
    selectors.into_iter().flatten().collect()
}

fn name_of(stored: &StoredTpmEnrolment) -> &str {
    stored.enrolment.as_ref().map_or("", |one| &one.name)
}

fn check_enrolment(enrolment: &TpmEnrolment) -> Decision<[u8; 32]> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._".contains(c);
    if enrolment.name.len() > NAME_MAX || !enrolment.name.chars().all(is_plain) {
        return Err(CommandRefusal::invalid(format!(
            "a TPM name must be at most {NAME_MAX} letters, digits and -._"
        )));
    }
    parse_sha256("ek_sha256", &enrolment.ek_sha256)
}

impl State {
    /// Returns the enrolment of the endorsement key with this hash.
    #[must_use]
    pub fn tpm_enrolment(&self, ek_sha256: &[u8]) -> Option<&StoredTpmEnrolment> {
        self.tpm_enrolments.by_hash.get(ek_sha256)
    }

    /// Iterates over the enrolments whose hashes are greater than `after`, ordered by hash.
    pub fn tpm_enrolments_after(
        &self,
        after: Option<[u8; 32]>,
    ) -> impl Iterator<Item = &StoredTpmEnrolment> {
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        self.tpm_enrolments
            .by_hash
            .range(range)
            .map(|(_, stored)| stored)
    }

    /// Returns the ID of the agent that attests with this endorsement key.
    #[must_use]
    pub fn tpm_agent_id(&self, ek_sha256: &[u8]) -> Option<SpiffeId> {
        SpiffeId::agent_id(self.trust_domain()?, TPM_METHOD, &hex::encode(ek_sha256)).ok()
    }

    /// Checks that the node's TPM is enrolled, and returns its name selector.
    pub(super) fn check_enrolled(
        &self,
        agent: &SpiffeId,
        body: &AttestNode,
    ) -> Decision<Option<Selector>> {
        // Deleting the enrolment must find the agent.
        if self.tpm_agent_id(&body.ek_sha256).as_ref() != Some(agent) {
            let detail = format!("{agent} is not the agent of this endorsement key");
            return Err(CommandRefusal::invalid(detail));
        }
        match self.tpm_enrolment(&body.ek_sha256) {
            Some(stored) => Ok(selector("name", name_of(stored))),
            None => Err(CommandRefusal::not_enrolled(hex::encode(&body.ek_sha256))),
        }
    }

    fn create_tpm_enrolments(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateTpmEnrolments,
    ) -> Decision<CommandResult> {
        if body.enrolments.len() > ENROLMENT_BATCH_MAX {
            return Err(CommandRefusal::too_many_records(ENROLMENT_BATCH_MAX));
        }
        let mut new = BTreeMap::<_, StoredTpmEnrolment>::new();
        for enrolment in &body.enrolments {
            let hash = check_enrolment(enrolment)?;
            let known = self
                .tpm_enrolments
                .by_hash
                .get(&hash)
                .or_else(|| new.get(&hash));
            match known.map(name_of) {
                Some(name) if name == enrolment.name => {}
                Some(_) => return Err(CommandRefusal::tpm_has_other_name(hex::encode(hash))),
                None => {
                    let stored = StoredTpmEnrolment {
                        enrolment: Some(enrolment.clone()),
                        created_at_ms: context.now.unix_millis(),
                    };
                    new.insert(hash, stored);
                }
            }
        }
        if self.tpm_enrolments.by_hash.len().saturating_add(new.len()) > ENROLMENTS_MAX {
            return Err(CommandRefusal::tpm_enrolments_full(ENROLMENTS_MAX));
        }
        for (hash, stored) in new {
            self.tpm_enrolments.insert(hash, stored);
            let leaf = leaf_with_subject(context, "tpm.create", subject(&hash));
            self.append_leaf(context, leaf);
        }
        self.void_requests_with_new_nodes(context, None);
        Ok(CommandResult::default())
    }

    fn delete_tpm_enrolment(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &DeleteTpmEnrolment,
    ) -> Decision<CommandResult> {
        let hash = parse_sha256("ek_sha256", &body.ek_sha256)?;
        if self.tpm_enrolments.remove(&hash).is_none() {
            return Err(CommandRefusal::no_tpm_enrolment(hex::encode(hash)));
        }
        self.append_leaf(context, body.audit_event(context));
        // A banned agent keeps its record, so that a new enrolment does not lift the ban.
        let agent = self.tpm_agent_id(&hash);
        let agent = agent.filter(|agent| self.is_active_agent(agent));
        Ok(CommandResult {
            node: agent.and_then(|agent| self.remove_agent(context, agent, "tpm.delete")),
            ..CommandResult::default()
        })
    }
}

impl ReplicatedCommand for CreateTpmEnrolments {
    const APPLY: Apply<Self> = State::create_tpm_enrolments;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_TOKENLESS_JOINS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::GrantPrivileges),
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let first = self.enrolments.first().map(|one| subject(&one.ek_sha256));
        leaf_with_subject(context, "tpm.create", first.unwrap_or_default())
    }
}

impl ReviewedCommand for CreateTpmEnrolments {
    /// Enrolments do not expire, so all of them require approval. If approval depended on the privileges that an
    /// enrolment currently confers, an admin could enrol a machine first and get a node alias for its name approved
    /// later.
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        // An enrolment that was deleted in the meantime must stay deleted.
        let exists = |one: &TpmEnrolment| u8::from(state.tpm_enrolment(&one.ek_sha256).is_some());
        Ok(self.enrolments.iter().map(exists).collect())
    }

    fn changes(&self, state: &State, _: &Actor) -> Vec<Change> {
        let mut budget = Budget::default();
        let change = |one: &TpmEnrolment| {
            let hash = hex::encode(&one.ek_sha256);
            let fields = Fields::default()
                .text("ek_sha256", &hash)
                .text("name", &one.name);
            let mut change = created("tpm.create", subject(&one.ek_sha256), fields);
            if let Some(agent) = state.tpm_agent_id(&one.ek_sha256) {
                let reach = state.reach_of_node(&agent, &selectors_of(one), &mut budget);
                change.fields.extend(reach);
            }
            change
        };
        let batch = self.enrolments.iter().take(ENROLMENT_BATCH_MAX);
        batch.map(change).collect()
    }
}

impl ReplicatedCommand for DeleteTpmEnrolment {
    const APPLY: Apply<Self> = State::delete_tpm_enrolment;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_TOKENLESS_JOINS,
            senders: vec![Sender::Server, Sender::Admin],
            permission: Needs::Everywhere(Permission::RevokeAccess),
            review: Review::Exempt,
            after_restore: AfterRestore::Replayed(&[
                Withdrawal::TpmDeletion,
                Withdrawal::AgentEviction,
            ]),
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, "tpm.delete", subject(&self.ek_sha256))
    }
}
