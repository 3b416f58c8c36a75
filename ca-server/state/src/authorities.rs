//! The lifecycle of an authority: prepared, published, active, old, and finally retired or revoked. It can also be
//! tainted.
//!
//! State transitions only move forward. For each kind, at most one authority is active and at most one untainted
//! successor is pending. No two authorities share a key. The bundle is updated in the same command as the authority,
//! and the active authority is removed from the bundle only after it has been replaced. `acknowledgements` defines who
//! must acknowledge a bundle before activation.

pub(crate) mod acknowledgements;
pub(crate) mod authority_lifetime;
pub(crate) mod bundle_pollers;
pub(crate) mod bundles;
mod commands;
pub(crate) mod foreign_authorities;
pub(crate) mod jwt_keys;
pub(crate) mod lost_authorities;
pub(crate) mod offline;
pub(crate) mod post_quantum;
mod pruned_revocations;
mod renewal_progress;
pub(crate) mod replacement;
mod skipped_parties;

use std::collections::BTreeMap;
use std::time::Duration;

use mintmark_identity::bundle::{BundleCertificate, JwtAuthority};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::jose::jwk::Jwk;
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::audit::v1::{AuthorityChange, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    CommandResult, Intent, PrepareAuthority, ProveAuthority, PublishAuthority, Refusal,
    RetireAuthority, RevokeAuthority, TaintAuthority,
};
use mintmark_proto::mintmark::state::v1::{
    Authority, AuthorityKind, AuthorityRequest, AuthorityState, RenewalProgress, Snapshot,
};
pub use mintmark_records::authority::authority_kind_name;
use sha2::{Digest as _, Sha256};

use crate::State;
use crate::authorities::authority_lifetime::new_authority_lifetime;
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX};
use crate::core::event::{Event, StatePosition};
use crate::core::format::{FORMAT_AUTHORITY_REPLACEMENT, FORMAT_EPOCHS};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum length of an authority ID. A hex-encoded SHA-256 hash has 64 characters, and the IDs we generate are
/// shorter.
const AUTHORITY_ID_MAX: usize = 128;

/// Maximum size of a certificate or key, about twice that of an ML-DSA-65 pair with its signature.
const AUTHORITY_PART_MAX: usize = 32 * 1024;

/// Maximum length of an authority's upstream chain, including the root.
const UPSTREAM_MAX: usize = 4;

/// Maximum size of a server's proof of possession.
const PROOF_MAX: usize = 16 * 1024;

/// All authorities that have not been pruned yet.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Authorities {
    by_id: BTreeMap<String, Authority>,
    /// Foreign authorities, which never sign here.
    foreign_by_id: BTreeMap<String, Authority>,
    /// The key that is awaiting a certificate from an offline CA.
    request: Option<AuthorityRequest>,
    /// See [`pruned_revocations`].
    pruned_revoked_keys: Vec<Vec<u8>>,
    renewal_progress: Option<RenewalProgress>,
}

