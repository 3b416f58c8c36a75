//! Accepts or denies each intent to sign an SVID, and records its serial number and the authority's last use.
//!
//! - The subject of an accepted intent is taken from the replicated state.
//! - Every intent appends exactly one audit event, unless it is stale.
//! - The intents in a batch are processed in order, so each intent sees the effects of the preceding ones.
//!
//! `mintmark-signer` signs the accepted intents.

mod commands;
pub(crate) mod pods;

use std::collections::{BTreeMap, BTreeSet};

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::validity::{SVID_BACKDATE, longest_svid_ttl};
use mintmark_proto::mintmark::audit::v1::{Issuance, Leaf};
use mintmark_proto::mintmark::raft::v1::actor::Kind as ActorKind;
use mintmark_proto::mintmark::raft::v1::intent::{
    AgentSubject, EntrySubject, Kind, ServerSubject, Subject,
};
use mintmark_proto::mintmark::raft::v1::{CommandResult, Intent, IssueBatch, ItemResult, Refusal};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, LiveSerial, Snapshot};

pub use self::commands::intent_format;
use crate::State;
use crate::authorities::{Authorities, millis};
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, parse_sha256};
use crate::core::format::{FORMAT_ATTESTATION_HANDOVER, FORMAT_PARENT_EXPIRY, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};
use crate::core::snapshot::SnapshotError;
use crate::exchange::delegations::DELEGATED_TOKEN_TTL_MAX;

/// Maximum number of intents per command. Batches are closed at 256 intents, but a single agent request may contain
/// 500.
pub const INTENT_BATCH_MAX: usize = 1_024;

/// Length of a serial number in bytes: 128 random bits.
pub const SERIAL_LENGTH: usize = 16;

/// Serial numbers of SVIDs that have not expired.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct UnexpiredSerials {
    by_serial: BTreeMap<[u8; SERIAL_LENGTH], i64>,
    by_expiry: BTreeSet<(i64, [u8; SERIAL_LENGTH])>,
}

impl UnexpiredSerials {
    pub(crate) fn contains(&self, serial: &[u8; SERIAL_LENGTH]) -> bool {
        self.by_serial.contains_key(serial)
    }

    pub(crate) fn insert(&mut self, serial: [u8; SERIAL_LENGTH], not_after_ms: i64) {
        self.by_serial.insert(serial, not_after_ms);
        self.by_expiry.insert((not_after_ms, serial));
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8; SERIAL_LENGTH], i64)> {
        self.by_serial.iter().map(|(serial, at)| (serial, *at))
    }

    pub(crate) fn len(&self) -> usize {
        self.by_serial.len()
    }

    /// Drops the serials of SVIDs that expired before `now`.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        while let Some((at, serial)) = self.by_expiry.first().copied() {
            if at >= now.unix_millis() {
                break;
            }
            self.by_expiry.remove(&(at, serial));
            self.by_serial.remove(&serial);
        }
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let mut decoded = Self::default();
        for live in &snapshot.live_serials {
            let serial = <[u8; SERIAL_LENGTH]>::try_from(&*live.serial);
            let serial = serial.map_err(|_| SnapshotError::InvalidRecord("serial number"))?;
            decoded.insert(serial, live.not_after_ms);
        }
        Ok(decoded)
    }

    pub(crate) fn live_serials(&self) -> Vec<LiveSerial> {
        let serials = self.iter();
        serials
            .map(|(serial, not_after_ms)| LiveSerial {
                serial: serial.to_vec(),
                not_after_ms,
            })
            .collect()
    }
}

/// The effect of an accepted intent on its agent.
enum AgentSvidChange {
    /// Not an agent's own SVID.
    None,
    /// First SVID after attestation, for the attested key.
    First(SpiffeId),
    /// A subsequent SVID, which becomes current once the agent presents it. `promote` is true if the agent has just
    /// presented the previously pending SVID.
    Next { agent: SpiffeId, promote: bool },
}

