//! Reports the progress of an authority replacement: the phase for each authority kind, the pending acknowledgements
//! and the estimated completion time.
//!
//! Progress is derived only from the state and the time, so all servers report the same result. The next step is
//! determined by `rotation`.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::state::v1::{
    AttestedNode, Authority, AuthorityKind, AuthorityState, Replacement,
};
use mintmark_state::{State, is_pending_or_in_bundle, missing_acknowledgements};

use crate::rotation::{revocable_from, tainted_svid_replacement_period};

/// The duration of a phase when all parties are online. A party that takes longer is probably
/// offline.
const EXPECTED_PHASE_DURATION: Duration = Duration::from_secs(10);

/// Maximum number of awaited parties listed in a report.
const AWAITED_NAMES_MAX: usize = 100;

/// The phase of the replacement for one authority kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplacementPhase {
    /// The next authority is created, and servers prove that they can use its key.
    Prepare,
    /// The next authority is in the bundle, and agents are acknowledging it.
    Activate,
    /// The old authority no longer signs, and agents renew the SVIDs that it signed.
    Taint,
    /// Nothing is left to do.
    Done,
}

/// Replacement progress for one authority kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthorityKindProgress {
    /// Whether X.509 or JWT authorities are replaced.
    pub kind: AuthorityKind,
    /// The current phase.
    pub phase: ReplacementPhase,
    /// The successor authority, once it has been created.
    pub successor: Option<String>,
    /// The authorities that have yet to be retired.
    pub outgoing_authority_ids: Vec<String>,
    /// Number of agents involved in this phase.
    pub agents_total: usize,
    /// Number of agents that have completed this phase.
    pub agents_done: usize,
    /// The first few agents and servers that have not yet completed this phase.
    pub waiting_for: Vec<String>,
    /// The estimated completion time of the last phase.
    pub expected_completion: Timestamp,
}

/// Returns the progress of the latest replacement, with one item per authority kind.
#[must_use]
pub fn replacement_progress(state: &State, now: Timestamp) -> Vec<AuthorityKindProgress> {
    let parts = state.replacement().map(|replacement| {
        let kinds = replacement.kinds();
        kinds
            .map(|kind| part(state, replacement, kind, now))
            .collect()
    });
    parts.unwrap_or_default()
}

fn part(
    state: &State,
    replacement: &Replacement,
    kind: AuthorityKind,
    now: Timestamp,
) -> AuthorityKindProgress {
    let scene = AuthoritiesOfKind::of(state, replacement, kind);
    let waiting = waiting(state, &scene, now);
    let counts = match scene.phase {
        ReplacementPhase::Activate => true,
        ReplacementPhase::Taint => kind == AuthorityKind::X509,
        ReplacementPhase::Prepare | ReplacementPhase::Done => false,
    };
    let agents = if counts {
        state.agents_to_wait_for(now).count()
    } else {
        0
    };
    let silent = waiting.iter().filter(|party| party.until.is_some()).count();
    let next = match (scene.phase, scene.successor) {
        (ReplacementPhase::Taint | ReplacementPhase::Done, _) => None,
        (_, Some(next)) => Some(next.clone()),
        // The successor does not exist yet. Assume that it shares the active authority's upstream root, if any.
        (_, None) => state.active_authority(kind).map(|active| {
            let mut next = active.clone();
            next.published_at_ms = 0;
            next
        }),
    };
    let pending = |earliest: fn(&State, &Authority, Timestamp) -> Option<Timestamp>| {
        earliest(state, next.as_ref()?, now).filter(|ready| now < *ready)
    };
    let partners_ready = pending(State::earliest_activation_for_partners);
    let proxies_ready = pending(State::earliest_activation_for_proxies);
    let expected_completion = match scene.phase {
        ReplacementPhase::Done => Timestamp::from_unix_millis(replacement.ended_at_ms),
        ReplacementPhase::Taint => withdrawn_by(state, &scene, &waiting, now),
        ReplacementPhase::Prepare | ReplacementPhase::Activate => {
            active_by(state, &scene, &waiting, now)
                .max(partners_ready.max(proxies_ready).unwrap_or(now))
                .saturating_add(withdrawal_takes(state, replacement, kind))
        }
    };
    let partners = partners_ready.map(|_| "federation partners".to_owned());
    let names = waiting.into_iter().map(|party| party.name);
    let proxies = proxies_ready.map(|_| "Istio proxies".to_owned());
    let names = partners.into_iter().chain(proxies).chain(names);
    AuthorityKindProgress {
        kind,
        phase: scene.phase,
        successor: scene.successor.map(|one| one.id.clone()),
        outgoing_authority_ids: scene.older.iter().map(|one| one.id.clone()).collect(),
        agents_total: agents,
        agents_done: agents.saturating_sub(silent),
        waiting_for: names.take(AWAITED_NAMES_MAX).collect(),
        expected_completion,
    }
}

