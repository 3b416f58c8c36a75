//! Predicts whether the state would refuse a command, without proposing it.
//!
//! Responsible for: telling from a read whether a command would be refused, and
//! whether a text holds a token that still opens something.
//! Always holds: the checks are those of `apply()`; nothing changes, and no leaf
//! is written. The state here may lag: a refusal counts only after a read index.
//! Not here: counting who was refused (`ca_server::request::denials`).

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, CommandResult};

use super::State;
use super::join_tokens::join_token_hash;
use super::refusals::expand_refusal_reasons;

impl State {
    /// What `apply()` would say now to a command that anybody can cause. Others are not looked at:
    /// they are answered by the log, which keeps a leaf of each refusal.
    #[must_use]
    pub fn precheck_command(&self, actor: &Actor, body: &Body, now: Timestamp) -> CommandResult {
        let is_looked_at = match actor.kind() {
            ActorKind::Nobody => true,
            // Its workloads ask for what they like.
            ActorKind::Agent => matches!(body, Body::ReleaseSecret(_)),
            _ => false,
        };
        if !is_looked_at {
            return CommandResult::default();
        }
        let now = now.max(self.now);
        let checked = match body {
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

    /// Whether the path of this agent ends in a token that nobody has used yet, so that it must not
    /// stand in a command.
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
