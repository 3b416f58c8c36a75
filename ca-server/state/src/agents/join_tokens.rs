//! Creates, consumes and expires join tokens. `revocation` revokes them.
//!
//! The state stores only a token's SHA-256 hash, and a consumed token stays bound to one key. A token expires when its
//! agent is banned or evicted. An unused token also becomes invalid when its creator's role no longer covers its alias.

mod commands;
mod revocation;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::selector;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::{AttestNode, CommandResult, CreateJoinToken, Refusal};
use mintmark_proto::mintmark::state::v1::{Entry, JoinToken, Selector, Snapshot};
use mintmark_records::join_token::JOIN_TOKEN_PATH_PREFIX;
use mintmark_records::join_token::SERVER_TOKEN_REASON;
pub use mintmark_records::leaf::join_token_leaf_subject;
use sha2::{Digest as _, Sha256};

use crate::State;
use crate::agents::{AGENT_ID_SELECTOR, JOIN_TOKEN_METHOD, join_token_hash};
use crate::audit::WITHHELD_TOKEN;
use crate::cluster::servers::role_reason;
use crate::core::apply_context::{ApplyContext, leaf_with_subject, parse_sha256};
use crate::core::format::{FORMAT_NON_VOTERS, FORMAT_RELEASE_0_3, FORMAT_SERVER_TOKEN_EVENTS};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;
use crate::governance::privilege::Assigner;

/// Maximum number of join tokens that can exist at once. Each uses a few hundred bytes of memory on every server.
pub const JOIN_TOKENS_MAX: usize = 100_000;

/// Maximum number of unused tokens per non-admin operator.
pub const UNUSED_TOKENS_PER_OPERATOR_MAX: usize = 1_000;

/// All join tokens.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct JoinTokens {
    by_hash: BTreeMap<[u8; 32], JoinToken>,
    by_expiry: BTreeSet<(i64, [u8; 32])>,
}

impl JoinTokens {
    pub(crate) fn get(&self, hash: &[u8; 32]) -> Option<&JoinToken> {
        self.by_hash.get(hash)
    }

    pub(crate) fn len(&self) -> usize {
        self.by_hash.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &JoinToken> {
        self.by_hash.values()
    }

    /// Iterates over the tokens whose hashes are greater than `after`, ordered by hash.
    fn iter_after(&self, after: Option<&[u8; 32]>) -> impl Iterator<Item = &JoinToken> + use<'_> {
        let from = after.map_or(Bound::Unbounded, |hash| Bound::Excluded(*hash));
        let tokens = self.by_hash.range((from, Bound::Unbounded));
        tokens.map(|(_, token)| token)
    }

    /// Unused tokens, earliest expiry first.
    pub(crate) fn unused_by_expiry(&self) -> impl Iterator<Item = &JoinToken> {
        let tokens = self.by_expiry.iter();
        let tokens = tokens.filter_map(|(_, hash)| self.by_hash.get(hash));
        tokens.filter(|token| token.consumed_by_spki_sha256.is_empty())
    }

    fn put(&mut self, hash: [u8; 32], token: JoinToken) {
        self.remove(&hash);
        self.by_expiry.insert((token.expires_at_ms, hash));
        self.by_hash.insert(hash, token);
    }

    fn remove(&mut self, hash: &[u8; 32]) -> Option<JoinToken> {
        let token = self.by_hash.remove(hash)?;
        self.by_expiry.remove(&(token.expires_at_ms, *hash));
        Some(token)
    }

    /// Binds a token to its key.
    pub(crate) fn consume(&mut self, hash: &[u8; 32], spki_sha256: &[u8; 32], by: &str) {
        if let Some(token) = self.by_hash.get_mut(hash) {
            token.consumed_by_spki_sha256 = spki_sha256.to_vec();
            token.agent_id = by.to_owned();
        }
    }

    /// Expires the token that this agent joined with, if it still exists.
    pub(super) fn expire_for_agent(&mut self, agent: &SpiffeId, now: Timestamp) {
        if let Some(hash) = join_token_hash(agent) {
            self.end_one(&hash, now);
        }
    }

    /// Expires the tokens used by this consumer, identified by the ID passed to [`JoinTokens::consume`].
    pub(crate) fn expire_consumed_by(&mut self, consumer_id: &str, now: Timestamp) {
        let is_its = |token: &JoinToken| token.agent_id == consumer_id;
        let hashes = self.by_hash.iter().filter(|(_, token)| is_its(token));
        for hash in hashes.map(|(hash, _)| *hash).collect::<Vec<_>>() {
            self.end_one(&hash, now);
        }
    }

