//! Authorities signed by an offline CA. The key and its CSR remain pending until an operator imports the certificate.
//!
//! At most one key is pending at a time, and its certificate can only be imported once. The proposing server validates
//! the chain against the pinned roots, which are part of its configuration rather than the state.

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_identity::validity::SVID_BACKDATE;
use mintmark_proto::mintmark::audit::v1::{Change, Leaf};
use mintmark_proto::mintmark::raft::v1::{
    Actor, CommandResult, ImportAuthority, Refusal, RequestAuthority,
};
use mintmark_proto::mintmark::state::v1::{
    Authority, AuthorityKind, AuthorityRequest, AuthorityState, PqMode,
};
use mintmark_records::authority::chain_validity;
use sha2::{Digest as _, Sha256};

use super::{
    AUTHORITY_PART_MAX, authority_state_name, check_bundle_authority, check_new_authority,
};
use crate::State;
use crate::audit::changes::{Fields, created};
use crate::core::after_restore::AfterRestore;
use crate::core::apply_context::{ApplyContext, ISSUANCE_CLOCK_SKEW_MAX, leaf_with_subject};
use crate::core::command::{Apply, Needs, ReplicatedCommand, Review, ReviewedCommand, Rules, When};
use crate::core::event::Event;
use crate::core::format::{FORMAT_OFFLINE_CA, FORMAT_POST_QUANTUM_UPSTREAMS};
use crate::core::refusals::{CommandRefusal, Decision};

const IMPORT_ACTION: &str = "authority.import";

fn conflict(detail: &str) -> CommandRefusal {
    CommandRefusal::new(Refusal::Conflict, detail)
}

fn fingerprint(der: &[u8]) -> String {
    hex::encode(Sha256::digest(der))
}

impl State {
    /// Returns the pending key that is awaiting a certificate from an offline CA.
    #[must_use]
    pub fn authority_request(&self) -> Option<&AuthorityRequest> {
        self.authorities.request.as_ref()
    }

    /// Returns true if a server has left, or a backup was restored, since the key was created.
    #[must_use]
    pub fn may_requested_key_be_exposed(&self, request: &AuthorityRequest) -> bool {
        request.created_at_ms < self.servers.last_departure_ms()
    }

    /// Returns the ML-DSA root that was created with the CSR, or no bytes if the mode needs none.
    fn ml_dsa_root_to_import(&self, request: &AuthorityRequest) -> Decision<Vec<u8>> {
        match self.require_settings()?.pq() {
            PqMode::Off => Ok(Vec::new()),
            PqMode::Full if self.format_version() >= FORMAT_POST_QUANTUM_UPSTREAMS => {
                if request.post_quantum_certificate.is_empty() {
                    return Err(conflict(
                        "the CSR was created before `--pq full`, so it has no ML-DSA root. Start again with \
                         `mintmark authority csr --new-key`",
                    ));
                }
                Ok(request.post_quantum_certificate.clone())
            }
            _ => Err(CommandRefusal::other_kind_of_key()),
        }
    }

