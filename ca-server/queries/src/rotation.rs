//! Plans the rotation of authorities as a pure function of the state and the time.
//!
//! At most one step per kind is due at a time, except while a step is waiting for an upstream CA. Performing a step
//! causes at most one further step to become due. A step that the state machine would reject is never reported as due.
//! The steps are performed by `mintmark_signer::authority::rotation`.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::{
    DueAuthorityStep, SuccessorStatus, activation_allowed_at, activation_forced_at,
    due_authority_step,
};
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState};
use mintmark_records::authority::IMPORT_LEAD_TIME;
pub use mintmark_records::authority::{import_due_at, is_private_key_needed};
pub use mintmark_state::ROTATED_KINDS;
use mintmark_state::{
    DataKeyStep, State, authority_validity, has_outdated_jwt_key_type, matches_post_quantum_mode,
    missing_acknowledgements, next_data_key_step,
};

use crate::compromise::{must_revoke, overdue_servers};
use crate::key_set_cache::earliest_activation_for_verifiers;
use crate::renewal_pace::{announced_spread, is_routine_taint};
use crate::rotation_deadlines::{activation_deadline, awaited_renewals, revocation_deadline};

/// How long a prepared authority waits for other servers' proofs of possession before it is published.
///
/// Servers that have not submitted a proof by then are counted as missing at activation. They do not delay the
/// replacement of a key that may be known to a removed server.
pub const KEY_POSSESSION_PROOF_WAIT: Duration = Duration::from_secs(10);

/// Minimum period over which agents spread the replacement of a tainted authority's SVIDs.
pub const SVID_REPLACEMENT_PERIOD_MIN: Duration = Duration::from_secs(10);

/// Delay between the last replacement and the revocation, so that workloads can load their new SVIDs.
pub(crate) const REVOCATION_GRACE: Duration = Duration::from_secs(5);

/// How long to wait for acknowledgements before activating a successor that is already overdue, for example after an
/// upstream outage.
const LATE_SUCCESSOR_WAIT: Duration = Duration::from_secs(60);

/// A step of an authority's rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationStep {
    /// Create an authority.
    Prepare {
        /// Kind of the new authority.
        kind: AuthorityKind,
        /// True if no authority can currently sign.
        cold_start: bool,
    },
    /// Add the authority to the bundle.
    Publish {
        /// ID of the authority.
        id: String,
    },
    /// Activate the authority. The previously active authority moves to the old state.
    Activate {
        /// ID of the authority.
        id: String,
        /// Why the authority may become active.
        ground: Ground,
    },
    /// Remove the authority from the bundle, or discard it before it has been activated.
    Retire {
        /// ID of the authority.
        id: String,
    },
    /// Make agents replace the authority's SVIDs, in a manual rotation or after a compromise.
    Taint {
        /// ID of the authority.
        id: String,
    },
    /// Remove the authority from the bundle, once its SVIDs are renewed or the deadline has passed.
    Revoke {
        /// ID of the authority.
        id: String,
    },
    /// Rotate the data key, which encrypts all other keys.
    DataKey(DataKeyStep),
    /// Create the next trust-domain key.
    TrustDomainKey,
    /// Remove a server that blocks the replacement of a compromised trust-domain key.
    RemoveServer {
        /// ID of the server.
        node_id: u64,
    },
}

impl RotationStep {
    /// Returns how long the step must have been due before it is performed. This is the grace period of a revocation
    /// that follows the last renewal.
    #[must_use]
    pub fn delay(&self, state: &State, now: Timestamp) -> Duration {
        let is_early = |old: &Authority| {
            now < revocable_from(state, old) && now.unix_millis() <= old.last_svid_not_after_ms
        };
        match self {
            Self::Revoke { id } if state.authority(id).is_some_and(is_early) => REVOCATION_GRACE,
            _ => Duration::ZERO,
        }
    }

    /// Returns true if the step gives up on agents or servers, although issuance would continue without it.
    #[must_use]
    pub fn skips_parties(&self, state: &State, now: Timestamp) -> bool {
        match self {
            Self::Activate {
                id,
                ground: Ground::Deadline,
            } => state.authority(id).is_some_and(|next| {
                let missing = missing_acknowledgements(state, id, now);
                !state.activation_is_forced(next.kind(), now)
                    && !state.may_skip_acks_after_server_removal(next.kind(), &missing)
            }),
            Self::Taint { id } => state.is_signing_authority(id, now),
            Self::Revoke { id } => state
                .authority(id)
                .is_some_and(|old| state.agents_with_svids_signed_by(old, now).next().is_some()),
            Self::RemoveServer { .. } => true,
            _ => false,
        }
    }
}