    fn end_one(&mut self, hash: &[u8; 32], now: Timestamp) {
        if let Some(mut token) = self.remove(hash) {
            token.expires_at_ms = token.expires_at_ms.min(now.unix_millis());
            self.put(*hash, token);
        }
    }

    /// Drops the unused tokens that match.
    pub(crate) fn drop_unused(&mut self, matches: impl Fn(&JoinToken) -> bool) {
        let is_dropped =
            |token: &JoinToken| token.consumed_by_spki_sha256.is_empty() && matches(token);
        let dropped = self.by_hash.iter().filter(|(_, token)| is_dropped(token));
        for hash in dropped.map(|(hash, _)| *hash).collect::<Vec<_>>() {
            self.remove(&hash);
        }
    }

    /// Drops tokens that expired at or before `now`.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        while let Some((at, hash)) = self.by_expiry.first().copied() {
            if at > now.unix_millis() {
                break;
            }
            self.remove(&hash);
        }
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for token in &snapshot.join_tokens {
            let hash = <[u8; 32]>::try_from(&*token.token_sha256);
            let hash = hash.map_err(|_| SnapshotError::InvalidRecord("join token"))?;
            decoded.put(hash, token.clone());
        }
        Ok(decoded)
    }

    /// Binds the token to the key. On first use only, returns the alias entry to create.
    pub(super) fn consume_token(
        &mut self,
        agent: &SpiffeId,
        body: &AttestNode,
        spki_sha256: &[u8; 32],
    ) -> Option<Entry> {
        let hash = <[u8; 32]>::try_from(&*body.join_token_sha256).ok()?;
        let token = self.get(&hash)?;
        let first_use = token.consumed_by_spki_sha256.is_empty();
        let alias = token.alias_spiffe_id.clone();
        self.consume(&hash, spki_sha256, agent.as_str());
        (first_use && !alias.is_empty()).then(|| alias_entry(agent, &alias, &hash))
    }

    /// Redacts unused join tokens from a change. The rest of each value is preserved, so that a value cannot be hidden
    /// from the policy by making it resemble an agent's path.
    pub(crate) fn withhold_tokens(&self, change: &mut Change) {
        let values = change.fields.iter_mut().flat_map(|field| {
            let changed = field.before.iter_mut().chain(&mut field.after);
            changed.chain(&mut field.unchanged)
        });
        for text in values.filter(|text| text.contains(JOIN_TOKEN_PATH_PREFIX)) {
            let original = text.clone();
            for rest in original.split(JOIN_TOKEN_PATH_PREFIX).skip(1) {
                let is_end = |c: char| !c.is_ascii_alphanumeric() && !matches!(c, '.' | '-' | '_');
                let token = rest.split(is_end).next().unwrap_or_default();
                let stored = self.get(&Sha256::digest(token).into());
                if stored.is_some_and(|one| one.consumed_by_spki_sha256.is_empty()) {
                    let path = |end| format!("{JOIN_TOKEN_PATH_PREFIX}{end}");
                    *text = text.replace(&path(token), &path(WITHHELD_TOKEN));
                }
            }
        }
    }
}