impl Authorities {
    pub(crate) fn get(&self, id: &str) -> Option<&Authority> {
        self.by_id.get(id)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Authority> {
        self.by_id.values()
    }

    /// Returns a time no earlier than `now` that is after the preparation time of every authority. This is needed
    /// because command time may not have advanced.
    pub(crate) fn time_after_last_prepared_ms(&self, now: Timestamp) -> i64 {
        let prepared = self.iter().map(|one| one.prepared_at_ms);
        let newest = prepared.max().unwrap_or_default();
        now.unix_millis().max(newest.saturating_add(1))
    }

    fn put(&mut self, authority: Authority) {
        self.by_id.insert(authority.id.clone(), authority);
    }

    fn of_kind(&self, kind: AuthorityKind) -> impl Iterator<Item = &Authority> {
        self.iter()
            .filter(move |authority| authority.kind() == kind)
    }

    /// Returns the authority in the active state, even if it is tainted or expired.
    pub(crate) fn active(&self, kind: AuthorityKind) -> Option<&Authority> {
        self.of_kind(kind)
            .find(|authority| authority.state() == AuthorityState::Active)
    }

    pub(crate) fn may_sign(&self, authority: &Authority, now: Timestamp) -> bool {
        authority.state() == AuthorityState::Active
            && !authority.tainted
            && authority.not_after_ms > now.unix_millis()
    }

    /// Records the latest expiry of any SVID that the authority has signed.
    pub(crate) fn record_svid_expiry(&mut self, id: &str, not_after_ms: i64) {
        if let Some(authority) = self.by_id.get_mut(id) {
            authority.last_svid_not_after_ms = authority.last_svid_not_after_ms.max(not_after_ms);
        }
    }

    /// Records an SVID that no agent can replace, because a kubelet or a mesh proxy requested it.
    pub(crate) fn record_pod_svid(&mut self, intent: &Intent, for_proxy: bool) {
        if let Some(authority) = self.by_id.get_mut(&intent.authority_id) {
            let last = &mut authority.last_pod_svid_not_after_ms;
            *last = (*last).max(intent.not_after_ms);
            if for_proxy {
                let ttl = intent.not_after_ms.abs_diff(intent.not_before_ms) / 1_000;
                authority.proxy_svid_ttl_seconds = authority.proxy_svid_ttl_seconds.max(ttl);
            }
        }
    }

    /// Records the sequence number of the first bundle that contained each authority.
    fn record_bundle_sequence(&mut self, sequence: u64) {
        for authority in self.by_id.values_mut() {
            if is_in_bundle(authority) && authority.published_sequence == 0 {
                authority.published_sequence = sequence;
            }
        }
    }

    /// Removes authorities that have left the bundle and expired.
    pub(crate) fn prune(&mut self, now: Timestamp) {
        self.by_id.retain(|_, authority| {
            is_pending_or_in_bundle(authority) || authority.not_after_ms >= now.unix_millis()
        });
    }

    pub(crate) fn decode(snapshot: &Snapshot) -> Self {
        let mut decoded = Self {
            request: snapshot.authority_request.clone(),
            pruned_revoked_keys: snapshot.pruned_revoked_keys.clone(),
            renewal_progress: snapshot.renewal_progress,
            ..Self::default()
        };
        for authority in &snapshot.authorities {
            decoded.put(authority.clone());
        }
        for authority in &snapshot.foreign_authorities {
            decoded.put_foreign(authority.clone());
        }
        decoded
    }

    pub(crate) fn encode_into(&self, snapshot: &mut Snapshot) {
        snapshot.authorities = self.iter().cloned().collect();
        snapshot.foreign_authorities = self.foreign().cloned().collect();
        snapshot.authority_request = self.request.clone();
        snapshot.renewal_progress = self.renewal_progress;
        snapshot
            .pruned_revoked_keys
            .clone_from(&self.pruned_revoked_keys);
    }

    fn require_authority(&self, id: &str) -> Decision<Authority> {
        let found = self.get(id).cloned();
        found.ok_or_else(CommandRefusal::no_authority)
    }
}

pub(crate) fn is_in_bundle(authority: &Authority) -> bool {
    use AuthorityState::{Active, Old, Published};
    matches!(authority.state(), Published | Active | Old)
}

/// Returns true if the authority is prepared or in the trust bundle.
#[must_use]
pub fn is_pending_or_in_bundle(authority: &Authority) -> bool {
    authority.state() == AuthorityState::Prepared || is_in_bundle(authority)
}

/// Checks that an authority is valid in a bundle: its certificate is a signing certificate for its key, or its key can
/// sign tokens.
pub(crate) fn check_bundle_authority(authority: &Authority) -> Decision<()> {
    let refuse = |error: mintmark_proto::convert::ConvertError| {
        CommandRefusal::invalid(error.full_message())
    };
    post_quantum::check_root(authority)?;
    if authority.kind() != AuthorityKind::X509 {
        return JwtAuthority::try_from(authority).map(drop).map_err(refuse);
    }
    BundleCertificate::try_from(authority).map_err(refuse)?;
    let own = BundleCertificate::parse(&authority.certificate);
    let anchor = own.map_err(|error| CommandRefusal::invalid(error.to_string()))?;
    match Jwk::from_spki(&authority.public_key_spki) {
        Ok(key) if key == *anchor.public_key() => Ok(()),
        _ => Err(CommandRefusal::invalid(
            "the certificate is not one of the authority's key",
        )),
    }
}

impl State {
    fn prepare_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PrepareAuthority,
    ) -> Decision<CommandResult> {
        let asked = body.authority.clone().unwrap_or_default();
        self.check_prepared(context.now, &asked, body)?;
        let replaced_before_ms = self.replacement().map_or(0, |one| one.started_at_ms);
        let mut authority = Authority {
            state: AuthorityState::Prepared.into(),
            // Even if command time has not advanced, the authority must not appear to predate an earlier server
            // departure or replacement.
            prepared_at_ms: context
                .now
                .unix_millis()
                .max(self.servers.last_departure_ms())
                .max(replaced_before_ms),
            cold_start: body.cold_start,
            tainted: false,
            published_at_ms: 0,
            activated_at_ms: 0,
            published_sequence: 0,
            last_svid_not_after_ms: 0,
            proven_by: Vec::new(),
            tainted_sequence: 0,
            tainted_at_ms: 0,
            taint_spread_seconds: 0,
            foreign: false,
            offline: false,
            ..asked
        };
        if let Some(key) = &body.key {
            self.check_vault_record(key)?;
            authority.vault_record.clone_from(&key.name);
            self.vault.put_record(key.clone());
            context.emit(Event::VaultChanged);
        }
        let id = authority.id.clone();
        let reason = post_quantum::describe_root(&authority);
        self.authorities.put(authority);
        self.record_authority_transition(context, &id, "authority.prepare", "none", &reason);
        Ok(CommandResult::default())
    }