fn awaits_activation(authority: &Authority) -> bool {
    matches!(
        authority.state(),
        AuthorityState::Prepared | AuthorityState::Published
    )
}

/// Returns the X.509 authority that will sign next, if one is prepared or published.
#[must_use]
pub fn pending_x509_authority(state: &State) -> Option<&Authority> {
    let mut all = state.authorities(AuthorityKind::X509);
    all.find(|one| awaits_activation(one) && !one.tainted)
}

/// Returns the newest X.509 authority: the pending authority if there is one, otherwise the active authority, otherwise
/// the cluster's most recent authority.
#[must_use]
pub fn newest_x509_authority(state: &State) -> Option<&Authority> {
    pending_x509_authority(state)
        .or_else(|| state.active_authority(AuthorityKind::X509))
        .or_else(|| state.authorities(AuthorityKind::X509).last())
}

/// Returns the authorities for which this server has yet to prove possession of the key.
#[must_use]
pub fn authorities_needing_key_proof(state: &State, node_id: u64) -> Vec<Authority> {
    // A server that is being removed is not required to submit a proof, but it may be the only server available.
    let own = state.server(node_id);
    let mine = own.is_some_and(|server| server.issuing || server.leaving);
    let due = |authority: &&Authority| {
        let counts = awaits_activation(authority) || authority.state() == AuthorityState::Active;
        counts && !authority.tainted && !authority.proven_by.contains(&node_id)
    };
    if mine {
        state.all_authorities().filter(due).cloned().collect()
    } else {
        Vec::new()
    }
}

/// Returns the steps that are due for each authority kind and each key, so that they do not block each other.
#[must_use]
pub fn due_steps(state: &State, node_id: u64, now: Timestamp) -> Vec<RotationStep> {
    let kinds = ROTATED_KINDS.into_iter();
    let due = kinds.filter_map(|kind| plan_kind(state, kind, node_id, now));
    let due = due.flat_map(|step| {
        let cleanup = cleanup_while_upstream_signs(state, &step, now);
        std::iter::once(step).chain(cleanup)
    });
    let key = state
        .needs_next_trust_domain_key()
        .then_some(RotationStep::TrustDomainKey);
    due.chain(next_data_key_step(state).map(RotationStep::DataKey))
        .chain(key)
        .chain(overdue_servers(state, now).map(|node_id| RotationStep::RemoveServer { node_id }))
        .collect()
}

/// An upstream CA can take weeks to sign, and old authorities and their roots must not remain trusted in the meantime.
fn cleanup_while_upstream_signs(
    state: &State,
    step: &RotationStep,
    now: Timestamp,
) -> Option<RotationStep> {
    let kind = AuthorityKind::X509;
    let cold_start = false;
    let is_waiting = *step == RotationStep::Prepare { kind, cold_start }
        && !state.active_authority(kind)?.upstream_chain.is_empty();
    let cleanup = || retirable(state, kind, now).or_else(|| withdrawal(state, kind, now));
    is_waiting.then(cleanup).flatten()
}