/// The parameters determined by an intent's subject.
struct CheckedSubject {
    /// Maximum lifetime, excluding backdating.
    ttl_max: std::time::Duration,
    handover: AgentSvidChange,
}

impl Authorities {
    /// Checks that the authority is the active authority of its kind, is not tainted, and does not expire before the
    /// SVID.
    fn check_authority(&self, now: Timestamp, intent: &Intent) -> Decision<()> {
        let refuse = |detail: &str| Err(CommandRefusal::new(Refusal::Authority, detail));
        let Some(authority) = self.get(&intent.authority_id) else {
            return refuse("there is no such authority");
        };
        if Some(authority.kind()) != authority_kind(intent.kind()) {
            return refuse("the authority is of a different kind");
        }
        if !self.may_sign(authority, now) {
            return refuse("the authority is inactive, tainted or expired");
        }
        if intent.not_before_ms < authority.not_before_ms
            || intent.not_after_ms > authority.not_after_ms
        {
            return refuse("the SVID's validity period exceeds that of its authority");
        }
        Ok(())
    }
}

impl State {
    fn issue_batch(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &IssueBatch,
    ) -> Decision<CommandResult> {
        if body.intents.is_empty() {
            return Err(CommandRefusal::invalid("the batch has no intents"));
        }
        if body.intents.len() > INTENT_BATCH_MAX {
            let detail = format!("more than {INTENT_BATCH_MAX} intents in one batch");
            return Err(CommandRefusal::new(Refusal::Limit, detail));
        }
        self.epochs.check_issuance_not_held()?;
        let items = body
            .intents
            .iter()
            .map(|intent| self.issue(context, intent))
            .collect();
        Ok(CommandResult {
            items,
            ..CommandResult::default()
        })
    }

    fn issue(&mut self, context: &mut ApplyContext<'_>, intent: &Intent) -> ItemResult {
        let leaf = self.issue_leaf(intent);
        match self.decide_intent(context, intent) {
            Ok(handover) => {
                self.take_effect(context.now, intent, handover);
                let leaf_index = self.append_leaf(context, leaf);
                ItemResult {
                    leaf_index,
                    ..ItemResult::default()
                }
            }
            // Do not audit these denials. Every agent keeps retrying all of its SVIDs, which would flood the log.
            Err(refused) if refused.code == Refusal::Unwitnessed => refused.into_item_result(0),
            Err(refused) => {
                let leaf_index = self.append_denial(context, leaf, &refused);
                refused.into_item_result(leaf_index)
            }
        }
    }

    /// Validates one intent without changing the state.
    fn decide_intent(
        &self,
        context: &ApplyContext<'_>,
        intent: &Intent,
    ) -> Decision<AgentSvidChange> {
        check_digests(intent)?;
        let spiffe_id = SpiffeId::parse(&intent.spiffe_id)
            .map_err(|error| CommandRefusal::invalid(error.to_string()))?;
        let Some(subject) = &intent.subject else {
            return Err(CommandRefusal::invalid("the intent has no subject"));
        };
        check_actor(context, intent, subject)?;
        let subjected = match subject {
            Subject::Entry(subject) => self.entry_subject(context.now, intent, subject, &spiffe_id),
            Subject::Agent(subject) => self.agent_subject(context.now, intent, subject, &spiffe_id),
            // Server SVIDs are exempt from the witness check, because the servers would otherwise be unreachable and no
            // changes could be made.
            Subject::Server(subject) => self.server_subject(intent, *subject, &spiffe_id),
            Subject::AdminMint(_) => {
                let minted = self.mint_subject(context, intent, &spiffe_id);
                minted.and_then(|it| {
                    self.witnesses
                        .check_witness_quorum_for_new_identity(context.now)
                        .map(|()| it)
                })
            }
            Subject::Operator(subject) => {
                x509_only(intent)?;
                let (real, ttl_max) = self.check_operator_svid(context.now, intent, subject)?;
                check_same_id(&spiffe_id, &real)?;
                let handover = AgentSvidChange::None;
                Ok(CheckedSubject { ttl_max, handover })
            }
            Subject::Token(subject) => {
                let (real, ttl_max) = self.check_exchanged_svid(context.now, intent, subject)?;
                check_same_id(&spiffe_id, &real)?;
                let handover = AgentSvidChange::None;
                Ok(CheckedSubject { ttl_max, handover })
            }
            Subject::Pod(subject) => {
                x509_only(intent)?;
                let (entry, ttl_max) = self.check_pod_svid(context.now, intent, subject)?;
                check_same_id(&spiffe_id, &entry.spiffe_id)?;
                let handover = AgentSvidChange::None;
                Ok(CheckedSubject { ttl_max, handover })
            }
        }?;
        if !intent.on_behalf_of.is_empty() && !matches!(subject, Subject::Entry(_)) {
            return Err(CommandRefusal::invalid(
                "only workloads can act on behalf of a user",
            ));
        }
        self.authorities.check_authority(context.now, intent)?;
        check_clock(context.now, intent, subjected.ttl_max)?;
        if let Some(serial) = serial(intent)
            && self.serials.contains(&serial)
        {
            let detail = "the serial number belongs to an SVID that has not expired";
            return Err(CommandRefusal::new(Refusal::SerialReused, detail));
        }
        Ok(subjected.handover)
    }