    fn check_prepared(
        &self,
        now: Timestamp,
        asked: &Authority,
        body: &PrepareAuthority,
    ) -> Decision<()> {
        check_new_authority(asked)?;
        let settings = self.require_settings()?;
        if !post_quantum::matches_post_quantum_mode(settings, asked) {
            return Err(CommandRefusal::other_kind_of_key());
        }
        if !asked.upstream_chain.is_empty() && self.format_version() < FORMAT_EPOCHS {
            return Err(CommandRefusal::no_upstream_yet());
        }
        check_bundle_authority(asked)?;
        let validity_max = millis(new_authority_lifetime(settings, asked.kind()))
            + millis(SVID_BACKDATE)
            + millis(ISSUANCE_CLOCK_SKEW_MAX);
        let begin = i128::from(asked.not_before_ms);
        let end = i128::from(asked.not_after_ms);
        let now_ms = i128::from(now.unix_millis());
        if begin > now_ms + millis(ISSUANCE_CLOCK_SKEW_MAX) || end <= now_ms {
            return Err(CommandRefusal::authority_not_valid_now());
        }
        if end - begin > validity_max {
            return Err(CommandRefusal::invalid(
                "the authority would live longer than ca_ttl",
            ));
        }
        for other in self.authorities.iter() {
            if other.id == asked.id || other.public_key_spki == asked.public_key_spki {
                return Err(CommandRefusal::authority_exists(&other.id));
            }
            let on_its_way = matches!(
                other.state(),
                AuthorityState::Prepared | AuthorityState::Published
            );
            if other.kind() == asked.kind() && on_its_way && !other.tainted {
                return Err(CommandRefusal::authority_on_its_way(&other.id));
            }
        }
        if body.cold_start && !self.lacks_active_authority(asked.kind(), now) {
            return Err(CommandRefusal::no_cold_start());
        }
        Ok(())
    }