    /// Returns the authority that the import would store.
    fn check_import(&self, body: &ImportAuthority, now: Timestamp) -> Decision<Authority> {
        let mut asked = imported_authority(body)?;
        let request = self.authority_request();
        let Some(request) = request.filter(|one| one.public_key_spki == asked.public_key_spki)
        else {
            return Err(conflict("the certificate is not for the pending CSR"));
        };
        if self.may_requested_key_be_exposed(request) && !body.allow_exposed_key {
            return Err(conflict(
                "a server was removed or a backup restored after the CSR was created, so its key may exist outside \
                 the cluster. Start again with `mintmark authority csr --new-key`, or, if those disks and backups \
                 are safe, import with `--allow-exposed-key`",
            ));
        }
        asked.post_quantum_certificate = self.ml_dsa_root_to_import(request)?;
        super::post_quantum::check_root(&asked)?;
        let latest_begin = now.saturating_add(ISSUANCE_CLOCK_SKEW_MAX).unix_millis();
        if asked.not_before_ms > latest_begin || asked.not_after_ms <= now.unix_millis() {
            return Err(CommandRefusal::authority_not_valid_now());
        }
        let rebirth = self.epoch_start();
        if rebirth.is_some_and(|rebirth| rebirth.denied_authorities.contains(&asked.id)) {
            return Err(conflict(
                "this authority was tainted or revoked after the restored backup was made. Start again with \
                 `mintmark authority csr --new-key`",
            ));
        }
        let replaced_before_ms = self.replacement().map_or(0, |one| one.started_at_ms);
        let earliest_begin = now.saturating_sub(SVID_BACKDATE).floor_to_second();
        let mut authority = Authority {
            state: AuthorityState::Prepared.into(),
            // Rotation measures the lifetime from the time of import, even if the certificate became valid earlier.
            not_before_ms: asked.not_before_ms.max(earliest_begin.unix_millis()),
            vault_record: request.vault_record.clone(),
            prepared_at_ms: (self.authorities.time_after_last_prepared_ms(now))
                .max(self.servers.last_departure_ms())
                .max(replaced_before_ms),
            ..asked
        };
        let is_same = |known: &&Authority| {
            known.id == authority.id || known.public_key_spki == authority.public_key_spki
        };
        if let Some(known) = self.authorities.iter().find(is_same) {
            // After restoring a backup taken before the import, the key is pending again and the certificate may have
            // been readmitted from agents. In that case, the authority stays in the bundle.
            let was_readmitted = known.state() == AuthorityState::Old
                && known.vault_record.is_empty()
                && known.certificate == authority.certificate
                && known.upstream_chain == authority.upstream_chain;
            if !was_readmitted || known.tainted {
                return Err(CommandRefusal::authority_exists(&known.id));
            }
            authority.state = AuthorityState::Published.into();
            authority.published_at_ms = now.unix_millis();
            authority.published_sequence = known.published_sequence;
            authority.last_svid_not_after_ms = known.last_svid_not_after_ms;
        }
        Ok(authority)
    }

    fn request_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &RequestAuthority,
    ) -> Decision<CommandResult> {
        let key = body.key.clone().unwrap_or_default();
        self.check_vault_record(&key)?;
        let is_bounded = |part: &[u8]| (1..=AUTHORITY_PART_MAX).contains(&part.len());
        let is_new = self.vault_record(&key.name).is_none();
        if !is_bounded(&body.csr)
            || !is_bounded(&body.public_key_spki)
            || !is_new
            || body.post_quantum_certificate.len() > AUTHORITY_PART_MAX
        {
            return Err(CommandRefusal::invalid("the CSR or its key is invalid"));
        }
        if self.authority_request().is_some() && !body.replace {
            return Err(conflict("a CSR is already pending"));
        }
        if self.may_data_key_be_exposed() {
            return Err(conflict(
                "the data key is being rotated: retry in a few seconds",
            ));
        }
        let now_ms = context.now.unix_millis();
        let request = AuthorityRequest {
            csr: body.csr.clone(),
            post_quantum_certificate: body.post_quantum_certificate.clone(),
            public_key_spki: body.public_key_spki.clone(),
            vault_record: key.name.clone(),
            created_at_ms: now_ms.max(self.servers.last_departure_ms()),
        };
        if let Some(discarded) = self.authorities.request.replace(request) {
            self.vault.remove_record(&discarded.vault_record);
        }
        self.vault.put_record(key);
        self.append_leaf(context, body.audit_event(context));
        context.emit(Event::VaultChanged);
        Ok(CommandResult::default())
    }

    fn import_authority(
        &mut self,
        context: &mut ApplyContext<'_>,
        body: &ImportAuthority,
    ) -> Decision<CommandResult> {
        let authority = self.check_import(body, context.now)?;
        // Only one successor may be pending, and the existing successor has never signed anything.
        let pending = [AuthorityState::Prepared, AuthorityState::Published];
        let x509 = self.authorities.of_kind(AuthorityKind::X509);
        let abandoned = x509.filter(|one| pending.contains(&one.state()));
        for mut abandoned in abandoned.cloned().collect::<Vec<_>>() {
            let before = authority_state_name(&abandoned);
            abandoned.state = AuthorityState::Retired.into();
            self.end_authority(context, abandoned, "authority.retire", before);
        }
        let id = authority.id.clone();
        let before = self.authority(&id).map_or("none", authority_state_name);
        self.authorities.request = None;
        let reason = super::post_quantum::describe_root(&authority);
        self.authorities.put(authority);
        self.record_authority_transition(context, &id, IMPORT_ACTION, before, &reason);
        Ok(CommandResult::default())
    }
}

