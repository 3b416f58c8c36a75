//! Predicts whether the state would refuse a command, without proposing it.
//!
//! The checks are the same as in `apply()`, but they do not modify the state or append audit events. The local state
//! may be stale, so a refusal is only final after a read index. `ca_server_api::request::denials` counts these refusals.

use mintmark_governance::role::Permission;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult};

use crate::State;
use crate::agents::join_token_hash;
use crate::core::format::FORMAT_TOKENLESS_JOINS;
use crate::core::format::{FORMAT_FUTURE_NODES, FORMAT_GUARDS};
use crate::core::refusals::expand_refusal_reasons;
use crate::governance::approvals::is_remote;
use crate::kubernetes::commands::only_narrows;

impl State {
    /// Returns the result that `apply()` would currently produce for a command that an untrusted caller can trigger.
    /// Other commands are not checked here and go through the log, which records each refusal.
    #[must_use]
    pub fn precheck_command(&self, actor: &Actor, body: &Body, now: Timestamp) -> CommandResult {
        let is_looked_at = match actor.kind() {
            ActorKind::Nobody => true,
            // An agent's workloads can request any secret.
            ActorKind::Agent => matches!(body, Body::ReleaseSecret(_)),
            _ => false,
        };
        if !is_looked_at {
            return CommandResult::default();
        }
        let now = now.max(self.now);
        let checked = match body {
            // Until the upgrade is finished, `apply()` must accept what release 0.4 accepts.
            Body::AttestNode(body) if self.format_version() == FORMAT_TOKENLESS_JOINS => {
                let checked = self.check_attestation(body, now);
                checked.and_then(|_| self.check_machine_not_banned(body))
            }
            Body::AttestNode(body) => self.check_attestation(body, now).map(drop),
            Body::RecordResume(body) => self.check_resume(body, now).map(drop),
            Body::AdmitServer(body) => self.check_admission(actor.kind(), body, now).map(drop),
            Body::PutOperator(body) => self.check_sign_in(body, now).map(drop),
            Body::ExchangeToken(body) => self.check_token_exchange(body, now).map(drop),
            Body::ReleaseSecret(body) => self.check_secret_release(actor, body, now).map(drop),
            Body::ApproveAction(body) => self.check_approval(actor, body, now).map(drop),
            _ => Ok(()),
        };
        let mut result = match checked {
            Ok(()) => CommandResult::default(),
            Err(refused) => refused.into_command_result(),
        };
        expand_refusal_reasons(&mut result, self.format_version());
        result
    }

    /// Returns the format that the cluster needs before this command may be proposed, if its current format would skip
    /// a check of roles, approvals or the site policy.
    #[must_use]
    pub fn format_for_guards(&self, actor: &Actor, body: &Body, now: Timestamp) -> Option<u32> {
        if self.format_version() >= FORMAT_FUTURE_NODES || !is_remote(actor) {
            return None;
        }
        if self.needs_guards_of_format_7(actor, body, now) {
            return Some(FORMAT_GUARDS);
        }
        let has_policy = !self.policy().text.is_empty();
        let is_misjudged = match body {
            Body::EvictAgent(body) => {
                let roles = self.roles_of_actor(actor, now);
                let is_admin = roles
                    .scopes_for(Permission::GrantPrivileges)
                    .is_everywhere();
                SpiffeId::parse(&body.agent_id).is_ok_and(|agent| self.nodes.has_ban_on(&agent))
                    && (!is_admin || has_policy || self.approval_rule().is_some())
            }
            Body::ConnectKubernetesCluster(body) => has_policy && !only_narrows(body, self),
            _ => false,
        };
        is_misjudged.then_some(FORMAT_FUTURE_NODES)
    }

    /// Returns true if the agent's path ends in an unused join token, in which case it must not appear in a command.
    #[must_use]
    pub fn has_unused_token_in_path(&self, agent: &SpiffeId, now: Timestamp) -> bool {
        if self.nodes.get(agent).is_some() {
            return false;
        }
        let token = join_token_hash(agent).and_then(|hash| self.tokens.get(&hash));
        token.is_some_and(|token| {
            token.consumed_by_spki_sha256.is_empty()
                && token.expires_at_ms > now.max(self.now).unix_millis()
        })
    }
}
