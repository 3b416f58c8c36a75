//! Operator-initiated replacement of authorities and of everything that they signed.
//!
//! Commands start, pause, resume and abort a replacement. At most one replacement runs at a time, and it finishes as
//! soon as its last step is applied. A replacement does not perform any steps itself, but causes `rotation` to schedule
//! them. `replacement_progress` reports its progress.

mod commands;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::control_replacement::Order;
use mintmark_proto::mintmark::raft::v1::{CommandResult, ControlReplacement, ReplaceAuthorities};
use mintmark_proto::mintmark::state::v1::{
    AttestedNode, Authority, AuthorityKind, AuthorityState, Replacement, Snapshot,
};

use crate::State;
use crate::authorities::{authority_kind_name, is_pending_or_in_bundle};
use crate::core::apply_context::{ApplyContext, leaf_with_subject};
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_ROTATION_DEADLINES};
use crate::core::refusals::{CommandRefusal, Decision};

/// The kinds of authorities that are rotated automatically.
pub const ROTATED_KINDS: [AuthorityKind; 2] = [AuthorityKind::X509, AuthorityKind::Jwt];

/// The most recent replacement, which may still be in progress.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct LatestReplacement(Option<Replacement>);

impl LatestReplacement {
    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        Self(snapshot.replacement.clone())
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.replacement = self.0.clone();
    }
}

impl State {
    fn replace_authorities(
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
        let has_deadline = body.deadline_seconds != 0;
        if has_deadline {
            self.check_format(FORMAT_ROTATION_DEADLINES)?;
        }
        let kinds: Vec<i32> = kinds.into_iter().map(i32::from).collect();
        let started_at_ms = match self.running_replacement() {
            None => self.authorities.time_after_last_prepared_ms(context.now),
            Some(running)
                if has_deadline && running.kinds == kinds && running.keep_old == body.keep_old =>
            {
                running.started_at_ms
            }
            Some(running) => {
                let kinds = replaced_kind_names(running).replace(" and ", ",");
                return Err(CommandRefusal::replacement_runs(kinds));
            }
        };
        let replacement = Replacement {
            kinds,
            started_at_ms,
            keep_old: body.keep_old,
            deadline_seconds: body.deadline_seconds,
            ..Replacement::default()
        };
        let leaf = replacement_leaf(context, "replacement.start", &replacement);
        self.replacement.0 = Some(replacement);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    pub(crate) fn control_replacement(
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
        self.replacement.0 = Some(replacement);
        self.append_leaf(context, leaf);
        Ok(CommandResult::default())
    }

    /// Ends the replacement if it is complete. Called after every authority transition.
    pub(super) fn finish_replacement_if_done(&mut self, now: Timestamp) {
        let is_done = self.running_replacement().is_some_and(|running| {
            running
                .kinds()
                .all(|kind| self.is_kind_replaced(running, kind))
        });
        if is_done && let Some(replacement) = &mut self.replacement.0 {
            // 0 would mean that it is still running.
            replacement.ended_at_ms = now.unix_millis().max(1);
            replacement.paused = false;
        }
    }

    /// Returns true if the replacement is complete for this kind.
    #[must_use]
    pub fn is_kind_replaced(&self, replacement: &Replacement, kind: AuthorityKind) -> bool {
        let is_older = |one: &Authority| one.prepared_at_ms < replacement.started_at_ms;
        let active = self.authorities.active(kind);
        let mut left = self
            .authorities
            .of_kind(kind)
            .filter(|one| is_older(one) && is_pending_or_in_bundle(one));
        active.is_some_and(|active| !is_older(active))
            && (replacement.keep_old || left.next().is_none())
    }

    /// Returns the most recent replacement, whether or not it has ended.
    #[must_use]
    pub fn replacement(&self) -> Option<&Replacement> {
        self.replacement.0.as_ref()
    }

    /// Returns the replacement in progress, even if it is paused.
    #[must_use]
    pub fn running_replacement(&self) -> Option<&Replacement> {
        let is_running = |one: &&Replacement| one.ended_at_ms == 0;
        self.replacement.0.as_ref().filter(is_running)
    }

    /// Returns true if a running, unpaused replacement covers this authority.
    #[must_use]
    pub fn should_replace_authority(&self, authority: &Authority) -> bool {
        self.running_replacement().is_some_and(|running| {
            !running.paused
                && running.kinds().any(|kind| kind == authority.kind())
                && authority.prepared_at_ms < running.started_at_ms
        })
    }

    /// Returns true if the authority has been superseded and must now be tainted and revoked.
    #[must_use]
    pub fn should_withdraw_authority(&self, authority: &Authority) -> bool {
        let keeps = |running: &Replacement| running.keep_old;
        authority.state() == AuthorityState::Old
            && self.should_replace_authority(authority)
            && !self.running_replacement().is_some_and(keeps)
    }

    /// Returns the agents that may still hold SVIDs from a tainted X.509 authority, meaning that their own SVID has not
    /// expired and they have not reported renewing all of their SVIDs.
    pub fn agents_with_svids_signed_by<'a>(
        &'a self,
        authority: &'a Authority,
        now: Timestamp,
    ) -> impl Iterator<Item = &'a AttestedNode> {
        self.agents_to_wait_for(now)
            .filter(move |node| node.replaced_sequence < authority.tainted_sequence)
    }

    /// Returns the log position of the latest taint among the authorities still in use, or 0 if there is none.
    #[must_use]
    pub fn latest_taint_log_index(&self) -> u64 {
        let used = self
            .authorities
            .iter()
            .filter(|one| is_pending_or_in_bundle(one));
        used.map(|one| one.tainted_sequence).max().unwrap_or(0)
    }
}

/// Formats the authority kinds of a replacement for display.
pub(crate) fn replaced_kind_names(replacement: &Replacement) -> String {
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

/// Builds the audit leaf for a refused control command.
pub(crate) fn refused_replacement_leaf(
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
