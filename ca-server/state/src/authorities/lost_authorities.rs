//! Readmits authorities that were active during the period that was lost in a restore.
//!
//! Readmitted authorities stay in the bundle until all of their SVIDs have expired, so workloads keep trusting each
//! other while their agents gradually reconnect. They are never used for signing again. If the state already has a
//! record of an authority, that record takes precedence over a reported record. Authorities that were tainted or
//! revoked during the lost period are not readmitted. Deliberately pruned authorities are not readmitted either,
//! because only statements from the lost period are accepted.
//!
//! `ca_server_api::request::lost_authorities` verifies those statements, and `epoch` readmits agents.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{AdoptAuthorities, CommandResult};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityKind, AuthorityState, Rebirth};

use crate::State;
use crate::agents::RESUME_OFFLINE_MAX;
use crate::authorities::{
    check_bundle_authority, check_new_authority, is_in_bundle, is_pending_or_in_bundle,
};
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, Rules, Sender};
use crate::core::event::StatePosition;
use crate::core::format::{FORMAT_RELEASE_0_3, FORMAT_TIME_RESET, authorities_format};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of authorities per command. A bundle has only a few of each kind.
const ADOPTED_AUTHORITIES_MAX: usize = 64;

/// Returns the public fields of an authority.
fn public_part(authority: &Authority) -> Authority {
    Authority {
        id: authority.id.clone(),
        kind: authority.kind,
        tainted: authority.tainted,
        not_before_ms: authority.not_before_ms,
        not_after_ms: authority.not_after_ms,
        certificate: authority.certificate.clone(),
        public_key_spki: authority.public_key_spki.clone(),
        hybrid: authority.hybrid,
        post_quantum_certificate: authority.post_quantum_certificate.clone(),
        upstream_chain: authority.upstream_chain.clone(),
        ..Authority::default()
    }
}

impl State {
    fn adopt_authorities(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AdoptAuthorities,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let is_reborn =
            self.is_epoch_recent(context.now) && self.follows_restored_bundle(body.bundle_sequence);
        let lost = self.lost_authorities(&body.authorities, context.now);
        if !is_reborn || lost.is_empty() {
            return Err(CommandRefusal::no_authority_missing());
        }
        for authority in lost {
            let id = authority.id.clone();
            self.authorities.put(authority);
            self.record_authority_transition(context, &id, "authority.adopt", "none", "");
        }
        Ok(CommandResult::default())
    }

    /// Keeps authorities in the bundle for as long as SVIDs from the lost period can be valid. Even one that the state knows
    /// only as prepared may have become active since, so it must not be abandoned as unused.
    pub(crate) fn assume_lost_issuance(&mut self, now: Timestamp) {
        let Some(ttls) = self.ttl_policy() else {
            return;
        };
        let x509 = ttls
            .x509_svid_ttl_for(Some(Duration::MAX))
            .max(ttls.agent_svid);
        // Revoking a JWT key waits for its tokens, so the longest possible lifetime would delay that for hours.
        let requested = self
            .entries()
            .map(|entry| ttls.jwt_svid_ttl_for(entry.jwt_svid_ttl));
        let jwt = requested.fold(ttls.jwt_svid, Duration::max);
        let signers = self.all_authorities().filter(|one| {
            !one.tainted && is_pending_or_in_bundle(one) && one.state() != AuthorityState::Old
        });
        for mut authority in signers.cloned().collect::<Vec<_>>() {
            let ttl = if authority.kind() == AuthorityKind::X509 {
                x509
            } else {
                jwt
            };
            let end = now
                .saturating_add(ttl)
                .unix_millis()
                .min(authority.not_after_ms);
            authority.last_svid_not_after_ms = authority.last_svid_not_after_ms.max(end);
            if authority.last_pod_svid_not_after_ms != 0 {
                authority.last_pod_svid_not_after_ms = authority.last_svid_not_after_ms;
            }
            // The rotation keeps a successor that took a signing ceremony, or that partners depend on.
            let will_sign = authority.state() == AuthorityState::Active
                || authority.offline
                || self.was_fetched_before_restore(&authority, now);
            if !will_sign {
                authority.state = AuthorityState::Old.into();
            }
            self.authorities.put(authority);
        }
    }