impl State {
    fn create_join_token(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &CreateJoinToken,
    ) -> Decision<CommandResult> {
        let mut token = body.token.clone().unwrap_or_default();
        let hash = parse_sha256("token_sha256", &token.token_sha256)?;
        if !token.agent_id.is_empty() || !token.consumed_by_spki_sha256.is_empty() {
            return Err(CommandRefusal::invalid(
                "a new token cannot be consumed already",
            ));
        }
        if context.actor.kind() == ActorKind::Operator {
            let creator = Assigner {
                spiffe_id: &context.actor.spiffe_id,
                roles: &context.roles,
            };
            self.check_node_alias(creator, &token.alias_spiffe_id)?;
            token.created_by.clone_from(&context.actor.spiffe_id);
            if !context
                .roles
                .scopes_for(Permission::GrantPrivileges)
                .is_everywhere()
            {
                self.check_unprivileged_token(&hash, &token.created_by)?;
            }
        } else {
            token.created_by.clear();
        }
        if token.expires_at_ms <= context.now.unix_millis() {
            return Err(CommandRefusal::invalid("the token has expired already"));
        }
        if self.tokens.get(&hash).is_some() {
            return Err(CommandRefusal::token_exists());
        }
        if self.tokens.len() >= JOIN_TOKENS_MAX {
            return Err(CommandRefusal::tokens_full(JOIN_TOKENS_MAX));
        }
        self.check_alias(context, &token.alias_spiffe_id)?;
        // If the command includes an alias entry, create it now. Otherwise it is created when the token is consumed, so
        // that no path containing the token is stored until then.
        let mut items = Vec::new();
        if let Some(entry) = &body.alias_entry {
            let item = self.create_entry(context, entry);
            if item.refusal() != Refusal::Unspecified {
                return Err(CommandRefusal::from_item_result(item));
            }
            items.push(item);
            token.alias_spiffe_id.clear();
        }
        token.created_at_ms = context.now.unix_millis();
        // Older releases drop the field, and every replica has to store the same token.
        token.non_voter &= self.format_version() >= FORMAT_NON_VOTERS;
        let leaf = Leaf {
            reason: self.creation_reason(&token),
            ..leaf_with_subject(context, "token.create", join_token_leaf_subject(&hash))
        };
        self.tokens.put(hash, token);
        self.append_leaf(context, leaf);
        Ok(CommandResult {
            items,
            ..CommandResult::default()
        })
    }

    fn creation_reason(&self, token: &JoinToken) -> String {
        let is_for_voter = self.is_server_token(token) && !token.non_voter;
        if is_for_voter && self.format_version() >= FORMAT_SERVER_TOKEN_EVENTS {
            SERVER_TOKEN_REASON.to_owned()
        } else {
            role_reason(token.non_voter)
        }
    }

    /// Checks that an operator with limited roles may create this token. The token must not map to a past, present or
    /// expected agent, and the operator must be within the quota of unused tokens.
    fn check_unprivileged_token(&self, hash: &[u8; 32], created_by: &str) -> Decision<()> {
        if self.has_agent_for_token(hash) {
            return Err(CommandRefusal::awaited_token());
        }
        let is_own = |token: &&JoinToken| {
            token.created_by == created_by && token.consumed_by_spki_sha256.is_empty()
        };
        if self.tokens.iter().filter(is_own).count() >= UNUSED_TOKENS_PER_OPERATOR_MAX {
            return Err(CommandRefusal::own_tokens_full(
                UNUSED_TOKENS_PER_OPERATOR_MAX,
            ));
        }
        Ok(())
    }

    /// Drops unused tokens whose creators no longer have permission to register workloads.
    pub(crate) fn prune_tokens_of_former_operators(&mut self, now: Timestamp) {
        let unused = self.tokens.iter().filter(|token| {
            !token.created_by.is_empty() && token.consumed_by_spki_sha256.is_empty()
        });
        let makers: BTreeSet<&str> = unused.map(|token| &*token.created_by).collect();
        let is_out = |maker: &&str| {
            let behind = self.roles_of_token_creator(maker, now);
            behind.scopes_for(Permission::Register).is_nowhere()
        };
        let out = makers.into_iter().filter(is_out).map(str::to_owned);
        let out: BTreeSet<String> = out.collect();
        self.tokens
            .drop_unused(|token| out.contains(&token.created_by));
    }

    /// An alias is either a workload ID or, for a server join token, the servers' ID. A server that joins receives
    /// every key, so server tokens can be created only through the admin socket.
    fn check_alias(&self, context: &ApplyContext<'_>, alias: &str) -> Decision<()> {
        if alias.is_empty() {
            return Ok(());
        }
        let id =
            SpiffeId::parse(alias).map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let of_workload =
            id.has_path() && !id.is_reserved() && !self.is_reserved_for_operators(&id);
        let is_local = context.actor.kind() == ActorKind::Local
            || context.approval.is_some()
            || self.format_version() < FORMAT_RELEASE_0_3;
        let of_server = id.is_server() && is_local;
        if !id.is_member_of(self.require_trust_domain()?) || !(of_workload || of_server) {
            return Err(CommandRefusal::invalid(format!(
                "{id} cannot be the alias of a node"
            )));
        }
        Ok(())
    }

