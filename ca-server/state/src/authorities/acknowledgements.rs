//! Decides when an authority may be activated, and which agents must acknowledge its bundle first.
//!
//! If an activation did not wait for all acknowledgements, its audit leaf lists the missing agents. The previous
//! authority moves to the old state in the same command.

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::{ActivateAuthority, CommandResult, Refusal};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};

use crate::State;
use crate::authorities::authority_state_name;
use crate::core::apply_context::ApplyContext;
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of missing parties listed in a result. The count in the detail includes all of them.
const MISSING_NAMES_MAX: usize = 100;

/// An authority is forcibly replaced when its remaining validity drops to its lifetime divided by this value.
const FORCED_ACTIVATION_DIVISOR: i64 = 6;

/// Returns the parties that have yet to acknowledge this authority. These are issuing servers that have not proved that
/// they can use it, and agents with an unexpired SVID that are not yet serving a bundle that contains it. A polling
/// agent acknowledges a bundle by polling again after receiving it.
#[must_use]
pub fn missing_acknowledgements(state: &State, authority_id: &str, now: Timestamp) -> Vec<String> {
    let Some(authority) = state.authorities.get(authority_id) else {
        return Vec::new();
    };
    let servers = state
        .servers()
        .filter(|server| server.issuing && !authority.proven_by.contains(&server.node_id))
        .map(|server| format!("server/{}", server.node_id));
    let sequence = authority.published_sequence;
    let agents = state
        .agents_to_wait_for(now)
        .filter(|node| sequence == 0 || node.acknowledged_bundle_sequence < sequence)
        .map(|node| node.agent_id.clone());
    servers.chain(agents).collect()
}

impl State {
    /// Returns true if there is no active, unexpired authority of this kind. In that case, a new authority is activated
    /// without waiting for acknowledgements.
    #[must_use]
    pub fn lacks_active_authority(&self, kind: AuthorityKind, now: Timestamp) -> bool {
        self.authorities
            .active(kind)
            .is_none_or(|authority| authority.not_after_ms <= now.unix_millis())
    }

    /// Returns the time from which the next authority is activated regardless of missing acknowledgements, or `None` if
    /// no authority is active.
    #[must_use]
    pub fn forced_activation_time(&self, kind: AuthorityKind) -> Option<Timestamp> {
        let active = self.authorities.active(kind)?;
        let life = active.not_after_ms.saturating_sub(active.not_before_ms);
        let rest = life / FORCED_ACTIVATION_DIVISOR;
        Some(Timestamp::from_unix_millis(
            active.not_after_ms.saturating_sub(rest),
        ))
    }

    /// Returns true if the active authority is unusable or so close to expiry that its successor is activated
    /// regardless of missing acknowledgements.
    #[must_use]
    pub fn activation_is_forced(&self, kind: AuthorityKind, now: Timestamp) -> bool {
        let Some(active) = self.authorities.active(kind) else {
            return true;
        };
        let life = i128::from(active.not_after_ms) - i128::from(active.not_before_ms);
        let left = i128::from(active.not_after_ms) - i128::from(now.unix_millis());
        active.tainted || left * i128::from(FORCED_ACTIVATION_DIVISOR) <= life
    }

    /// Returns true if activation may skip these acknowledgements because a removed server may have kept the active
    /// authority's key. Only acknowledgements from servers can be skipped.
    #[must_use]
    pub fn may_skip_acks_after_server_removal(
        &self,
        kind: AuthorityKind,
        missing_acks: &[String],
    ) -> bool {
        let active = self.authorities.active(kind);
        active.is_some_and(|active| self.may_authority_key_be_exposed(active))
            && missing_acks
                .iter()
                .all(|party| party.starts_with("server/"))
    }

