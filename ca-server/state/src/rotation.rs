//! What is due for the authorities, decided from state and time alone.
//!
//! Always: at most one step of a kind is due at a time, and carrying it out makes another one due or none; a step
//! that the state would refuse is not due.
//!
//! Not here: carrying it out (`ca_server::authority::rotation`).

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::rotation::{
    DueAuthorityStep, SuccessorStatus, activation_forced_at, due_authority_step,
};
use mintmark_proto::mintmark::raft::v1::activate_authority::Ground;
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState, PqMode};

use crate::authority_lifetime::authority_validity;
use crate::data_key::{DataKeyStep, next_data_key_step};
use crate::jwt_keys::has_outdated_jwt_key_type;
use crate::{State, missing_acknowledgements};

/// The kinds that are kept going.
pub const ROTATED_KINDS: [AuthorityKind; 2] = [AuthorityKind::X509, AuthorityKind::Jwt];

/// How long a prepared authority waits for the proofs of other servers before it is published. Servers without a
/// proof by then count as missing when it is activated; they hold up nobody when it replaces what a removed server
/// may know.
pub const KEY_POSSESSION_PROOF_WAIT: Duration = Duration::from_secs(10);

/// Agents spread the replacement of what a tainted authority signed over at least this time.
pub const TAINTED_SVID_SPREAD_MIN: Duration = Duration::from_secs(10);

/// SVIDs that the cluster replaces in a second beside its other work: a third of what one small server signs.
const REPLACED_PER_SECOND: u64 = 400;

/// Between the last replacement that is due and the revocation: workloads take over what they were sent.
const REVOCATION_GRACE: Duration = Duration::from_secs(5);

/// A step of an authority's rotation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationStep {
    /// Make an authority.
    Prepare {
        /// Kind of the new authority.
        kind: AuthorityKind,
        /// Because there is none that signs.
        cold_start: bool,
    },
    /// Put it into the bundle.
    Publish {
        /// Id of the authority.
        id: String,
    },
    /// Let it sign. The one that signed before becomes old.
    Activate {
        /// Id of the authority.
        id: String,
        /// Why the authority may become active.
        ground: Ground,
    },
    /// Take it out of the bundle, or give it up.
    Retire {
        /// Id of the authority.
        id: String,
    },
    /// Have agents replace what it signed, because an operator has it replaced.
    Taint {
        /// Id of the authority.
        id: String,
        /// Time over which agents spread the replacement.
        spread: Duration,
    },
    /// Take it out of the bundle, now that nobody holds anything that it signed.
    Revoke {
        /// Id of the authority.
        id: String,
    },
    /// Replace the key that encrypts all others.
    DataKey(DataKeyStep),
    /// Make the next trust-domain key.
    TrustDomainKey,
}

/// Whether its key may still be needed here.
#[must_use]
pub fn is_private_key_needed(authority: &Authority) -> bool {
    use AuthorityState::{Active, Old, Prepared, Published};
    matches!(authority.state(), Prepared | Published | Active | Old)
}

fn is_on_its_way(authority: &Authority) -> bool {
    matches!(
        authority.state(),
        AuthorityState::Prepared | AuthorityState::Published
    )
}

/// Authorities that this server has yet to show it can use.
#[must_use]
pub fn authorities_needing_key_proof(state: &State, node_id: u64) -> Vec<Authority> {
    // Nobody waits for a leaving server, but it may be the only one there for now.
    let own = state.server(node_id);
    let mine = own.is_some_and(|server| server.issuing || server.leaving);
    let due = |authority: &&Authority| {
        let counts = is_on_its_way(authority) || authority.state() == AuthorityState::Active;
        counts && !authority.tainted && !authority.proven_by.contains(&node_id)
    };
    if mine {
        state.all_authorities().filter(due).cloned().collect()
    } else {
        Vec::new()
    }
}

/// The steps that are due: at most one for each kind and one for the data key, so that none waits for another.
#[must_use]
pub fn due_steps(state: &State, node_id: u64, now: Timestamp) -> Vec<RotationStep> {
    let kinds = ROTATED_KINDS.into_iter();
    let due = kinds.filter_map(|kind| plan_kind(state, kind, node_id, now));
    let key = state
        .needs_next_trust_domain_key()
        .then_some(RotationStep::TrustDomainKey);
    due.chain(next_data_key_step(state).map(RotationStep::DataKey))
        .chain(key)
        .collect()
}

fn plan_kind(
    state: &State,
    kind: AuthorityKind,
    node_id: u64,
    now: Timestamp,
) -> Option<RotationStep> {
    let settings = state.settings()?;
    let hybrid = kind == AuthorityKind::X509 && settings.pq() == PqMode::Hybrid;
    // A server that was removed may keep the keys that it was sent before it left: they are replaced.
    let is_outdated = |authority: &Authority| {
        let is_known = state.may_authority_key_be_exposed(authority);
        authority.hybrid != hybrid
            || is_known
            || has_outdated_jwt_key_type(settings, authority)
            || state.should_replace_authority(authority)
    };
    let active = state.active_authority(kind);
    let cold = state.lacks_active_authority(kind, now);
    let mut on_its_way = None;
    for authority in state
        .authorities(kind)
        .filter(|authority| is_on_its_way(authority))
    {
        let useless = authority.tainted || authority.not_after_ms <= now.unix_millis();
        // Only one authority of a kind can be on its way, so this one has to go before a better one is made.
        if is_outdated(authority) || useless {
            return Some(RotationStep::Retire {
                id: authority.id.clone(),
            });
        }
        on_its_way = Some(authority);
    }
    let is_to_go = active.is_some_and(|active| is_outdated(active) || active.tainted);
    // The log keeps the next key as it was sealed first: not so that a server which was removed could open it.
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
            // Another authority above ours is there to be used.
            let root = |authority: &Authority| authority.upstream_chain.first().cloned();
            let is_to_go = is_to_go || active.is_some_and(|active| root(active) != root(next));
            plan_published(state, next, active, cold, is_to_go, now)
        }
    };
    step.or_else(|| retirable(state, kind, now))
        .or_else(|| withdrawal(state, kind, now))
}