fn plan_kind(
    state: &State,
    kind: AuthorityKind,
    node_id: u64,
    now: Timestamp,
) -> Option<RotationStep> {
    let settings = state.settings()?;
    // Replace any keys that a removed server received before its removal, since it may have kept them.
    let is_outdated = |authority: &Authority| {
        // A restored successor may be the only authority that partners still trust, so it is activated before being
        // replaced.
        let is_needed_by_partners =
            awaits_activation(authority) && state.was_fetched_before_restore(authority, now);
        // Keep an imported successor, because it required a signing ceremony and the active key is at least as exposed.
        let is_imported = awaits_activation(authority) && authority.offline;
        let is_exposed =
            state.may_authority_key_be_exposed(authority) || must_revoke(state, authority);
        let is_known = is_exposed && !is_needed_by_partners && !is_imported;
        !matches_post_quantum_mode(settings, authority)
            || is_known
            || has_outdated_jwt_key_type(settings, authority)
            || state.should_replace_authority(authority)
    };
    let active = state.active_authority(kind);
    let cold = state.lacks_active_authority(kind, now);
    let mut on_its_way = None;
    for authority in state
        .authorities(kind)
        .filter(|authority| awaits_activation(authority))
    {
        let useless = authority.tainted || authority.not_after_ms <= now.unix_millis();
        // Only one successor per kind can be pending, so retire this successor before preparing its replacement.
        if is_outdated(authority) || useless {
            return Some(removal(state, authority));
        }
        on_its_way = Some(authority);
    }
    let is_to_go = active.is_some_and(|active| is_outdated(active) || active.tainted);
    // The log retains the next key in the form in which it was first sealed, so wait until there is a data key that is
    // unknown to all removed servers.
    let is_tainted = active.is_some_and(|active| active.tainted);
    let waits_for_data_key = state.may_data_key_be_exposed() && !is_tainted;
    let step = match on_its_way {
        None if cold => Some(RotationStep::Prepare {
            kind,
            cold_start: true,
        }),
        None if is_to_go && !waits_for_data_key => Some(RotationStep::Prepare {
            kind,
            cold_start: false,
        }),
        None if active.is_some_and(|active| active.offline && now < import_due_at(active)) => None,
        None => {
            let due = due_authority_step(active.map(authority_validity), None, now);
            matches!(due, DueAuthorityStep::Prepare).then_some(RotationStep::Prepare {
                kind,
                cold_start: false,
            })
        }
        Some(next) if next.state() == AuthorityState::Prepared => {
            plan_prepared(state, next, cold, node_id, now)
        }
        Some(next) => {
            // Activate early if the successor has a different issuer, or if either authority was imported.
            let is_moving = |active: &Authority| {
                active.upstream_chain != next.upstream_chain || active.offline || next.offline
            };
            let is_to_go = is_to_go || active.is_some_and(is_moving);
            plan_published(state, next, active, cold, is_to_go, now)
        }
    };
    step.or_else(|| retirable(state, kind, now))
        .or_else(|| withdrawal(state, kind, now))
}

/// Plans the withdrawal of a superseded authority during a replacement. The authority is tainted first, then revoked
/// once all its SVIDs have been replaced.
///
/// JWT-SVIDs that were already delivered to workloads cannot be replaced, and a taint removes their key from the OpenID
/// key set, so a JWT authority is left alone until its last token expires. A compromised authority is tainted at once,
/// and revoked at its deadline in any case.
fn withdrawal(state: &State, kind: AuthorityKind, now: Timestamp) -> Option<RotationStep> {
    let mut old = state.authorities(kind).filter(|one| {
        let awaits_expiry = kind == AuthorityKind::Jwt && !state.needs_emergency_replacement(one);
        state.should_withdraw_authority(one) && !awaits_expiry
            || one.state() == AuthorityState::Old && must_revoke(state, one)
    });
    old.find_map(|authority| {
        if !authority.tainted {
            return Some(taint(authority));
        }
        let deadline = revocation_deadline(state, authority, revocable_from(state, authority));
        let tainted_for = now.since(Timestamp::from_unix_millis(authority.tainted_at_ms));
        let is_replaced = kind == AuthorityKind::X509
            && tainted_for >= SVID_REPLACEMENT_PERIOD_MIN.saturating_add(REVOCATION_GRACE)
            && authority.last_pod_svid_not_after_ms < now.unix_millis()
            && awaited_renewals(state, authority, deadline, now)
                .next()
                .is_none();
        let is_overdue = must_revoke(state, authority) && deadline <= now;
        let id = authority.id.clone();
        (is_replaced || is_overdue).then_some(RotationStep::Revoke { id })
    })
}

fn taint(authority: &Authority) -> RotationStep {
    RotationStep::Taint {
        id: authority.id.clone(),
    }
}

/// Returns when the renewals for a tainted authority should be over. A routine rotation has no minimum rate, so this
/// time moves while agents finish or wait for capacity.
#[must_use]
pub fn revocable_from(state: &State, authority: &Authority) -> Timestamp {
    let spread = announced_spread(state, authority).max(SVID_REPLACEMENT_PERIOD_MIN);
    let mut end = Timestamp::from_unix_millis(authority.tainted_at_ms).saturating_add(spread);
    if is_routine_taint(state, authority) {
        let progress = state.renewal_progress();
        end = end.max(Timestamp::from_unix_millis(
            progress.completed_at_ms.max(progress.backlog_at_ms),
        ));
    }
    end.saturating_add(REVOCATION_GRACE)
}