    fn prove_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ProveAuthority,
    ) -> Decision<CommandResult> {
        if body.signature.is_empty() || body.signature.len() > PROOF_MAX {
            return Err(CommandRefusal::invalid(
                "the proof has no signature, or too long a one",
            ));
        }
        if self.server(body.node_id).is_none() {
            return Err(CommandRefusal::no_server(body.node_id));
        }
        let mut authority = self.authorities.require_authority(&body.authority_id)?;
        if !matches!(
            authority.state(),
            // Includes the active authority, because a server that joined later still has to prove that it can sign.
            AuthorityState::Prepared | AuthorityState::Published | AuthorityState::Active
        ) {
            return Err(CommandRefusal::authority_is_over());
        }
        if let Err(place) = authority.proven_by.binary_search(&body.node_id) {
            authority.proven_by.insert(place, body.node_id);
        }
        self.authorities.put(authority);
        let leaf = Leaf {
            action: "authority.prove".to_owned(),
            subject: body.authority_id.clone(),
            reason: format!("server/{}", body.node_id),
            request_sha256: context.request_sha256.to_vec(),
            ..Leaf::default()
        };
        self.append_leaf(context, leaf);
        context.emit(Event::AuthorityChanged {
            id: body.authority_id.clone(),
        });
        Ok(CommandResult::default())
    }

    fn publish_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &PublishAuthority,
    ) -> Decision<CommandResult> {
        let mut authority = self.authorities.require_authority(&body.authority_id)?;
        if authority.state() != AuthorityState::Prepared || authority.tainted {
            return Err(wrong_state(&authority, "published"));
        }
        authority.state = AuthorityState::Published.into();
        authority.published_at_ms = context.now.unix_millis();
        self.authorities.put(authority);
        self.record_authority_transition(
            context,
            &body.authority_id,
            "authority.publish",
            "prepared",
            "",
        );
        Ok(CommandResult::default())
    }

    fn retire_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RetireAuthority,
    ) -> Decision<CommandResult> {
        let mut authority = self.authorities.require_authority(&body.authority_id)?;
        let before = authority_state_name(&authority);
        match authority.state() {
            // An authority that has never signed can be abandoned at any time.
            AuthorityState::Prepared | AuthorityState::Published => {}
            AuthorityState::Old if authority.last_svid_not_after_ms < context.now.unix_millis() => {
            }
            AuthorityState::Old => {
                let last = Timestamp::from_unix_millis(authority.last_svid_not_after_ms);
                return Err(CommandRefusal::authority_has_valid_svids(last));
            }
            _ => return Err(wrong_state(&authority, "retired")),
        }
        authority.state = AuthorityState::Retired.into();
        self.end_authority(context, authority, "authority.retire", before);
        Ok(CommandResult::default())
    }

    fn taint_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &TaintAuthority,
    ) -> Decision<CommandResult> {
        let mut authority = self.authorities.require_authority(&body.authority_id)?;
        if authority.tainted || !is_pending_or_in_bundle(&authority) {
            return Err(CommandRefusal {
                code: Refusal::AuthorityState,
                ..wrong_state(&authority, "tainted")
            });
        }
        authority.tainted = true;
        // Older releases do not set these fields, so setting them earlier would make replicas diverge.
        if self.format_version() >= FORMAT_AUTHORITY_REPLACEMENT {
            let position = StatePosition {
                epoch: self.epoch(),
                index: context.log_index,
            };
            authority.tainted_sequence = position.to_sequence_number();
            authority.tainted_at_ms = context.now.unix_millis();
            authority.taint_spread_seconds = body.spread_seconds;
        }
        if authority.kind() == AuthorityKind::X509 {
            self.authorities.renewal_progress = None;
        }
        let before = authority_state_name(&authority);
        self.authorities.put(authority);
        context.emit(Event::AuthorityTainted {
            id: body.authority_id.clone(),
        });
        self.record_authority_transition(
            context,
            &body.authority_id,
            "authority.taint",
            before,
            "tainted",
        );
        Ok(CommandResult::default())
    }

    fn revoke_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RevokeAuthority,
    ) -> Decision<CommandResult> {
        if let Some(revoked) = self.revoke_foreign_authority(context, &body.authority_id) {
            return Ok(revoked);
        }
        let mut authority = self.authorities.require_authority(&body.authority_id)?;
        check_revocable(&authority)?;
        let before = authority_state_name(&authority);
        authority.state = AuthorityState::Revoked.into();
        // The revocation may end the replacement.
        let skipped = self.skipped_at_revocation(&authority, context.now);
        self.end_authority(context, authority, "authority.revoke", before);
        self.record_skipped(context, &body.authority_id, "revocation", &skipped);
        Ok(CommandResult::default())
    }

    /// Permanently deactivates an authority and deletes its private key.
    fn end_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        authority: Authority,
        action: &str,
        before: &str,
    ) {
        let id = authority.id.clone();
        if self.vault.remove_record(&authority.vault_record) {
            context.emit(Event::VaultChanged);
        }
        self.authorities.put(authority);
        self.record_authority_transition(context, &id, action, before, "");
    }

    /// Completes a state transition: updates the bundle, appends the audit leaf and emits the event.
    fn record_authority_transition(
        &mut self,
        context: &mut ApplyContext<'_>,
        id: &str,
        action: &str,
        previous_state: &str,
        reason: &str,
    ) {
        self.refresh_bundle(context);
        self.finish_replacement_if_done(context.now);
        let leaf = self.authority_leaf(context, id, action, previous_state, reason);
        self.append_leaf(context, leaf);
        context.emit(Event::AuthorityChanged { id: id.to_owned() });
    }

    fn authority_leaf(
        &self,
        context: &ApplyContext<'_>,
        id: &str,
        action: &str,
        previous_state: &str,
        reason: &str,
    ) -> Leaf {
        let mut foreign = self.authorities.foreign();
        let own = self.authorities.get(id);
        let authority = own.or_else(|| foreign.find(|one| one.id == id));
        let change = authority.map(|authority| AuthorityChange {
            authority_id: id.to_owned(),
            kind: authority_kind_name(authority.kind()).to_owned(),
            from: previous_state.to_owned(),
            to: authority_state_name(authority).to_owned(),
            public_key_sha256: Sha256::digest(&authority.public_key_spki).to_vec(),
            bundle_sequence: self.bundle_sequence(),
        });
        Leaf {
            action: action.to_owned(),
            subject: id.to_owned(),
            reason: reason.to_owned(),
            authority: change,
            request_sha256: context.request_sha256.to_vec(),
            ..Leaf::default()
        }
    }
}

