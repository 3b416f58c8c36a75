//! Replacing authorities because an operator wants it.
//!
//! Responsible for: the one job that replaces the authorities of some kinds with everything that they signed; it
//! is started, paused, continued and aborted by commands.
//! Always holds: at most one is under way; it ends with the step that completes it. It takes no step by itself,
//! but makes steps due (`rotation`).
//! Not here: how far it is (`replacement_progress`).

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{CommandResult, ControlReplacement, ReplaceAuthorities};
use mintmark_proto::mintmark::state::v1::{
    AttestedNode, Authority, AuthorityKind, AuthorityState, Replacement,
};

use super::State;
use super::apply_context::{ApplyContext, leaf_with_subject};
use super::authorities::{authority_kind_name, is_pending_or_in_bundle};
use super::format::FORMAT_AUTHORITY_REPLACEMENT;
use super::refusals::{CommandRefusal, Decision};
use super::rotation::ROTATED_KINDS;

impl State {
    pub(super) fn replace_authorities(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ReplaceAuthorities,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        let mut kinds: Vec<AuthorityKind> = body.kinds().collect();
        kinds.sort_unstable();
        kinds.dedup();
        if kinds.is_empty() || kinds.iter().any(|kind| !ROTATED_KINDS.contains(kind)) {
            return Err(CommandRefusal::invalid(
                "there are no authorities of this kind to replace",
            ));
        }
        if let Some(running) = self.running_replacement() {
            return Err(CommandRefusal::replacement_runs(
                replaced_kind_names(running).replace(" and ", ","),
            ));
        }
        let replacement = Replacement {
            kinds: kinds.into_iter().map(i32::from).collect(),
            started_at_ms: self.authorities.time_after_last_prepared_ms(context.now),
            keep_old: body.keep_old,
            ..Replacement::default()
        };
        let leaf = replacement_leaf(context, "replacement.start", &replacement);
        self.replacement = Some(replacement);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    pub(super) fn control_replacement(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ControlReplacement,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_AUTHORITY_REPLACEMENT)?;
        let Some(mut replacement) = self.running_replacement().cloned() else {
            return Err(CommandRefusal::no_replacement());
        };
        match body.order() {
            Order::Pause => replacement.paused = true,
            Order::Continue => replacement.paused = false,
            Order::Abort => {
                replacement.aborted = true;
                replacement.ended_at_ms = context.now.unix_millis().max(1);
            }
            Order::Unspecified => return Err(CommandRefusal::invalid("the order is missing")),
        }
        let leaf = replacement_leaf(context, control_action(body.order()), &replacement);
        self.replacement = Some(replacement);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// After every step of an authority: the last one ends the replacement.
    pub(super) fn finish_replacement_if_done(&mut self, now: Timestamp) {
        let is_done = self.running_replacement().is_some_and(|running| {
            running
                .kinds()
                .all(|kind| self.is_kind_replaced(running, kind))
        });
        if is_done && let Some(replacement) = &mut self.replacement {
            // 0 would mean that it still runs.
            replacement.ended_at_ms = now.unix_millis().max(1);
            replacement.paused = false;
        }
    }

    /// Whether nothing is left to do for this kind.
    pub(super) fn is_kind_replaced(&self, replacement: &Replacement, kind: AuthorityKind) -> bool {
        let is_older = |one: &Authority| one.prepared_at_ms < replacement.started_at_ms;
        let active = self.authorities.active(kind);
        let mut left = self
            .authorities
            .of_kind(kind)
            .filter(|one| is_older(one) && is_pending_or_in_bundle(one));
        active.is_some_and(|active| !is_older(active))
            && (replacement.keep_old || left.next().is_none())
    }

    /// The last replacement of authorities, ended or not.
    #[must_use]
    pub fn replacement(&self) -> Option<&Replacement> {
        self.replacement.as_ref()
    }

    /// The replacement that is under way, paused or not.
    #[must_use]
    pub fn running_replacement(&self) -> Option<&Replacement> {
        let is_running = |one: &&Replacement| one.ended_at_ms == 0;
        self.replacement.as_ref().filter(is_running)
    }

    /// Whether an operator wants this authority replaced now.
    #[must_use]
    pub fn should_replace_authority(&self, authority: &Authority) -> bool {
        self.running_replacement().is_some_and(|running| {
            !running.paused
                && running.kinds().any(|kind| kind == authority.kind())
                && authority.prepared_at_ms < running.started_at_ms
        })
    }

    /// Whether the authority is also to be tainted and revoked, once another has taken its place.
    pub(super) fn should_withdraw_authority(&self, authority: &Authority) -> bool {
        let keeps = |running: &Replacement| running.keep_old;
        authority.state() == AuthorityState::Old
            && self.should_replace_authority(authority)
            && !self.running_replacement().is_some_and(keeps)
    }

    /// Agents that may still hold what a tainted X.509 authority signed: they have an SVID of their own that has
    /// not expired, and have not said that everything is replaced.
    pub fn agents_with_svids_signed_by<'a>(
        &'a self,
        authority: &'a Authority,
        now: Timestamp,
    ) -> impl Iterator<Item = &'a AttestedNode> {
        self.agents_to_wait_for(now)
            .filter(move |node| node.replaced_sequence < authority.tainted_sequence)
    }

    /// Agents that are waited for: neither banned nor without a valid SVID.
    pub fn agents_to_wait_for(&self, now: Timestamp) -> impl Iterator<Item = &AttestedNode> {
        self.agent_records()
            .filter(move |node| !node.banned && node.svid_not_after_ms > now.unix_millis())
    }

    /// Where in the log the latest authority that is still in use was tainted; 0 when none is.
    #[must_use]
    pub fn latest_taint_log_index(&self) -> u64 {
        let used = self
            .authorities
            .iter()
            .filter(|one| is_pending_or_in_bundle(one));
        used.map(|one| one.tainted_sequence).max().unwrap_or(0)
    }
}

/// The kinds of a replacement, in words.
pub(super) fn replaced_kind_names(replacement: &Replacement) -> String {
    let names: Vec<_> = replacement.kinds().map(authority_kind_name).collect();
    names.join(" and ")
}

fn control_action(order: Order) -> &'static str {
    match order {
        Order::Pause => "replacement.pause",
        Order::Continue => "replacement.continue",
        Order::Abort => "replacement.abort",
        Order::Unspecified => "replacement.control",
    }
}

/// The leaf of an order that was refused.
pub(super) fn refused_replacement_leaf(
    context: &ApplyContext<'_>,
    body: &ControlReplacement,
) -> Leaf {
    leaf_with_subject(context, control_action(body.order()), String::new())
}

fn replacement_leaf(context: &ApplyContext<'_>, action: &str, replacement: &Replacement) -> Leaf {
    let reason = if replacement.keep_old { "keep_old" } else { "" };
    Leaf {
        reason: reason.to_owned(),
        ..leaf_with_subject(context, action, replaced_kind_names(replacement))
    }
}