fn plan_prepared(
    state: &State,
    next: &Authority,
    cold: bool,
    node_id: u64,
    now: Timestamp,
) -> Option<RotationStep> {
    // A server may take this step only after proving that it can use the key.
    if !next.proven_by.contains(&node_id) {
        return None;
    }
    // SVIDs are backdated and must not be valid earlier than their authority, but an upstream CA does not necessarily
    // backdate its certificates.
    let usable_from = Timestamp::from_unix_millis(next.not_before_ms).saturating_add(SVID_BACKDATE);
    if !next.upstream_chain.is_empty() && now < usable_from {
        return None;
    }
    let id = next.id.clone();
    if cold {
        return Some(RotationStep::Activate {
            id,
            ground: Ground::ColdStart,
        });
    }
    let issuing = state.servers().filter(|server| server.issuing);
    let all = issuing
        .into_iter()
        .all(|server| next.proven_by.contains(&server.node_id));
    (all || has_waited(state, next, now)).then_some(RotationStep::Publish { id })
}

/// Returns when a prepared authority is published without the missing proofs. With a short CA TTL, the full wait would
/// outlast the active authority.
pub(crate) fn proof_deadline(state: &State, prepared: Timestamp) -> Timestamp {
    let ca_ttl = Duration::from_secs(state.settings().map_or(0, |one| one.ca_ttl_seconds));
    prepared.saturating_add(KEY_POSSESSION_PROOF_WAIT.min(ca_ttl / 6))
}

fn has_waited(state: &State, next: &Authority, now: Timestamp) -> bool {
    proof_deadline(state, Timestamp::from_unix_millis(next.prepared_at_ms)) <= now
}

fn plan_published(
    state: &State,
    next: &Authority,
    active: Option<&Authority>,
    cold: bool,
    is_to_go: bool,
    now: Timestamp,
) -> Option<RotationStep> {
    let id = next.id.clone();
    if cold {
        return Some(RotationStep::Activate {
            id,
            ground: Ground::ColdStart,
        });
    }
    let published = Timestamp::from_unix_millis(next.published_at_ms);
    let overdue =
        active.filter(|one| activation_deadline(state, one, published).is_some_and(|at| at <= now));
    if let Some(active) = overdue.filter(|active| must_revoke(state, active)) {
        return Some(activation_at_deadline(state, active, next, now));
    }
    // External services must see the next key first.
    if state.jwt_key_usable_from(next).is_some_and(|end| now < end) {
        return None;
    }
    if earliest_activation_for_verifiers(state, next, now).is_some_and(|end| now < end) {
        return None;
    }
    // Pods whose files are written by Kubernetes must also receive the next key first.
    if state
        .earliest_activation_for_pods(next, now)
        .is_some_and(|end| now < end)
    {
        return None;
    }
    // Federation partners, which poll for the next key, must also receive it first.
    if state
        .earliest_activation_for_partners(next, now)
        .is_some_and(|end| now < end)
    {
        return None;
    }
    // A successor stays published for hours and this code runs after every change, so iterate over the agents only when
    // necessary.
    let is_early = |active: &Authority| {
        now < activation_allowed_at(authority_validity(active))
            && !state.may_authority_key_be_exposed(active)
    };
    if !is_to_go && active.is_some_and(is_early) {
        return None;
    }
    let missing = missing_acknowledgements(state, &next.id, now);
    let acknowledged = missing.is_empty();
    if is_to_go && acknowledged {
        return Some(RotationStep::Activate {
            id,
            ground: Ground::Acknowledged,
        });
    }
    // A tainted authority cannot sign, so waiting would halt issuance.
    let unusable = active.is_some_and(|active| active.tainted);
    let for_servers = state.may_skip_acks_after_server_removal(next.kind(), &missing);
    if unusable || for_servers && has_waited(state, next, now) {
        return Some(RotationStep::Activate {
            id,
            ground: Ground::Deadline,
        });
    }
    match overdue {
        Some(active) => Some(activation_at_deadline(state, active, next, now)),
        None => scheduled_activation(state, next, active, acknowledged, now),
    }
}