    fn entry_subject(
        &self,
        now: Timestamp,
        intent: &Intent,
        subject: &EntrySubject,
        spiffe_id: &SpiffeId,
    ) -> Decision<CheckedSubject> {
        let agent = self.parse_agent_id(&intent.requesting_agent)?;
        self.nodes.active_agent(&agent)?;
        let id =
            EntryId::parse(&*subject.id).map_err(|e| CommandRefusal::invalid(e.to_string()))?;
        let Some(entry) = self.entries.get(&id).filter(|entry| entry.is_live(now)) else {
            return Err(CommandRefusal::no_entry(id));
        };
        if entry.revision != subject.revision {
            return Err(CommandRefusal::entry_changed(
                id,
                entry.revision,
                subject.revision,
            ));
        }
        // Enforce parent expiry only from this format onwards, because replicas running an older build must reach the
        // same decision.
        let links_end = self.format_version() >= FORMAT_PARENT_EXPIRY;
        if !self.is_entry_under_agent(&agent, entry, links_end.then_some(now)) {
            let detail = format!("entry {id} is not under {agent}");
            return Err(CommandRefusal::new(Refusal::NotAuthorized, detail));
        }
        self.kubernetes.check_assignments(&agent, entry)?;
        check_same_id(spiffe_id, &entry.spiffe_id)?;
        self.witnesses
            .check_witness_quorum_for_entry(now, &entry.id)?;
        let policy = self.require_ttl_policy()?;
        let mut ttl_max = match intent.kind() {
            Kind::X509 => policy.x509_svid_ttl_for(entry.x509_svid_ttl),
            _ => policy.jwt_svid_ttl_for(entry.jwt_svid_ttl),
        };
        if !intent.on_behalf_of.is_empty() {
            self.check_delegation(now, intent, &entry.spiffe_id)?;
            ttl_max = ttl_max.min(DELEGATED_TOKEN_TTL_MAX);
        }
        Ok(CheckedSubject {
            ttl_max,
            handover: AgentSvidChange::None,
        })
    }