pub(crate) fn check_new_authority(authority: &Authority) -> Decision<()> {
    if authority.id.is_empty() || authority.id.len() > AUTHORITY_ID_MAX {
        return Err(CommandRefusal::invalid(
            "the authority's id is empty or too long",
        ));
    }
    if authority.kind() == AuthorityKind::Unspecified {
        return Err(CommandRefusal::invalid("the authority has no kind"));
    }
    let has_certificate = !authority.certificate.is_empty();
    if has_certificate != (authority.kind() == AuthorityKind::X509) {
        return Err(CommandRefusal::invalid(
            "an X.509 authority has a certificate, and only one has",
        ));
    }
    if authority.hybrid && authority.kind() != AuthorityKind::X509 {
        return Err(CommandRefusal::invalid(
            "only an X.509 authority is a hybrid pair",
        ));
    }
    let chain = &authority.upstream_chain;
    let is_bounded =
        chain.len() <= UPSTREAM_MAX && chain.iter().all(|one| one.len() <= AUTHORITY_PART_MAX);
    if !chain.is_empty() && (authority.kind() != AuthorityKind::X509 || !is_bounded) {
        return Err(CommandRefusal::invalid(
            "the certificates above the authority are too many or too long",
        ));
    }
    if authority.public_key_spki.is_empty()
        || authority.public_key_spki.len() > AUTHORITY_PART_MAX
        || authority.certificate.len() > AUTHORITY_PART_MAX
    {
        return Err(CommandRefusal::invalid(
            "the authority's key or certificate has no sane length",
        ));
    }
    Ok(())
}

fn check_revocable(authority: &Authority) -> Decision<()> {
    let state = authority_state_name(authority);
    if !is_pending_or_in_bundle(authority) {
        Err(CommandRefusal {
            code: Refusal::AuthorityState,
            ..wrong_state(authority, "revoked")
        })
    } else if !authority.tainted {
        // Tainting first makes agents replace the SVIDs that the authority signed.
        Err(CommandRefusal::not_tainted(&authority.id, state))
    } else if authority.state() == AuthorityState::Active {
        // Otherwise the bundle could not verify newly issued SVIDs.
        Err(CommandRefusal::authority_in_use(&authority.id, state))
    } else {
        Ok(())
    }
}

fn wrong_state(authority: &Authority, wish: &str) -> CommandRefusal {
    let state = authority_state_name(authority);
    if authority.tainted {
        CommandRefusal::tainted_in_wrong_state(&authority.id, state, wish)
    } else {
        CommandRefusal::wrong_state(&authority.id, state, wish)
    }
}

/// Returns the name of an authority's state, as used in audit leaves and messages.
pub(crate) fn authority_state_name(authority: &Authority) -> &'static str {
    match authority.state() {
        AuthorityState::Unspecified => "none",
        AuthorityState::Prepared => "prepared",
        AuthorityState::Published => "published",
        AuthorityState::Active => "active",
        AuthorityState::Old => "old",
        AuthorityState::Retired => "retired",
        AuthorityState::Revoked => "revoked",
    }
}

/// Converts to `i128`, so that sums with unvalidated timestamps cannot overflow.
pub(crate) fn millis(duration: Duration) -> i128 {
    i128::try_from(duration.as_millis()).unwrap_or(i128::MAX / 4)
}

/// Read access. Lists are sorted by key.
impl State {
    /// The authority with this id.
    #[must_use]
    pub fn authority(&self, id: &str) -> Option<&Authority> {
        self.authorities.get(id)
    }

    /// Authorities of one kind.
    pub fn authorities(&self, kind: AuthorityKind) -> impl Iterator<Item = &Authority> {
        self.all_authorities()
            .filter(move |authority| authority.kind() == kind)
    }

    /// Iterates over the authorities of all kinds, oldest first. IDs are derived from random keys, so ordering by ID
    /// would change the order of work on every run.
    pub fn all_authorities(&self) -> impl Iterator<Item = &Authority> {
        let mut all: Vec<_> = self.authorities.iter().collect();
        all.sort_by_key(|one| (one.prepared_at_ms, one.kind, &one.id));
        all.into_iter()
    }

    /// Returns the active authority of this kind. It may be tainted or expired, so check [`State::is_signing_authority`]
    /// before using it.
    #[must_use]
    pub fn active_authority(&self, kind: AuthorityKind) -> Option<&Authority> {
        self.authorities.active(kind)
    }

    /// Whether this authority is active, untainted and unexpired.
    #[must_use]
    pub fn is_signing_authority(&self, authority_id: &str, now: Timestamp) -> bool {
        let authority = self.authorities.get(authority_id);
        authority.is_some_and(|authority| self.authorities.may_sign(authority, now))
    }
}
