//! The audit tree, its recent roots, and the canonical encoding of the leaves that commands append.
//!
//! A leaf is at most 1023 bytes long. Overlong identities and selectors, and paths that contain an unused join token,
//! are replaced by their SHA-256 hashes.

pub mod changes;
pub(crate) mod checkpoint;
pub(crate) mod denials;
pub(crate) mod storage;
pub(crate) mod witnesses;

use std::collections::VecDeque;

use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::{Actor, Refusal};
use mintmark_proto::mintmark::state::v1::{Checkpoint, Snapshot, TreeRoot};
pub use mintmark_records::erased;
use mintmark_records::join_token::JOIN_TOKEN_PATH_PREFIX;
pub(crate) use mintmark_records::leaf::commitment;
pub use mintmark_records::leaf::{DECISION_ACCEPTED, DECISION_DENIED, LEAF_LENGTH_MAX};
use mintmark_tlog::{Frontier, Hash, leaf_hash};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::State;
use crate::audit::changes::{attach_pending_change, pack_change};
use crate::core::apply_context::ApplyContext;
use crate::core::format::FORMAT_GUARDS;
use crate::core::refusals::{CommandRefusal, refusal_code};
use crate::core::snapshot::SnapshotError;

/// Version of the leaf format.
const LEAF_VERSION: u32 = 1;

/// Number of recent roots to retain. The tree keeps growing while a background job signs a checkpoint, and up to this
/// many commands may be applied in the meantime.
pub const RECENT_ROOTS_MAX: usize = 4_096;

/// Maximum length of an action or reason. Built-in values are shorter, and values supplied by a proposer are truncated.
const ACTION_OR_REASON_LENGTH_MAX: usize = 96;

/// Minimum number of list items that a leaf retains as long as other fields can still be shortened.
const LIST_ITEMS_MIN: usize = 4;

/// Length of a commitment. Only strings longer than this are replaced by commitments to save space.
const COMMITMENT_LENGTH: usize = "sha256:".len() + 64;

/// Replaces an unused join token in a change.
pub(crate) const WITHHELD_TOKEN: &str = "(withheld)";

/// The part of the Merkle log that is stored in the replicated state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct AuditTree {
    frontier: Frontier,
    /// Size and root after recent commands, oldest first.
    recent_roots: VecDeque<(u64, Hash)>,
    last_checkpoint: Option<Checkpoint>,
}

impl AuditTree {
    /// Records the root hash after a command is applied.
    pub(crate) fn remember_root(&mut self) {
        let size = self.frontier.size();
        if self
            .recent_roots
            .back()
            .is_some_and(|(last, _)| *last == size)
        {
            return;
        }
        if self.recent_roots.len() >= RECENT_ROOTS_MAX {
            self.recent_roots.pop_front();
        }
        self.recent_roots.push_back((size, self.frontier.root()));
    }

    /// Returns the root of the first `size` leaves, if it is still retained.
    fn root_at_size(&self, size: u64) -> Option<Hash> {
        let found = self
            .recent_roots
            .binary_search_by_key(&size, |(size, _)| *size)
            .ok()?;
        self.recent_roots.get(found).map(|(_, root)| *root)
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self {
            frontier: Frontier::decode(&snapshot.audit_frontier)
                .map_err(|_| SnapshotError::InvalidRecord("audit frontier"))?,
            last_checkpoint: snapshot.last_checkpoint.clone(),
            ..Self::default()
        };
        for known in &snapshot.recent_roots {
            let last = decoded.recent_roots.back().map(|(size, _)| *size);
            let root = Hash::try_from(&*known.root);
            match root {
                Ok(root) if last.is_none_or(|last| last < known.size) => {
                    decoded.recent_roots.push_back((known.size, root));
                }
                _ => return Err(SnapshotError::InvalidRecord("tree root")),
            }
        }
        // Every command records the resulting tree root, so the last recorded root must match the current root.
        let tree = (decoded.frontier.size(), decoded.frontier.root());
        if decoded
            .recent_roots
            .back()
            .is_some_and(|last| *last != tree)
        {
            return Err(SnapshotError::InvalidRecord("tree root"));
        }

        Ok(decoded)
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.audit_frontier = self.frontier.encode();
        snapshot.last_checkpoint = self.last_checkpoint.clone();
        let root = |(size, root): &(u64, Hash)| TreeRoot {
            size: *size,
            root: root.to_vec(),
        };
        snapshot.recent_roots = self.recent_roots.iter().map(root).collect();
    }

    pub(crate) fn forget_checkpoint(&mut self) {
        self.last_checkpoint = None;
    }
}