    fn agent_subject(
        &self,
        now: Timestamp,
        intent: &Intent,
        subject: &AgentSubject,
        spiffe_id: &SpiffeId,
    ) -> Decision<CheckedSubject> {
        x509_only(intent)?;
        let agent = self.parse_agent_id(&subject.agent_id)?;
        let record = self.nodes.active_agent(&agent)?;
        check_same_id(spiffe_id, &agent)?;
        self.kubernetes.check_cluster_not_deleted(&agent)?;
        match record.svid_not_after_ms {
            0 => self.witnesses.check_witness_quorum_for_new_identity(now)?,
            _ => self.witnesses.check_witness_quorum_for_renewal(now)?,
        }
        let presented = &subject.presented_serial;
        let refuse = |detail: &str| {
            Err(CommandRefusal::new(
                Refusal::AgentSerial,
                format!("{detail} of {agent}"),
            ))
        };
        let handover = if presented.is_empty() {
            // This case occurs immediately after an attestation or a resume, which records the keys allowed for the new
            // SVID. It clears the serials, except that of an SVID which the attesting agent presented.
            let is_handover = self.format_version() >= FORMAT_ATTESTATION_HANDOVER
                && intent.spki_sha256 == record.pending_key_spki_sha256;
            let has_svid = !record.current_serial.is_empty();
            if has_svid && !is_handover || !record.pending_serial.is_empty() {
                return refuse("renewal requires the current SVID");
            }
            if intent.spki_sha256 == record.key_spki_sha256 && !has_svid {
                AgentSvidChange::First(agent)
            } else if intent.spki_sha256 == record.pending_key_spki_sha256 {
                AgentSvidChange::Next {
                    agent,
                    promote: false,
                }
            } else {
                return refuse("the key has not been attested");
            }
        } else if *presented == record.pending_serial {
            AgentSvidChange::Next {
                agent,
                promote: true,
            }
        } else if *presented == record.current_serial {
            AgentSvidChange::Next {
                agent,
                promote: false,
            }
        } else {
            return refuse("the SVID presented is not the current one");
        };
        Ok(CheckedSubject {
            ttl_max: self.require_ttl_policy()?.agent_svid,
            handover,
        })
    }

    fn server_subject(
        &self,
        intent: &Intent,
        subject: ServerSubject,
        spiffe_id: &SpiffeId,
    ) -> Decision<CheckedSubject> {
        x509_only(intent)?;
        if self.server(subject.node_id).is_none() {
            return Err(CommandRefusal::no_server(subject.node_id));
        }
        check_same_id(
            spiffe_id,
            &SpiffeId::server_id(self.require_trust_domain()?),
        )?;
        let policy = self.require_ttl_policy()?;
        let ttl_max = policy.x509_svid.max(policy.agent_svid);
        Ok(CheckedSubject {
            ttl_max,
            handover: AgentSvidChange::None,
        })
    }

    fn mint_subject(
        &self,
        context: &ApplyContext<'_>,
        intent: &Intent,
        spiffe_id: &SpiffeId,
    ) -> Decision<CheckedSubject> {
        let is_reserved = spiffe_id.is_reserved() || self.is_reserved_for_operators(spiffe_id);
        let is_workload = spiffe_id.has_path() && !is_reserved;
        if !is_workload || !spiffe_id.is_member_of(self.require_trust_domain()?) {
            return Err(CommandRefusal::invalid(format!(
                "{spiffe_id} is not a workload ID in this trust domain"
            )));
        }
        if self.format_version() >= FORMAT_RELEASE_0_3 && intent.kind() == Kind::X509 {
            self.check_mint_grants_no_role(context, spiffe_id)?;
        }
        let ttl_max = longest_svid_ttl(self.require_ttl_policy()?.ca);
        Ok(CheckedSubject {
            ttl_max,
            handover: AgentSvidChange::None,
        })
    }

    fn take_effect(&mut self, now: Timestamp, intent: &Intent, handover: AgentSvidChange) {
        if let Some(serial) = serial(intent) {
            self.serials.insert(serial, intent.not_after_ms);
        }
        self.authorities
            .record_svid_expiry(&intent.authority_id, intent.not_after_ms);
        if let Some(Subject::Entry(subject)) = &intent.subject {
            self.witnesses.remove_unwitnessed_entry(&subject.id);
        }
        if let Some(Subject::Pod(subject)) = &intent.subject {
            self.witnesses.remove_unwitnessed_entry(&subject.entry_id);
            self.authorities.record_pod_svid(intent, subject.for_proxy);
        }
        if let Some(id) = self
            .entry_of_token_intent(intent)
            .map(|one| one.id.to_string())
        {
            self.witnesses.remove_unwitnessed_entry(&id);
        }
        let (agent, first, promote) = match handover {
            AgentSvidChange::None => return,
            AgentSvidChange::First(agent) => (agent, true, false),
            AgentSvidChange::Next { agent, promote } => (agent, false, promote),
        };
        self.log_agent_svid_update(&agent);
        if promote {
            self.nodes.promote_pending_svid(&agent);
        }
        self.nodes.record_svid(&agent, intent, first, now);
    }