    pub(super) fn activate_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ActivateAuthority,
    ) -> Decision<CommandResult> {
        let mut authority = self.authorities.require_authority(&body.authority_id)?;
        check_activable(&authority, body.ground(), context.now)?;
        let missing = missing_acknowledgements(self, &body.authority_id, context.now);
        self.check_transition_reason(context, &authority, body.ground(), &missing)?;

        let before = authority_state_name(&authority);
        let previous = self.authorities.active(authority.kind()).cloned();
        let mut skipped = Vec::new();
        if let Some(mut previous) = previous.clone() {
            skipped = self.skipped_at_activation(&previous, &missing, context.now);
            previous.state = AuthorityState::Old.into();
            self.authorities.put(previous);
        }
        authority.state = AuthorityState::Active.into();
        authority.activated_at_ms = context.now.unix_millis();
        if authority.published_at_ms == 0 {
            authority.published_at_ms = context.now.unix_millis();
        }
        self.authorities.put(authority);
        let reason = transition_reason_text(body.ground(), missing.len());
        self.activation_leaves(context, body, before, &reason, &missing);
        if let Some(previous) = previous {
            self.record_authority_transition(
                context,
                &previous.id,
                "authority.supersede",
                "active",
                "",
            );
            self.record_skipped(context, &previous.id, "activation", &skipped);
        }
        let missing = missing.into_iter().take(MISSING_NAMES_MAX).collect();
        Ok(CommandResult {
            missing,
            ..CommandResult::default()
        })
    }

    fn check_transition_reason(
        &self,
        context: &ApplyContext<'_>,
        authority: &Authority,
        ground: Ground,
        missing: &[String],
    ) -> Decision<()> {
        let kind = authority.kind();
        let is_planned = matches!(ground, Ground::Acknowledged | Ground::Deadline);
        if let Some(end) = self.jwt_key_usable_from(authority)
            && is_planned
            && context.now < end
        {
            return Err(CommandRefusal::published_too_lately(end));
        }
        match ground {
            Ground::Acknowledged if missing.is_empty() => Ok(()),
            Ground::Acknowledged => {
                let detail = format!("{} parties have not acknowledged the bundle", missing.len());
                Err(CommandRefusal {
                    missing_acknowledgements: missing
                        .iter()
                        .take(MISSING_NAMES_MAX)
                        .cloned()
                        .collect(),
                    ..CommandRefusal::new(Refusal::NotAcknowledged, detail)
                })
            }
            Ground::Deadline
                if self.activation_is_forced(kind, context.now)
                    || self.may_skip_acks_after_server_removal(kind, missing)
                    || self
                        .authorities
                        .active(kind)
                        .is_some_and(|active| self.may_skip_parties(active)) =>
            {
                Ok(())
            }
            Ground::Deadline => Err(CommandRefusal::activated_too_early()),
            Ground::ColdStart if self.lacks_active_authority(kind, context.now) => Ok(()),
            Ground::ColdStart => Err(CommandRefusal::no_cold_start()),
            Ground::Operator => match context.actor.kind() {
                ActorKind::Local | ActorKind::Admin => Ok(()),
                _ => Err(CommandRefusal::only_operators_override()),
            },
            Ground::Unspecified => Err(CommandRefusal::invalid("the activation has no ground")),
        }
    }

    fn activation_leaves(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ActivateAuthority,
        before: &str,
        reason: &str,
        missing: &[String],
    ) {
        let id = &body.authority_id;
        self.refresh_bundle(context);
        self.finish_replacement_if_done(context.now);
        let mut leaf = self.authority_leaf(context, id, "authority.activate", before, reason);
        // A leaf never has room for more than this many.
        leaf.missing = missing.iter().take(32).cloned().collect();
        self.append_leaf(context, leaf);
        context.emit(crate::core::event::Event::AuthorityChanged { id: id.clone() });
    }
}

fn transition_reason_text(ground: Ground, missing: usize) -> String {
    let word = match ground {
        Ground::Unspecified => "unspecified",
        Ground::Acknowledged => "acknowledged",
        Ground::Deadline => "deadline",
        Ground::ColdStart => "cold_start",
        Ground::Operator => "operator",
    };
    if missing == 0 {
        word.to_owned()
    } else {
        format!("{word}, {missing} missing")
    }
}

fn check_activable(authority: &Authority, ground: Ground, now: Timestamp) -> Decision<()> {
    // A cold start does not wait for acknowledgements, so the authority is published in the same step.
    let from_prepared =
        authority.state() == AuthorityState::Prepared && ground == Ground::ColdStart;
    if authority.state() != AuthorityState::Published && !from_prepared {
        return Err(CommandRefusal::wrong_state(
            &authority.id,
            authority_state_name(authority),
            "activated",
        ));
    }
    if authority.tainted || authority.not_after_ms <= now.unix_millis() {
        return Err(CommandRefusal::tainted_or_expired(&authority.id));
    }
    Ok(())
}
