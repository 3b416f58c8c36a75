//! Computes the changes for actions that a server performs using its own secrets (`AllowOnce`).
//!
//! The policy and approvers evaluate these actions before the server generates the token or signs the SVID. The
//! subsequent command includes the action in its actor, so that the audit log records exactly what was evaluated.

use std::mem::discriminant;

use mintmark_governance::operator::OperatorId;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::approval::v1::allow_once::Action as Allowed;
use mintmark_proto::mintmark::approval::v1::{AllowOnce, MintSvid};
use mintmark_proto::mintmark::audit::v1::Change;
use mintmark_proto::mintmark::raft::v1::Actor;
use mintmark_proto::mintmark::state::v1::AuthorityKind;
use prost::Message as _;

use crate::audit::changes::{Fields, created};
use crate::core::format::FORMAT_GUARDS;
use crate::governance::api_keys::api_key_leaf_subject;
use crate::governance::privilege::Holder;
use crate::governance::privilege::relations::Budget;
use crate::{State, authority_kind_name};

/// Returns the action that the actor's command performs. Before format 7, commands do not include the action.
pub(crate) fn allowed_action(actor: &Actor) -> Option<Allowed> {
    AllowOnce::decode(&*actor.allowed_action).ok()?.action
}

impl State {
    /// Returns the actor for the command that carries out `action`.
    #[must_use]
    pub fn actor_carrying_out(&self, actor: Actor, action: Allowed) -> Actor {
        if self.format_version() < FORMAT_GUARDS {
            return actor;
        }
        let action = Some(match action {
            // Clear these fields, because they are already in the intent, and mint requests can only be batched if
            // their actors are equal.
            Allowed::Mint(mint) => Allowed::Mint(MintSvid {
                spiffe_id: String::new(),
                spki_sha256: Vec::new(),
                ..mint
            }),
            action => action,
        });
        Actor {
            allowed_action: AllowOnce { action }.encode_to_vec(),
            ..actor
        }
    }

    /// Returns the changes for the action in `actor`, falling back to `derived` if the actor has no action of that
    /// kind.
    pub(crate) fn carried_out_changes(&self, actor: &Actor, derived: Allowed) -> Vec<Change> {
        let is_same_kind = |one: &Allowed| discriminant(one) == discriminant(&derived);
        let action = allowed_action(actor).filter(is_same_kind);
        self.allowed_changes(&action.unwrap_or(derived))
    }

    pub(crate) fn mint_change(&self, id: &str, mint: &MintSvid, budget: &mut Budget) -> Change {
        let fields = Fields::default()
            .list("dns_names", &mint.dns_names)
            .list("audience", &mint.audience)
            .number("ttl_seconds", mint.ttl_seconds);
        let mut change = created("svid.mint", id, fields);
        if let Ok(id) = SpiffeId::parse(id) {
            change.fields.extend(self.reach_of_svid(&id, budget));
        }
        change
    }

    fn with_reach(&self, mut change: Change, holder: Holder<'_>) -> Change {
        change.fields.extend(self.reach_of_credential(holder));
        change
    }

    pub(crate) fn allowed_changes(&self, action: &Allowed) -> Vec<Change> {
        let fields = Fields::default();
        vec![match action {
            Allowed::Mint(mint) => self.mint_change(&mint.spiffe_id, mint, &mut Budget::default()),
            Allowed::AdmitServer(server) => {
                let fields = fields
                    .number("ttl_seconds", server.ttl_seconds)
                    .flag("non_voter", server.non_voter);
                created("server.admit", "", fields)
            }
            Allowed::JoinNode(token) => {
                let alias = &token.alias_spiffe_id;
                let fields = fields
                    .text("spiffe_id", alias)
                    .number("ttl_seconds", token.ttl_seconds)
                    .hex("chosen_token_sha256", &token.token_sha256);
                let sha256 = &token.token_sha256;
                let change = created("token.create", alias, fields);
                self.with_reach(change, Holder::JoinToken { alias, sha256 })
            }
            Allowed::Backup(backup) => {
                let change = |recipient| created("backup.create", recipient, Fields::default());
                return backup.recipients.iter().map(change).collect();
            }
            Allowed::PrepareAuthority(authority) => {
                let kind = AuthorityKind::try_from(authority.kind).unwrap_or_default();
                let fields = fields.text("kind", authority_kind_name(kind));
                created("authority.prepare", "", fields)
            }
            Allowed::ConfirmRestore(restore) => {
                let fields = fields
                    .number("denials", restore.denials.into())
                    .hex("denials_sha256", &restore.denials_sha256)
                    .list("authorities", &restore.authorities);
                created("cluster.epoch", format!("epoch/{}", restore.epoch), fields)
            }
            Allowed::RotateKey(key) => {
                let fields = fields
                    .number("life_seconds", key.life_seconds)
                    .number("overlap_seconds", key.overlap_seconds);
                let change = created("key.rotate", api_key_leaf_subject(&key.id), fields);
                match key.id.parse() {
                    Ok(id) => self.with_reach(change, Holder::ApiKey(&id)),
                    Err(_) => change,
                }
            }
            Allowed::CreateKey(key) => {
                let fields = fields
                    .text("label", &key.label)
                    .number("life_seconds", key.life_seconds);
                // The ID is generated later, so no grant can refer to it yet.
                let any = OperatorId::from_bytes([0; 16]);
                self.with_reach(created("key.create", "", fields), Holder::ApiKey(&any))
            }
        }]
    }
}