    /// Checks that this attestation may use the token it references, if its method requires a token.
    pub(super) fn check_token_use(
        &self,
        agent: &SpiffeId,
        body: &AttestNode,
        spki_sha256: &[u8; 32],
        now: Timestamp,
    ) -> Decision<()> {
        if body.attestation_type != JOIN_TOKEN_METHOD {
            return if body.join_token_sha256.is_empty() {
                Ok(())
            } else {
                Err(CommandRefusal::invalid(
                    "only the join_token method takes a token",
                ))
            };
        }
        let hash = parse_sha256("join_token_sha256", &body.join_token_sha256)?;
        if join_token_hash(agent) != Some(hash) {
            return Err(CommandRefusal::invalid(
                "the agent's path does not end in the token",
            ));
        }
        let token = self.require_usable_token(&hash, spki_sha256, now)?;
        if self.is_server_token(token) {
            return Err(CommandRefusal::token_for_server());
        }
        Ok(())
    }

    /// Returns the token if it exists, has not expired, and is either unused or was consumed by this same key.
    pub(crate) fn require_usable_token(
        &self,
        hash: &[u8; 32],
        spki_sha256: &[u8; 32],
        now: Timestamp,
    ) -> Decision<&JoinToken> {
        let alive = |token: &&JoinToken| token.expires_at_ms > now.unix_millis();
        let Some(token) = self.tokens.get(hash).filter(alive) else {
            return Err(CommandRefusal::token_unknown());
        };
        let consumed_by = &token.consumed_by_spki_sha256;
        if !consumed_by.is_empty() && consumed_by != spki_sha256 {
            return Err(CommandRefusal::token_used());
        }
        if consumed_by.is_empty() && !token.created_by.is_empty() {
            let behind = self.roles_of_token_creator(&token.created_by, now);
            let creator = Assigner {
                spiffe_id: &token.created_by,
                roles: &behind,
            };
            self.check_node_alias(creator, &token.alias_spiffe_id)
                .map_err(|_| CommandRefusal::token_unknown())?;
        }
        Ok(token)
    }

    /// Iterates over the join tokens whose hashes are greater than `after`, ordered by hash. Expired tokens remain until
    /// they are pruned.
    pub fn join_tokens_after(
        &self,
        after: Option<&[u8; 32]>,
    ) -> impl Iterator<Item = &JoinToken> + use<'_> {
        self.tokens.iter_after(after)
    }

    /// Returns true if this is a server join token. Its alias is the servers' ID, and agents cannot use it.
    #[must_use]
    pub fn is_server_token(&self, token: &JoinToken) -> bool {
        SpiffeId::parse(&token.alias_spiffe_id).is_ok_and(|id| id.is_server())
    }

    /// Deletes the entries that alias only this agent, as SPIRE does when a join token agent is evicted.
    pub(super) fn delete_token_aliases(
        &mut self,
        context: &mut ApplyContext<'_>,
        agent: &SpiffeId,
        reason: &str,
    ) {
        if join_token_hash(agent).is_none() {
            return;
        }
        let Ok(own) = selector::Selector::new(AGENT_ID_SELECTOR, agent.as_str()) else {
            return;
        };
        let is_alias = |entry: &&RegistrationEntry| {
            entry.selectors.len() == 1 && (entry.parent_id == *agent || entry.parent_id.is_server())
        };
        let aliases = self.entries.with_selector(&own).filter(is_alias);
        let ids: Vec<EntryId> = aliases.map(|entry| entry.id.clone()).collect();
        for id in ids {
            self.delete_entry(context, id.as_str(), reason);
        }
    }
}

/// Builds the alias entry for a join token agent. The entry ID is derived from the token's hash, so that every replica
/// creates the same entry.
fn alias_entry(agent: &SpiffeId, alias: &str, hash: &[u8; 32]) -> Entry {
    let mut id = format!("join-token-{}", hex::encode(hash));
    id.truncate("join-token-".len() + 32);
    Entry {
        id,
        spiffe_id: alias.to_owned(),
        parent_id: agent.as_str().to_owned(),
        selectors: vec![Selector {
            kind: AGENT_ID_SELECTOR.to_owned(),
            value: agent.as_str().to_owned(),
        }],
        ..Entry::default()
    }
}

/// Read access. Lists are sorted by key.
impl State {
    /// Iterates over the unused join tokens, earliest expiry first.
    pub fn unused_join_tokens_by_expiry(&self) -> impl Iterator<Item = &JoinToken> {
        self.tokens.unused_by_expiry()
    }

    /// The join token with this SHA-256.
    #[must_use]
    pub fn join_token_by_hash(&self, sha256: &[u8; 32]) -> Option<&JoinToken> {
        self.tokens.get(sha256)
    }
}
