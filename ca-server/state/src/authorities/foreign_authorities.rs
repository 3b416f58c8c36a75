//! Foreign authorities in this trust domain's bundle, such as those of a SPIRE server that this cluster replaces.
//!
//! Workloads trust foreign authorities, but the cluster itself does not. A revoked authority cannot be added again,
//! even from a bundle that still contains it. Each authority is removed when its certificate or key expires.
//! Authorities of other trust domains are refused, because they could issue any identity in this trust domain; those
//! bundles are handled in `federation`.

mod commands;

use std::collections::BTreeMap;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::Certificate;
use mintmark_proto::header::IMPORT_SOURCE_MAX;
use mintmark_proto::mintmark::raft::v1::{AppendAuthorities, CommandResult};
use mintmark_proto::mintmark::state::v1::{Authority, AuthorityState};
pub use mintmark_records::authority::other_trust_domain_of;

use crate::State;
use crate::authorities::{Authorities, check_bundle_authority, check_new_authority, is_in_bundle};
use crate::core::apply_context::ApplyContext;
use crate::core::format::{FORMAT_GUARDS, FORMAT_RELEASE_0_3};
use crate::core::refusals::{CommandRefusal, Decision};

/// Maximum number of foreign authorities, including revoked ones. A SPIRE server has two or three, and a large
/// installation about a hundred.
pub const FOREIGN_AUTHORITIES_MAX: usize = 500;

impl Authorities {
    /// Iterates over the foreign authorities, including revoked ones.
    pub(super) fn foreign(&self) -> impl Iterator<Item = &Authority> {
        self.foreign_by_id.values()
    }

    pub(super) fn put_foreign(&mut self, authority: Authority) {
        self.foreign_by_id.insert(authority.id.clone(), authority);
    }

    /// Permanently removes a foreign authority from the bundle. Returns true if it was there.
    pub(super) fn revoke_foreign(&mut self, id: &str) -> bool {
        let found = self.foreign_by_id.get_mut(id);
        let found = found.filter(|authority| is_in_bundle(authority));
        let is_there = found.is_some();
        if let Some(authority) = found {
            authority.state = AuthorityState::Revoked.into();
        }
        is_there
    }

    /// Removes expired foreign authorities, and returns true if any was in the bundle. Keys without an expiry are never
    /// removed.
    pub(crate) fn prune_foreign(&mut self, now: Timestamp) -> bool {
        let has_expired =
            |one: &Authority| one.not_after_ms != 0 && one.not_after_ms <= now.unix_millis();
        let mut was_in_bundle = false;
        self.foreign_by_id.retain(|_, authority| {
            let is_over = has_expired(authority);
            was_in_bundle |= is_over && is_in_bundle(authority);
            !is_over
        });
        was_in_bundle
    }
}

impl State {
    /// Iterates over the foreign authorities, including revoked ones.
    pub fn foreign_authorities(&self) -> impl Iterator<Item = &Authority> {
        self.authorities.foreign()
    }

    /// Returns the candidates that would change the bundle, excluding revoked authorities and the cluster's own
    /// authorities.
    #[must_use]
    pub fn new_foreign_authorities(
        &self,
        candidates: Vec<Authority>,
        now: Timestamp,
    ) -> Vec<Authority> {
        let mut new = candidates;
        new.retain(|one| {
            let is_same = |known: &Authority| {
                known.id == one.id || known.public_key_spki == one.public_key_spki
            };
            let rebirth = self.epoch_start();
            let was_denied = rebirth.is_some_and(|last| last.denied_authorities.contains(&one.id))
                || self.authorities.was_revoked_and_pruned(one);
            let is_over = one.not_after_ms != 0 && one.not_after_ms <= now.unix_millis();
            let is_own = self.authorities.iter().any(is_same);
            let mut known = self.authorities.foreign().filter(|known| is_same(known));
            // A root may be renewed with the same key.
            let is_known = known.any(|known| {
                !is_in_bundle(known) || known.certificate == one.certificate && known.id == one.id
            });
            !is_own && !was_denied && !is_over && !is_known
        });
        new
    }

    /// Checks that no candidate belongs to another trust domain or uses a key from a federated bundle.
    ///
    /// # Errors
    /// Returns a user-facing message that explains the refusal.
    pub fn check_authorities_are_local(&self, candidates: &[Authority]) -> Result<(), String> {
        let mut partners_by_key = BTreeMap::new();
        let domains = self.federated_domains();
        for bundle in domains.filter_map(|domain| domain.stored_bundle()) {
            let certificates = bundle.x509.iter();
            let parsed = certificates.filter_map(|one| Certificate::parse(&one.certificate).ok());
            let keys = parsed.map(|certificate| certificate.parts.tbs.spki);
            let keys = keys.chain(bundle.jwt.iter().map(|key| key.public_key_spki()));
            partners_by_key.extend(keys.map(|key| (key, &bundle.trust_domain)));
        }
        for authority in candidates {
            let own = self.trust_domain();
            let named = own.and_then(|own| other_trust_domain_of(&authority.certificate, own));
            let partner = partners_by_key.get(authority.public_key_spki.as_slice());
            if let Some(other) = named.or_else(|| partner.map(ToString::to_string)) {
                return Err(format!(
                    "authority {} belongs to another trust domain, {other}: use `mintmark federation accept` to trust a \
                     partner",
                    authority.id
                ));
            }
        }
        Ok(())
    }

    fn append_authorities(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &AppendAuthorities,
    ) -> Decision<CommandResult> {
        self.check_format(FORMAT_RELEASE_0_3)?;
        let new = self.new_foreign_authorities(body.authorities.clone(), context.now);
        let known = self.authorities.foreign().count();
        if known.saturating_add(new.len()) > FOREIGN_AUTHORITIES_MAX {
            return Err(CommandRefusal::invalid(format!(
                "there would be more than {FOREIGN_AUTHORITIES_MAX} authorities of others in the bundle"
            )));
        }
        for authority in &new {
            check_new_authority(authority)?;
            check_bundle_authority(authority)?;
        }
        let is_guarded = self.format_version() >= FORMAT_GUARDS;
        if is_guarded {
            self.check_authorities_are_local(&new)
                .map_err(CommandRefusal::invalid)?;
            if new
                .iter()
                .any(|one| one.imported_from.len() > IMPORT_SOURCE_MAX)
            {
                return Err(CommandRefusal::invalid("imported_from is too long"));
            }
        }
        let ids: Vec<String> = new.iter().map(|one| one.id.clone()).collect();
        for authority in new {
            self.authorities.put_foreign(Authority {
                id: authority.id,
                kind: authority.kind,
                state: AuthorityState::Published.into(),
                not_before_ms: authority.not_before_ms,
                not_after_ms: authority.not_after_ms,
                certificate: authority.certificate,
                public_key_spki: authority.public_key_spki,
                published_at_ms: context.now.unix_millis(),
                foreign: true,
                imported_from: if is_guarded {
                    authority.imported_from
                } else {
                    String::new()
                },
                ..Authority::default()
            });
        }
        for id in ids {
            self.record_authority_transition(context, &id, "authority.append", "none", "");
        }
        Ok(CommandResult::default())
    }

    /// Revokes a foreign authority, or returns `None` if the bundle has none with this ID.
    pub(super) fn revoke_foreign_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        id: &str,
    ) -> Option<CommandResult> {
        self.authorities.revoke_foreign(id).then(|| {
            self.record_authority_transition(context, id, "authority.revoke", "published", "");
            CommandResult::default()
        })
    }
}