    /// Removes from the bundle any authorities that were revoked during the lost period. Even the active authority can
    /// be removed, because nothing in this epoch depends on it yet.
    pub(crate) fn revoke_lost(&mut self, ids: &[String]) {
        for id in ids {
            self.authorities.revoke_foreign(id);
            let Some(mut authority) = self.authorities.get(id).cloned() else {
                continue;
            };
            authority.tainted = true;
            authority.state = AuthorityState::Revoked.into();
            self.vault.remove_record(&authority.vault_record);
            self.authorities.put(authority);
        }
    }
}

/// Read access to authorities that may have been lost.
impl State {
    /// Returns true if this epoch started recently enough that agents from the previous epoch may still reconnect.
    #[must_use]
    pub fn is_epoch_recent(&self, now: Timestamp) -> bool {
        self.epoch_start().is_some_and(|rebirth| {
            let began_at = Timestamp::from_unix_millis(rebirth.began_at_ms);
            now.since(began_at) <= RESUME_OFFLINE_MAX
        })
    }

    /// Returns true if the bundle sequence number falls in a period that is missing from the state: after the backup
    /// or, if the disks were rolled back, after the current bundle.
    #[must_use]
    pub fn may_have_lost_bundle(&self, bundle_sequence: u64) -> bool {
        // An authority that is missing from one of this epoch's bundles was pruned, perhaps after a revocation.
        let epoch_start = StatePosition {
            epoch: self.epoch(),
            index: 0,
        };
        bundle_sequence > self.bundle_sequence()
            || bundle_sequence < epoch_start.to_sequence_number()
                && self.follows_restored_bundle(bundle_sequence)
    }

    fn follows_restored_bundle(&self, bundle_sequence: u64) -> bool {
        self.epoch_start()
            .is_some_and(|start| (1..bundle_sequence).contains(&start.known_bundle_sequence))
    }

    /// Returns the public fields of the authorities in the bundle.
    #[must_use]
    pub fn public_bundle_authorities(&self) -> Vec<Authority> {
        let all = self.all_authorities();
        all.filter(|one| is_in_bundle(one))
            .map(public_part)
            .collect()
    }

    /// Returns the unexpired candidates that are missing from the state, converted to their stored form.
    #[must_use]
    pub fn lost_authorities(&self, candidates: &[Authority], now: Timestamp) -> Vec<Authority> {
        let candidates = candidates.iter().take(ADOPTED_AUTHORITIES_MAX);
        // An authority from a wrong clock would stay in the bundle until its SVIDs had become valid.
        let is_future = |one: &Authority| {
            self.format_version() >= FORMAT_TIME_RESET
                && Timestamp::from_unix_millis(one.not_before_ms).since(now)
                    > ISSUANCE_CLOCK_SKEW_MAX
        };
        let lost = candidates.filter(|one| {
            one.not_after_ms > now.unix_millis()
                && !is_future(one)
                && self.may_readmit_authority(one)
        });
        let as_old = |one: &Authority| Authority {
            state: AuthorityState::Old.into(),
            prepared_at_ms: one.not_before_ms,
            last_svid_not_after_ms: one.not_after_ms,
            ..public_part(one)
        };
        lost.map(as_old).collect()
    }

    /// Returns true if a reported authority is valid, unknown here, and was not tainted or revoked in the lost period.
    #[must_use]
    pub fn may_readmit_authority(&self, candidate: &Authority) -> bool {
        let denied = |rebirth: &Rebirth| {
            let denied = &rebirth.denied_authorities;
            denied.binary_search(&candidate.id).is_ok()
        };
        let is_same = |known: &Authority| {
            known.id == candidate.id || known.public_key_spki == candidate.public_key_spki
        };
        !candidate.tainted
            && !self.authorities.was_revoked_and_pruned(candidate)
            && !self.epoch_start().is_some_and(denied)
            && !self.authorities.iter().any(is_same)
            && check_new_authority(candidate).is_ok()
            && check_bundle_authority(candidate).is_ok()
    }
}

impl ReplicatedCommand for AdoptAuthorities {
    const APPLY: Apply<Self> = State::adopt_authorities;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_RELEASE_0_3.max(authorities_format(&self.authorities)),
            senders: vec![Sender::Server],
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let first = self.authorities.first().map_or("", |one| &one.id);
        leaf_with_subject(context, "authority.adopt", first.to_owned())
    }
}