impl State {
    /// Appends a leaf, filling in the common fields, enforcing the size limit and adding its hash to the tree.
    pub(crate) fn append_leaf(&mut self, context: &mut ApplyContext<'_>, leaf: Leaf) -> u64 {
        self.append_leaf_for(context, leaf, None)
    }

    /// Appends a leaf. If `requester` is set, it is recorded instead of the command's actor.
    fn append_leaf_for(
        &mut self,
        context: &mut ApplyContext<'_>,
        mut leaf: Leaf,
        requester: Option<&str>,
    ) -> u64 {
        let index = self.audit.frontier.size();
        leaf.version = LEAF_VERSION;
        leaf.index = index;
        leaf.log_index = context.log_index;
        leaf.time_ms = context.now.unix_millis();
        leaf.actor = actor_text(context.actor);
        if let Some(requester) = requester {
            requester.clone_into(&mut leaf.actor);
        }
        if leaf.decision.is_empty() {
            leaf.decision = DECISION_ACCEPTED.to_owned();
        }
        if let Some(approval) = &context.approval {
            let change = leaf.approval.get_or_insert_default();
            change.request = approval.request.to_string();
        }
        self.hide_tokens(&mut leaf);
        let leaves = match self.take_change(context, &mut leaf) {
            None => vec![bounded(leaf)],
            Some(change) => {
                leaf.change = Some(Change {
                    governed: change.governed,
                    // Use the maximum value to reserve space for the actual count.
                    continuations: u32::MAX,
                    ..Change::default()
                });
                pack_change(bounded(leaf), change.fields)
            }
        };
        for leaf in leaves {
            let bytes = leaf.encode_to_vec();
            self.audit.frontier.push(leaf_hash(&bytes));
            context.leaves.push(bytes);
        }
        index
    }

    /// Removes and returns the before-and-after diff that a leaf records.
    fn take_change(&self, context: &mut ApplyContext<'_>, leaf: &mut Leaf) -> Option<Change> {
        if leaf.decision == DECISION_ACCEPTED && !context.changes.is_empty() {
            let request = context
                .approval
                .and_then(|one| self.approvals.request(&one.request));
            let requested_at_ms = request.map_or(0, |request| request.opened_at_ms);
            attach_pending_change(leaf, &mut context.changes, requested_at_ms);
        }
        let change = leaf.change.take();
        let mut change = change.filter(|_| self.format_version() >= FORMAT_GUARDS)?;
        self.tokens.withhold_tokens(&mut change);
        Some(change)
    }

    /// Appends a leaf for a refusal, unless the refusal is not audited. Returns the leaf's index, or 0 if no leaf was
    /// appended.
    pub(crate) fn append_denial(
        &mut self,
        context: &mut ApplyContext<'_>,
        leaf: Leaf,
        command_refusal: &CommandRefusal,
    ) -> u64 {
        if !command_refusal.is_audited() {
            return 0;
        }
        self.append_leaf(context, into_denial_leaf(leaf, command_refusal.code))
    }

    /// Replaces agent paths that contain an unused join token with commitments, because a token is secret until it is
    /// consumed.
    fn hide_tokens(&self, leaf: &mut Leaf) {
        for text in identities(leaf) {
            if text.contains(JOIN_TOKEN_PATH_PREFIX) && !self.nodes.is_attested_path(text) {
                *text = commitment(text);
            }
        }
    }
}

/// Converts the leaf into a denial with this reason.
pub(crate) fn into_denial_leaf(mut leaf: Leaf, kind: Refusal) -> Leaf {
    leaf.decision = DECISION_DENIED.to_owned();
    leaf.reason = refusal_code(kind).to_owned();
    leaf
}

/// Formats an actor for an audit leaf.
pub(crate) fn actor_text(actor: &Actor) -> String {
    match actor.kind() {
        ActorKind::Local => "local".to_owned(),
        ActorKind::Server => format!("server/{}", actor.node_id),
        ActorKind::Admin | ActorKind::Agent | ActorKind::Operator => actor.spiffe_id.clone(),
        ActorKind::Nobody => "nobody".to_owned(),
        ActorKind::Unspecified => "unspecified".to_owned(),
    }
}