/// Builds the public part of the record from the chain.
fn imported_authority(body: &ImportAuthority) -> Decision<Authority> {
    let parse = |der: &Vec<u8>| {
        CaCertificate::parse(der).map_err(|error| CommandRefusal::invalid(error.to_string()))
    };
    let Some((own, issuers @ [_, ..])) = body.chain.split_first() else {
        return Err(CommandRefusal::invalid("the chain has no root"));
    };
    let own = parse(own)?;
    let mut authority = Authority {
        id: own.id().to_owned(),
        kind: AuthorityKind::X509.into(),
        certificate: own.certificate_der().to_vec(),
        public_key_spki: own.spki().to_vec(),
        upstream_chain: issuers.to_vec(),
        offline: true,
        ..Authority::default()
    };
    check_new_authority(&authority)?;
    check_bundle_authority(&authority)?;
    let validity = chain_validity(&own, issuers).map_err(CommandRefusal::invalid)?;
    authority.not_before_ms = validity.not_before.unix_millis();
    authority.not_after_ms = validity.not_after.unix_millis();
    Ok(authority)
}

impl ReplicatedCommand for RequestAuthority {
    const APPLY: Apply<Self> = State::request_authority;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: if self.post_quantum_certificate.is_empty() {
                FORMAT_OFFLINE_CA
            } else {
                FORMAT_POST_QUANTUM_UPSTREAMS
            },
            senders: Vec::new(),
            permission: Needs::NoRole,
            review: Review::Exempt,
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        let subject = format!("sha256:{}", fingerprint(&self.public_key_spki));
        leaf_with_subject(context, "authority.request", subject)
    }
}

impl ReplicatedCommand for ImportAuthority {
    const APPLY: Apply<Self> = State::import_authority;

    fn rules(&self) -> Rules<'_> {
        Rules {
            min_format: FORMAT_OFFLINE_CA,
            senders: Vec::new(),
            permission: Needs::NoRole,
            review: Review::Required(self),
            after_restore: AfterRestore::TakesNothingAway,
        }
    }

    fn audit_event(&self, context: &ApplyContext<'_>) -> Leaf {
        leaf_with_subject(context, IMPORT_ACTION, imported_id(self))
    }
}

fn imported_id(body: &ImportAuthority) -> String {
    imported_authority(body).map_or_else(|_| String::new(), |authority| authority.id)
}

impl ReviewedCommand for ImportAuthority {
    const CRITICAL: When<Self> = When::Always;
    const GOVERNED_BY_POLICY: When<Self> = When::Always;
    const ALLOWED_IN_EMERGENCY: When<Self, Timestamp> = When::Never;

    fn affected_objects(&self, state: &State) -> Decision<Vec<u8>> {
        let request = state.authority_request();
        Ok(request.map_or_else(Vec::new, |one| one.public_key_spki.clone()))
    }

    fn changes(&self, _: &State, _: &Actor) -> Vec<Change> {
        let authority = imported_authority(self).unwrap_or_default();
        let fields = Fields::default()
            .list("chain", self.chain.iter().map(|der| fingerprint(der)))
            .time("not_after", authority.not_after_ms)
            .flag("allow_exposed_key", self.allow_exposed_key);
        vec![created(IMPORT_ACTION, authority.id, fields)]
    }
}