/// Returns the parties that have not yet completed this phase.
fn waiting(state: &State, scene: &AuthoritiesOfKind<'_>, now: Timestamp) -> Vec<AwaitedParty> {
    match (scene.phase, scene.successor) {
        (ReplacementPhase::Prepare, Some(next)) => state
            .servers()
            .filter(|server| server.issuing && !next.proven_by.contains(&server.node_id))
            .map(|server| AwaitedParty::server(format!("server/{}", server.node_id)))
            .collect(),
        (ReplacementPhase::Activate, Some(next)) => missing_acknowledgements(state, &next.id, now)
            .into_iter()
            .map(|name| match SpiffeId::parse(&name) {
                Ok(id) => AwaitedParty {
                    until: state.agent_record(&id).map(svid_ends),
                    name,
                },
                Err(_) => AwaitedParty::server(name),
            })
            .collect(),
        (ReplacementPhase::Taint, _) if scene.kind == AuthorityKind::X509 => {
            let party = |node: &AttestedNode| AwaitedParty {
                name: node.agent_id.clone(),
                until: Some(svid_ends(node)),
            };
            // Agents start replacing SVIDs only once the taint is committed.
            if scene.older.iter().any(|one| !one.tainted) {
                return state.agents_to_wait_for(now).map(party).collect();
            }
            let last = scene.older.iter().max_by_key(|one| one.tainted_sequence);
            last.map(|last| {
                state
                    .agents_with_svids_signed_by(last, now)
                    .map(party)
                    .collect()
            })
            .unwrap_or_default()
        }
        _ => Vec::new(),
    }
}

/// Returns when the next authority will become active.
fn active_by(
    state: &State,
    scene: &AuthoritiesOfKind<'_>,
    waiting: &[AwaitedParty],
    now: Timestamp,
) -> Timestamp {
    let published = scene.successor.map_or(0, |one| one.published_at_ms);
    let waited = now.since(Timestamp::from_unix_millis(published));
    if published == 0 || waited <= EXPECTED_PHASE_DURATION {
        return now.saturating_add(EXPECTED_PHASE_DURATION / 2);
    }
    let forced = state.forced_activation_time(scene.kind).unwrap_or(now);
    if waiting.iter().any(|party| party.until.is_none()) {
        return forced;
    }
    // An agent that stays offline is counted until its own SVID expires.
    let absent = waiting.iter().filter_map(|party| party.until).max();
    absent.unwrap_or(now).min(forced)
}

/// Returns the time by which no party holds an SVID signed by the old authorities.
fn withdrawn_by(
    state: &State,
    scene: &AuthoritiesOfKind<'_>,
    waiting: &[AwaitedParty],
    now: Timestamp,
) -> Timestamp {
    let last_svid = scene
        .older
        .iter()
        .map(|one| one.last_svid_not_after_ms)
        .max();
    let last_svid = Timestamp::from_unix_millis(last_svid.unwrap_or_default()).max(now);
    if scene.kind != AuthorityKind::X509 {
        return last_svid;
    }
    if scene.older.iter().any(|one| !one.tainted) {
        // An outgoing authority is about to be tainted.
        let takes =
            tainted_svid_replacement_period(state).saturating_add(EXPECTED_PHASE_DURATION / 2);
        return now.saturating_add(takes).min(last_svid);
    }
    let begins = scene.older.iter().map(|one| revocable_from(one)).max();
    let prompt = begins.unwrap_or(now).max(now);
    let absent = waiting.iter().filter_map(|party| party.until).max();
    let absent = absent.filter(|_| prompt == now).unwrap_or(prompt);
    absent.min(last_svid)
}

/// Returns the time from the activation of the next authority until the replacement is complete.
fn withdrawal_takes(state: &State, replacement: &Replacement, kind: AuthorityKind) -> Duration {
    match kind {
        _ if replacement.keep_old => Duration::ZERO,
        AuthorityKind::X509 => {
            tainted_svid_replacement_period(state).saturating_add(EXPECTED_PHASE_DURATION / 2)
        }
        _ => Duration::from_secs(state.settings().map_or(0, |now| now.jwt_svid_ttl_seconds)),
    }
}

/// The authorities of one kind that are involved in a replacement.
struct AuthoritiesOfKind<'a> {
    kind: AuthorityKind,
    phase: ReplacementPhase,
    successor: Option<&'a Authority>,
    /// The authorities being replaced.
    older: Vec<&'a Authority>,
}

impl<'a> AuthoritiesOfKind<'a> {
    fn of(state: &'a State, replacement: &Replacement, kind: AuthorityKind) -> Self {
        let (older, newer): (Vec<&Authority>, Vec<&Authority>) = state
            .authorities(kind)
            .filter(|one| is_pending_or_in_bundle(one))
            .partition(|one| one.prepared_at_ms < replacement.started_at_ms);
        let mut signs = newer
            .iter()
            .filter(|one| one.state() == AuthorityState::Active);
        let successor = signs.next().or(newer.last()).copied();
        let is_over = replacement.ended_at_ms != 0 && !replacement.aborted;
        let phase = match successor.map(Authority::state) {
            _ if is_over || state.is_kind_replaced(replacement, kind) => ReplacementPhase::Done,
            Some(AuthorityState::Active | AuthorityState::Old) => ReplacementPhase::Taint,
            Some(AuthorityState::Published) => ReplacementPhase::Activate,
            _ => ReplacementPhase::Prepare,
        };
        Self {
            kind,
            phase,
            successor,
            older,
        }
    }
}

/// A party that the replacement is waiting for.
struct AwaitedParty {
    name: String,
    /// For an agent, the latest time until which the replacement waits.
    until: Option<Timestamp>,
}

impl AwaitedParty {
    fn server(name: String) -> Self {
        Self { name, until: None }
    }
}

fn svid_ends(node: &AttestedNode) -> Timestamp {
    Timestamp::from_unix_millis(node.svid_not_after_ms)
}