    /// Returns the entry for a token exchange intent.
    fn entry_of_token_intent(&self, intent: &Intent) -> Option<&RegistrationEntry> {
        let Some(Subject::Token(subject)) = &intent.subject else {
            return None;
        };
        let sha256 = <[u8; 32]>::try_from(&*subject.token_sha256).ok()?;
        self.entry_of_spent_token(&sha256)
    }

    fn issue_leaf(&self, intent: &Intent) -> Leaf {
        let kind = match intent.kind() {
            Kind::X509 => "x509",
            Kind::Jwt => "jwt",
            Kind::Wit => "wit",
            Kind::Unspecified => "unspecified",
        };
        let mut issuance = Issuance {
            kind: kind.to_owned(),
            serial: intent.serial.clone(),
            svid_hash: intent.svid_hash.clone(),
            authority_id: intent.authority_id.clone(),
            not_before_ms: intent.not_before_ms,
            not_after_ms: intent.not_after_ms,
            spki_sha256: intent.spki_sha256.clone(),
            agent: intent.requesting_agent.clone(),
            profile_version: intent.profile_version,
            audience_sha256: intent.audience_sha256.clone(),
            on_behalf_of: intent.on_behalf_of.clone(),
            ..Issuance::default()
        };
        let basis = match &intent.subject {
            Some(Subject::Entry(subject)) => {
                issuance.entry_id.clone_from(&subject.id);
                issuance.entry_revision = subject.revision;
                "entry"
            }
            Some(Subject::Agent(subject)) => {
                issuance.agent.clone_from(&subject.agent_id);
                "agent"
            }
            Some(Subject::Server(_)) => "server",
            Some(Subject::AdminMint(_)) => "admin-mint",
            Some(Subject::Operator(_)) => "operator",
            Some(Subject::Token(_)) => {
                if let Some(entry) = self.entry_of_token_intent(intent) {
                    issuance.entry_id = entry.id.to_string();
                    issuance.entry_revision = entry.revision;
                }
                "token"
            }
            Some(Subject::Pod(subject)) => {
                issuance.entry_id.clone_from(&subject.entry_id);
                issuance.entry_revision = subject.entry_revision;
                if subject.for_proxy { "proxy" } else { "pod" }
            }
            None => "none",
        };
        issuance.basis = basis.to_owned();
        Leaf {
            action: format!("{kind}.issue"),
            subject: intent.spiffe_id.clone(),
            reason: self.describe_key_algorithm(intent),
            issuance: Some(issuance),
            ..Leaf::default()
        }
    }
}

/// Checks that the actor may request this SVID. A server may submit batches on behalf of its callers. Otherwise, an
/// agent may make requests only for itself, an unauthenticated caller may request the SVID of a newly attested agent,
/// and only an operator may mint SVIDs.
fn check_actor(context: &ApplyContext<'_>, intent: &Intent, subject: &Subject) -> Decision<()> {
    let actor = context.actor;
    let allowed = match (actor.kind(), subject) {
        (ActorKind::Local | ActorKind::Admin | ActorKind::Operator, Subject::AdminMint(_)) => true,
        (_, Subject::AdminMint(_)) | (ActorKind::Admin | ActorKind::Operator, _) => false,
        (ActorKind::Local, _) => true,
        (ActorKind::Server, Subject::Server(subject)) => subject.node_id == actor.node_id,
        (ActorKind::Server, _) => true,
        (ActorKind::Agent, Subject::Entry(_)) => intent.requesting_agent == actor.spiffe_id,
        (ActorKind::Agent, Subject::Agent(subject)) => subject.agent_id == actor.spiffe_id,
        (ActorKind::Nobody, Subject::Agent(subject)) => subject.presented_serial.is_empty(),
        (ActorKind::Nobody, Subject::Operator(_) | Subject::Token(_)) => true,
        _ => false,
    };
    if allowed {
        return Ok(());
    }
    Err(CommandRefusal::new(
        Refusal::NotAuthorized,
        "the caller is not authorized to request this SVID",
    ))
}