/// What an operator wants to be replaced is withdrawn once another signs: first tainted, then revoked when
/// everybody has replaced what it signed. Nobody can replace the tokens that workloads hold, so for those it ends by
/// itself when the last one has expired, as it does if an agent keeps silent.
fn withdrawal(state: &State, kind: AuthorityKind, now: Timestamp) -> Option<RotationStep> {
    let mut old = state
        .authorities(kind)
        .filter(|authority| state.should_withdraw_authority(authority));
    old.find_map(|authority| {
        let id = authority.id.clone();
        if !authority.tainted {
            let spread = tainted_svid_replacement_period(state);
            return Some(RotationStep::Taint { id, spread });
        }
        let is_replaced = kind == AuthorityKind::X509
            && revocable_from(authority) <= now
            && authority.last_pod_svid_not_after_ms < now.unix_millis()
            && state
                .agents_with_svids_signed_by(authority, now)
                .next()
                .is_none();
        is_replaced.then_some(RotationStep::Revoke { id })
    })
}

/// Over how long agents replace everything that is valid now: the more there is, the longer, but never longer
/// than it would take anyway.
#[must_use]
pub fn tainted_svid_replacement_period(state: &State) -> Duration {
    let valid = u64::try_from(state.unexpired_serial_count()).unwrap_or(u64::MAX);
    let half_life = state
        .settings()
        .map_or(0, |settings| settings.x509_svid_ttl_seconds / 2);
    let wanted = Duration::from_secs((valid / REPLACED_PER_SECOND).min(half_life));
    wanted.max(TAINTED_SVID_SPREAD_MIN)
}

/// From when on a tainted authority may be revoked, if nobody holds anything that it signed.
#[must_use]
pub fn revocable_from(authority: &Authority) -> Timestamp {
    let spread = Duration::from_secs(authority.taint_spread_seconds).max(TAINTED_SVID_SPREAD_MIN);
    Timestamp::from_unix_millis(authority.tainted_at_ms)
        .saturating_add(spread)
        .saturating_add(REVOCATION_GRACE)
}

fn plan_prepared(
    state: &State,
    next: &Authority,
    cold: bool,
    node_id: u64,
    now: Timestamp,
) -> Option<RotationStep> {
    // A server may take this step only if it has shown itself that the key works.
    if !next.proven_by.contains(&node_id) {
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
    (all || has_waited(next, now)).then_some(RotationStep::Publish { id })
}

fn has_waited(next: &Authority, now: Timestamp) -> bool {
    now.since(Timestamp::from_unix_millis(next.prepared_at_ms)) >= KEY_POSSESSION_PROOF_WAIT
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
    // Services outside have to see the next key first.
    if state.jwt_key_usable_from(next).is_some_and(|end| now < end) {
        return None;
    }
    // So have pods whose files Kubernetes writes.
    if state
        .earliest_activation_for_pods(next, now)
        .is_some_and(|end| now < end)
    {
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
    // A tainted authority signs nothing: to wait for anybody would stop issuance.
    let unusable = active.is_some_and(|active| active.tainted);
    let for_servers = state.may_skip_acks_after_server_removal(next.kind(), &missing);
    if unusable || for_servers && has_waited(next, now) {
        return Some(RotationStep::Activate {
            id,
            ground: Ground::Deadline,
        });
    }
    let successor = SuccessorStatus {
        validity: authority_validity(next),
        acknowledged,
    };
    match due_authority_step(active.map(authority_validity), Some(successor), now) {
        DueAuthorityStep::Activate { forced: false } => Some(RotationStep::Activate {
            id,
            ground: Ground::Acknowledged,
        }),
        DueAuthorityStep::Activate { forced: true } => state
            .activation_is_forced(next.kind(), now)
            .then_some(RotationStep::Activate {
                id,
                ground: Ground::Deadline,
            }),
        _ => None,
    }
}

/// When another one replaces this authority at the latest, if the cluster works.
#[must_use]
pub fn replacement_deadline(authority: &Authority) -> Timestamp {
    activation_forced_at(authority_validity(authority))
}

/// An old authority whose last SVID has expired.
fn retirable(state: &State, kind: AuthorityKind, now: Timestamp) -> Option<RotationStep> {
    let mut old = state
        .authorities(kind)
        .filter(|authority| authority.state() == AuthorityState::Old);
    old.find(|authority| authority.last_svid_not_after_ms < now.unix_millis())
        .map(|authority| RotationStep::Retire {
            id: authority.id.clone(),
        })
}