/// Returns the externally supplied strings in a leaf: identities, IDs, methods and selectors.
fn identities(leaf: &mut Leaf) -> Vec<&mut String> {
    let mut texts = vec![&mut leaf.actor, &mut leaf.subject];
    if let Some(part) = &mut leaf.issuance {
        texts.extend([&mut part.authority_id, &mut part.entry_id, &mut part.agent]);
        texts.push(&mut part.on_behalf_of);
    }
    if let Some(part) = &mut leaf.attestation {
        texts.extend([&mut part.method, &mut part.token_id]);
        texts.extend(&mut part.shown);
    }
    if let Some(part) = &mut leaf.entry {
        texts.extend([&mut part.entry_id, &mut part.spiffe_id, &mut part.parent_id]);
        texts.extend(&mut part.selectors);
    }
    if let Some(part) = &mut leaf.authority {
        texts.push(&mut part.authority_id);
    }
    if let Some(part) = &mut leaf.approval {
        texts.push(&mut part.subject);
    }
    if let Some(part) = &mut leaf.federation {
        texts.extend([&mut part.url, &mut part.endpoint_id]);
        texts.extend(&mut part.redirects);
    }
    texts.extend(&mut leaf.missing);
    texts
}

/// Returns the byte fields of a leaf. For a well-formed command, none of them is longer than a digest.
fn digests(leaf: &mut Leaf) -> Vec<&mut Vec<u8>> {
    let mut fields = vec![&mut leaf.request_sha256];
    if let Some(part) = &mut leaf.issuance {
        fields.extend([
            &mut part.serial,
            &mut part.svid_hash,
            &mut part.spki_sha256,
            &mut part.audience_sha256,
        ]);
    }
    if let Some(part) = &mut leaf.attestation {
        fields.extend([&mut part.spki_sha256, &mut part.evidence_sha256]);
    }
    if let Some(part) = &mut leaf.entry {
        fields.push(&mut part.entry_sha256);
    }
    if let Some(part) = &mut leaf.authority {
        fields.push(&mut part.public_key_sha256);
    }
    if let Some(part) = &mut leaf.grant {
        fields.push(&mut part.grant_sha256);
    }
    if let Some(part) = &mut leaf.federation {
        fields.push(&mut part.bundle_sha256);
    }
    fields
}

/// Shortens a leaf until its encoding fits.
fn bounded(mut leaf: Leaf) -> Leaf {
    clip(&mut leaf.action, ACTION_OR_REASON_LENGTH_MAX);
    clip(&mut leaf.reason, ACTION_OR_REASON_LENGTH_MAX);
    if let Some(part) = &mut leaf.approval {
        clip(&mut part.action, ACTION_OR_REASON_LENGTH_MAX);
    }
    for bytes in digests(&mut leaf) {
        if bytes.len() > 32 {
            *bytes = Sha256::digest(&*bytes).to_vec();
        }
    }
    // The first four missing parties or selectors are more informative than one long identity, so keep them. Identities
    // take priority over the rest of the list. The leaf still records the total count.
    shorten_list(&mut leaf, LIST_ITEMS_MIN);
    while leaf.encoded_len() > LEAF_LENGTH_MAX {
        let longest = identities(&mut leaf)
            .into_iter()
            .max_by_key(|text| text.len());
        match longest {
            Some(text) if text.len() > COMMITMENT_LENGTH => *text = commitment(text),
            _ => break,
        }
    }
    shorten_list(&mut leaf, 0);
    debug_assert!(
        leaf.encoded_len() <= LEAF_LENGTH_MAX,
        "every part of a leaf is bounded"
    );
    leaf
}

/// Drops items from the end of the leaf's list until the leaf fits or only `least` items remain. A leaf has at most one
/// list.
fn shorten_list(leaf: &mut Leaf, least: usize) {
    while leaf.encoded_len() > LEAF_LENGTH_MAX {
        let list = match (&mut leaf.entry, &mut leaf.attestation) {
            (Some(entry), _) => &mut entry.selectors,
            (None, Some(attestation)) => &mut attestation.shown,
            (None, None) => &mut leaf.missing,
        };
        if list.len() <= least {
            return;
        }
        list.pop();
    }
}

/// Truncates a string at a character boundary.
fn clip(text: &mut String, length_max: usize) {
    while text.len() > length_max {
        text.pop();
    }
}

/// SHA-256 of a message's encoding.
pub(crate) fn message_sha256(message: &impl prost::Message) -> Vec<u8> {
    Sha256::digest(message.encode_to_vec()).to_vec()
}

/// Read access. Lists are sorted by key.
impl State {
    /// Number of leaves of the audit log.
    #[must_use]
    pub fn audit_size(&self) -> u64 {
        self.audit.frontier.size()
    }

    /// Root of the audit log.
    #[must_use]
    pub fn audit_root(&self) -> Hash {
        self.audit.frontier.root()
    }

    /// The last checkpoint that was accepted.
    #[must_use]
    pub fn latest_checkpoint(&self) -> Option<&Checkpoint> {
        self.audit.last_checkpoint.as_ref()
    }
}