fn check_digests(intent: &Intent) -> Decision<()> {
    parse_sha256("svid_hash", &intent.svid_hash)?;
    match intent.kind() {
        Kind::X509 => {
            parse_sha256("spki_sha256", &intent.spki_sha256)?;
            match serial(intent) {
                Some(serial) if serial != [0; SERIAL_LENGTH] => Ok(()),
                _ => Err(CommandRefusal::invalid(
                    "the serial number must be 16 bytes and not zero",
                )),
            }
        }
        Kind::Jwt | Kind::Wit if !intent.serial.is_empty() => Err(CommandRefusal::invalid(
            "only an X.509-SVID has a serial number",
        )),
        Kind::Jwt => parse_sha256("audience_sha256", &intent.audience_sha256).map(drop),
        Kind::Wit => parse_sha256("spki_sha256", &intent.spki_sha256).map(drop),
        Kind::Unspecified => Err(CommandRefusal::invalid("the intent has no kind")),
    }
}

/// The serial number, if it has the right length.
fn serial(intent: &Intent) -> Option<[u8; SERIAL_LENGTH]> {
    <[u8; SERIAL_LENGTH]>::try_from(&*intent.serial).ok()
}

fn x509_only(intent: &Intent) -> Decision<()> {
    match intent.kind() {
        Kind::X509 => Ok(()),
        _ => Err(CommandRefusal::invalid(
            "agents, servers, operators and agentless pods can get only X.509-SVIDs",
        )),
    }
}

fn check_same_id(asked: &SpiffeId, real: &SpiffeId) -> Decision<()> {
    if asked == real {
        return Ok(());
    }
    Err(CommandRefusal::invalid(format!(
        "the subject is {real}, not {asked}"
    )))
}

fn authority_kind(kind: Kind) -> Option<AuthorityKind> {
    match kind {
        Kind::X509 => Some(AuthorityKind::X509),
        Kind::Jwt => Some(AuthorityKind::Jwt),
        Kind::Wit => Some(AuthorityKind::Wit),
        Kind::Unspecified => None,
    }
}

/// Checks the validity period, which the issuing server sets using its own clock. The issue time must be close to the
/// command time, and the lifetime measured from it must be within policy. Tokens have no notBefore, so backdating is
/// optional for them.
fn check_clock(now: Timestamp, intent: &Intent, ttl_max: std::time::Duration) -> Decision<()> {
    let backdate = millis(SVID_BACKDATE);
    let (now, skew) = (
        i128::from(now.unix_millis()),
        millis(ISSUANCE_CLOCK_SKEW_MAX),
    );
    let (not_before, not_after) = (
        i128::from(intent.not_before_ms),
        i128::from(intent.not_after_ms),
    );
    let latest_begin = match intent.kind() {
        Kind::X509 => now - backdate + skew,
        _ => now + skew,
    };
    if not_before < now - backdate - skew || not_before > latest_begin {
        let detail = "the issuing server's clock is more than 5 s from the cluster's";
        return Err(CommandRefusal::new(Refusal::Clock, detail));
    }
    if not_after <= now || not_after <= not_before {
        return Err(CommandRefusal::invalid("the SVID's expiry is in the past"));
    }
    if not_after - not_before > millis(ttl_max) + backdate {
        let detail = format!("the SVID's lifetime would exceed {} s", ttl_max.as_secs());
        return Err(CommandRefusal::invalid(detail));
    }
    Ok(())
}

/// Read access. Lists are sorted by key.
impl State {
    /// Returns the number of serial numbers in use.
    #[must_use]
    pub fn unexpired_serial_count(&self) -> usize {
        self.serials.len()
    }
}