/// Activates `next` without the missing acknowledgements. Where `apply()` would refuse that, the active authority is
/// tainted first.
fn activation_at_deadline(
    state: &State,
    active: &Authority,
    next: &Authority,
    now: Timestamp,
) -> RotationStep {
    let is_allowed = state.may_skip_parties(active) || state.activation_is_forced(next.kind(), now);
    if !is_allowed || state.jwt_key_usable_from(next).is_some_and(|end| now < end) {
        return taint(active);
    }
    RotationStep::Activate {
        id: next.id.clone(),
        ground: Ground::Deadline,
    }
}

fn scheduled_activation(
    state: &State,
    next: &Authority,
    active: Option<&Authority>,
    acknowledged: bool,
    now: Timestamp,
) -> Option<RotationStep> {
    let id = next.id.clone();
    let successor = SuccessorStatus {
        validity: authority_validity(next),
        acknowledged,
    };
    match due_authority_step(active.map(authority_validity), Some(successor), now) {
        DueAuthorityStep::Activate { forced: false } => Some(RotationStep::Activate {
            id,
            ground: Ground::Acknowledged,
        }),
        DueAuthorityStep::Activate { forced: true }
            if active.is_some_and(|active| now < late_activation_at(state, active, next)) =>
        {
            None
        }
        DueAuthorityStep::Activate { forced: true } => state
            .activation_is_forced(next.kind(), now)
            .then_some(RotationStep::Activate {
                id,
                ground: Ground::Deadline,
            }),
        _ => None,
    }
}

/// Returns the earliest time at which `next` may be activated without all acknowledgements.
///
/// An upstream CA can deliver a successor after the deadline, possibly under a new root. Activating it immediately
/// would cause handshake failures for every workload whose agent has not yet received the update.
fn late_activation_at(state: &State, active: &Authority, next: &Authority) -> Timestamp {
    let ca_ttl = Duration::from_secs(state.settings().map_or(0, |one| one.ca_ttl_seconds));
    let wait = if active.offline {
        // An offline authority's deadline is months before its expiry, so give agents as much time as in a regular
        // rotation.
        ca_ttl / 3
    } else if active.upstream_chain.is_empty() && next.upstream_chain.is_empty() {
        return Timestamp::UNIX_EPOCH;
    } else {
        LATE_SUCCESSOR_WAIT
    };
    let published = Timestamp::from_unix_millis(next.published_at_ms);
    published.saturating_add(wait.min(authority_validity(active).remaining(published) / 2))
}

/// Returns the latest time at which a healthy cluster replaces this authority.
#[must_use]
pub fn replacement_deadline(authority: &Authority) -> Timestamp {
    let validity = authority_validity(authority);
    if authority.offline {
        // A sixth of an offline authority's lifetime can be years.
        activation_forced_at(validity).max(validity.not_after.saturating_sub(IMPORT_LEAD_TIME / 4))
    } else {
        activation_forced_at(validity)
    }
}

/// Plans the retirement of an old authority whose last SVID has expired.
fn retirable(state: &State, kind: AuthorityKind, now: Timestamp) -> Option<RotationStep> {
    let mut old = state
        .authorities(kind)
        .filter(|authority| authority.state() == AuthorityState::Old);
    old.find(|authority| authority.last_svid_not_after_ms < now.unix_millis())
        .map(|authority| removal(state, authority))
}

/// Plans the removal of an authority that has no valid SVIDs. Servers of release 0.4 recognize expired SVIDs from any
/// retired authority, so a compromised one is revoked instead.
fn removal(state: &State, authority: &Authority) -> RotationStep {
    let id = authority.id.clone();
    // The taint keeps a restore from bringing back a key that an operator has replaced.
    let is_replaced_jwt_key = authority.kind() == AuthorityKind::Jwt
        && authority.last_svid_not_after_ms != 0
        && state.should_withdraw_authority(authority);
    match (state.is_authority_compromised(authority), authority.tainted) {
        (false, false) if is_replaced_jwt_key => taint(authority),
        (false, _) => RotationStep::Retire { id },
        (true, false) => taint(authority),
        (true, true) => RotationStep::Revoke { id },
    }
}
