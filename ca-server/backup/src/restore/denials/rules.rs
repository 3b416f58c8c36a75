//! Replays changes to the cluster's settings, the approval rule and the site policy.
//!
//! If a change cannot be replayed, the affected setting is locked down for remote operators. Approvals and the policy
//! do not apply to the admin socket, so the operator performing the restore can still reconfigure these settings.

use mintmark_identity::duration::DurationText;
use mintmark_proto::mintmark::approval::v1::ApprovalRule;
use mintmark_proto::mintmark::audit::v1::Change;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{
    Actor, ChangeApprovalRule, ChangePolicy, ChangeSettings, Refusal,
};
use mintmark_proto::mintmark::state::v1::{PqMode, Settings};

use super::{DenialReplayStep, LostDenial, Remedy};
use mintmark_state::changes::values_after;
use mintmark_state::{APPROVALS_MAX, FORMAT_POST_QUANTUM, FORMAT_POST_QUANTUM_CALLERS, State};

/// Replaces a policy whose text is lost.
pub(crate) const LOCKDOWN_POLICY: &str = r#"package mintmark

deny contains "the policy was lost in a restore: set it again with `mintmark policy set`" if true
"#;

/// The subject of [`LostDenial::archive_retention_removal`]. No audit event has it.
pub(super) const ARCHIVE_RETENTION: &str = "archive-retention";

fn value_after<T: std::str::FromStr>(change: &Change, field: &str) -> Option<T> {
    values_after(change, field).first()?.parse().ok()
}

fn change_settings(settings: Settings) -> Body {
    Body::ChangeSettings(ChangeSettings {
        expected_revision: settings.revision,
        settings: Some(settings),
    })
}

/// Returns the command that removes the identity provider, if there is one.
pub(super) fn turn_sign_in_off(state: &State) -> Option<Body> {
    let mut settings = state.settings()?.clone();
    settings.provider.take()?;
    Some(change_settings(settings))
}

/// Disables sign-in unless the event shows that the identity provider is unchanged, and reapplies any TTL reductions,
/// `--pq full` and `--require-post-quantum`.
pub(super) fn changed_settings(denial: &LostDenial, state: &State) -> DenialReplayStep {
    if denial.subject == ARCHIVE_RETENTION
        && let Some(old) = state.settings()
    {
        return DenialReplayStep::Command(change_settings(Settings {
            keep_archive_seconds: 0,
            ..old.clone()
        }));
    }
    let (Some(change), Some(old)) = (&denial.change, state.settings()) else {
        return DenialReplayStep::withdraw(turn_sign_in_off(state));
    };
    let mut new = old.clone();
    if value_after::<String>(change, "settings.pq").is_some_and(|mode| mode == "full") {
        new.set_pq(PqMode::Full);
        // A refusal would also undo the other changes.
        let refusal = state.precheck_settings(&Actor::default(), &new).refusal();
        if state.format_version() < FORMAT_POST_QUANTUM || refusal != Refusal::Unspecified {
            new.pq = old.pq;
        }
    }
    if new.pq() == PqMode::Full && state.format_version() >= FORMAT_POST_QUANTUM_CALLERS {
        new.require_post_quantum |=
            value_after(change, "settings.require_post_quantum") == Some(true);
    }
    let mut changed = change.fields.iter().filter(|one| one.unchanged.is_empty());
    if changed.any(|one| one.field.starts_with("oidc.")) {
        new.provider = None;
    }
    for (field, seconds) in [
        ("ttl.x509_svid", &mut new.x509_svid_ttl_seconds),
        ("ttl.jwt_svid", &mut new.jwt_svid_ttl_seconds),
        ("ttl.agent_svid", &mut new.agent_svid_ttl_seconds),
    ] {
        if let Some(DurationText(ttl)) = value_after(change, field) {
            *seconds = ttl.as_secs().min(*seconds);
        }
    }
    keep_audit_events(&mut new, change, state);
    // The TTLs and retention periods may conflict with the restored state, which must not undo a denial of access.
    let access_only = Settings {
        pq: new.pq,
        require_post_quantum: new.require_post_quantum,
        provider: new.provider.clone(),
        ..old.clone()
    };
    let remedy = if new.provider == old.provider {
        Remedy::Narrowed
    } else {
        Remedy::Withdrawn
    };
    let attempts = [new, access_only].into_iter().filter(|one| one != old);
    let attempts = attempts.map(|one| (remedy, change_settings(one))).collect();
    DenialReplayStep::NeedsOperator(attempts)
}

/// Reapplies longer retention and the end of dropping, so that a restored cluster does not delete events that an
/// operator had decided to keep. The change omits these settings if they have their defaults.
fn keep_audit_events(settings: &mut Settings, change: &Change, state: &State) {
    settings.drop_unarchived &= value_after(change, "audit.drop_unarchived") == Some(true);
    let can_release = settings.drop_unarchived || !state.audit_storage().parts.is_empty();
    let old = settings.keep_local_seconds;
    settings.keep_local_seconds = match value_after(change, "audit.keep_local") {
        Some(DurationText(window)) if can_release && old != 0 => window.as_secs().max(old),
        _ => 0,
    };
    let old = settings.keep_archive_seconds;
    settings.keep_archive_seconds = match value_after(change, "audit.keep_archive") {
        Some(DurationText(kept)) if settings.keep_local_seconds != 0 && old != 0 => {
            kept.as_secs().max(old)
        }
        _ => 0,
    };
}

/// Applies the stricter of the two rules. Logs older than format 7 do not record the complete new rule, so the
/// strictest possible rule is applied in that case.
pub(super) fn changed_approval_rule(denial: &LostDenial, state: &State) -> DenialReplayStep {
    if denial.subject == "approvals/off" {
        return DenialReplayStep::LIST_ONLY;
    }
    let set = |rule| {
        Body::ChangeApprovalRule(ChangeApprovalRule {
            rule: Some(rule),
            page: String::new(),
        })
    };
    let old = state.approval_rule().copied().unwrap_or_default();
    let narrowed = denial.change.as_ref().map(|change| {
        let is_set = |field| !values_after(change, field).is_empty();
        let approvals = old
            .approvals
            .max(value_after(change, "approvals").unwrap_or(0));
        let delay = value_after(change, "delay_seconds").unwrap_or(0);
        ApprovalRule {
            approvals,
            // Requiring any number of approvals is stricter than a delay, which still lets an operator act alone.
            delay_seconds: match approvals {
                0 => old.delay_seconds.max(delay),
                _ => 0,
            },
            forbids_emergencies: old.forbids_emergencies || is_set("forbids_emergencies"),
            demands_authenticators: old.demands_authenticators || is_set("demands_authenticators"),
        }
    });
    let strictest = ApprovalRule {
        approvals: APPROVALS_MAX,
        delay_seconds: 0,
        forbids_emergencies: true,
        demands_authenticators: state.approval_page().is_some(),
    };
    let narrowed = narrowed.map(|rule| (Remedy::Narrowed, set(rule)));
    let attempts = narrowed.into_iter();
    let attempts = attempts.chain([(Remedy::Withdrawn, set(strictest))]);
    DenialReplayStep::NeedsOperator(attempts.collect())
}

pub(super) fn changed_policy(subject: &str) -> DenialReplayStep {
    let text = LOCKDOWN_POLICY.to_owned();
    let lockdown = Body::ChangePolicy(ChangePolicy { text });
    DenialReplayStep::withdraw((subject != "policy/none").then_some(lockdown))
}
