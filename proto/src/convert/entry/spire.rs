//! Converts entries to and from `spire.api.types.Entry`, applying `EntryMask`.
//!
//! An absent mask selects every field. The ID is always included and never updated. `revision_number` and `created_at`
//! are assigned by the server and never taken from a request.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::{EntryId, RegistrationEntry};

use crate::convert::ids::{domains_from_names, domains_to_names, parse_entry_id};
use crate::convert::ids::{selectors_from_spire, selectors_to_spire};
use crate::convert::{
    ConvertError, FieldProblem, optional_seconds, optional_ttl, required, seconds,
};
use crate::spire::types;
use crate::spire::types::entry::AdditionalAttributes;

/// Parses the ID that a create request specifies. Returns `None` if the server should generate one.
///
/// # Errors
/// [`ConvertError`] if `id` is invalid.
pub fn parse_requested_id(wire: &types::Entry) -> Result<Option<EntryId>, ConvertError> {
    (!wire.id.is_empty())
        .then(|| parse_entry_id("id", &wire.id))
        .transpose()
}

/// Builds the entry for a create request, with the given ID and creation time, and revision 0.
///
/// # Errors
/// [`ConvertError`] if a field is invalid.
pub fn entry_from_create_request(
    wire: &types::Entry,
    id: EntryId,
    created_at: Timestamp,
) -> Result<RegistrationEntry, ConvertError> {
    let attributes = wire.additional_attributes.unwrap_or_default();
    Ok(RegistrationEntry {
        id,
        revision: 0,
        spiffe_id: required("spiffe_id", wire.spiffe_id.as_ref())?,
        parent_id: required("parent_id", wire.parent_id.as_ref())?,
        selectors: selectors_from_spire("selectors", &wire.selectors)?,
        x509_svid_ttl: ttl("x509_svid_ttl", wire.x509_svid_ttl)?,
        jwt_svid_ttl: ttl("jwt_svid_ttl", wire.jwt_svid_ttl)?,
        federates_with: domains_from_names("federates_with", &wire.federates_with)?,
        admin: wire.admin,
        downstream: wire.downstream,
        expires_at: optional_seconds("expires_at", wire.expires_at)?,
        dns_names: wire.dns_names.clone(),
        store_svid: wire.store_svid,
        hint: wire.hint.clone(),
        created_at,
        disable_x509_svid_prefetch: attributes.disable_x509_svid_prefetch,
        jwt_svid_include_jti: attributes.jwt_svid_include_jti,
        key_type: super::parse_key_type(&wire.key_type)?,
        require_post_quantum: wire.require_post_quantum,
        owner: wire.owner.clone(),
        jwt_claims: super::parse_jwt_claims(wire.jwt_claims())?,
        subject: super::parse_subject(wire.subject())?,
    })
}

/// Parses an entry returned by a server, including its ID, revision and creation time.
///
/// # Errors
/// [`ConvertError`] if a field is invalid.
pub fn entry_from_spire(wire: &types::Entry) -> Result<RegistrationEntry, ConvertError> {
    let id = parse_entry_id("id", &wire.id)?;
    let created_at = seconds("created_at", wire.created_at)?;
    let revision = u64::try_from(wire.revision_number)
        .map_err(|_| ConvertError::new("revision_number", FieldProblem::Negative))?;
    Ok(RegistrationEntry {
        revision,
        ..entry_from_create_request(wire, id, created_at)?
    })
}

/// Converts an entry for SPIRE's API, keeping the fields selected by `mask`.
#[must_use]
pub fn entry_to_spire(entry: &RegistrationEntry, mask: Option<&types::EntryMask>) -> types::Entry {
    let mut wire = types::Entry {
        id: entry.id.as_str().to_owned(),
        spiffe_id: Some((&entry.spiffe_id).into()),
        parent_id: Some((&entry.parent_id).into()),
        selectors: selectors_to_spire(&entry.selectors),
        x509_svid_ttl: ttl_seconds(entry.x509_svid_ttl),
        federates_with: domains_to_names(&entry.federates_with),
        admin: entry.admin,
        downstream: entry.downstream,
        expires_at: entry.expires_at.map_or(0, Timestamp::unix_secs),
        dns_names: entry.dns_names.clone(),
        revision_number: i64::try_from(entry.revision).unwrap_or(i64::MAX),
        store_svid: entry.store_svid,
        jwt_svid_ttl: ttl_seconds(entry.jwt_svid_ttl),
        hint: entry.hint.clone(),
        created_at: entry.created_at.unix_secs(),
        additional_attributes: attributes(entry),
        key_type: entry.key_type.as_field().to_owned(),
        require_post_quantum: entry.require_post_quantum,
        owner: entry.owner.clone(),
        jwt_claims: (!entry.jwt_claims.is_empty()).then(|| entry.jwt_claims.as_str().to_owned()),
        subject: (!entry.subject.is_empty()).then(|| entry.subject.to_string()),
    };
    let Some(mask) = mask else {
        return wire;
    };
    let mut masked = types::Entry {
        id: std::mem::take(&mut wire.id),
        revision_number: keep(wire.revision_number, mask.revision_number),
        created_at: keep(wire.created_at, mask.created_at),
        ..types::Entry::default()
    };
    move_masked(&mut masked, wire, mask);
    masked
}

/// Returns `current` with the fields selected by `mask` taken from `update`. The revision is left for the server to
/// increment.
///
/// # Errors
/// [`ConvertError`] if a selected field is invalid. Other fields are ignored.
pub fn apply_entry_update(
    current: &RegistrationEntry,
    update: &types::Entry,
    mask: Option<&types::EntryMask>,
) -> Result<RegistrationEntry, ConvertError> {
    let mut merged = entry_to_spire(current, None);
    if !update.owner.is_empty() {
        merged.owner.clone_from(&update.owner);
    }
    let default_mask = default_update_mask(update);
    move_masked(&mut merged, update.clone(), mask.unwrap_or(&default_mask));
    Ok(RegistrationEntry {
        revision: current.revision,
        ..entry_from_create_request(&merged, current.id.clone(), current.created_at)?
    })
}

/// Returns the mask for an update that has none. It selects Mintmark's extensions only if the update sets one, so that
/// SPIRE's clients and older releases do not reset them.
#[must_use]
pub fn default_update_mask(update: &types::Entry) -> types::EntryMask {
    let has_key_type = !update.key_type.is_empty();
    types::EntryMask {
        key_type: has_key_type,
        require_post_quantum: has_key_type || update.require_post_quantum,
        jwt_claims: update.jwt_claims.is_some(),
        subject: update.subject.is_some(),
        ..FULL_ENTRY_MASK
    }
}

/// A mask that selects every field. Selecting `revision_number` in an update makes the server
/// check the entry's revision.
pub const FULL_ENTRY_MASK: types::EntryMask = types::EntryMask {
    spiffe_id: true,
    parent_id: true,
    selectors: true,
    x509_svid_ttl: true,
    federates_with: true,
    admin: true,
    downstream: true,
    expires_at: true,
    dns_names: true,
    revision_number: true,
    store_svid: true,
    jwt_svid_ttl: true,
    hint: true,
    created_at: true,
    additional_attributes: true,
    key_type: true,
    require_post_quantum: true,
    jwt_claims: true,
    subject: true,
};

/// Moves the caller-settable fields that `mask` selects.
fn move_masked(to: &mut types::Entry, from: types::Entry, mask: &types::EntryMask) {
    macro_rules! move_fields {
        ($($field:ident),*) => {$(
            if mask.$field {
                to.$field = from.$field;
            }
        )*};
    }
    move_fields! {
        spiffe_id, parent_id, selectors, x509_svid_ttl, jwt_svid_ttl, federates_with, admin, downstream, expires_at,
        dns_names, store_svid, hint, additional_attributes, key_type, require_post_quantum, jwt_claims, subject
    }
}

fn keep<T: Default>(value: T, named: bool) -> T {
    if named { value } else { T::default() }
}

fn ttl(field: &str, seconds: i32) -> Result<Option<Duration>, ConvertError> {
    let seconds =
        u64::try_from(seconds).map_err(|_| ConvertError::new(field, FieldProblem::Negative))?;
    Ok(optional_ttl(seconds))
}

/// Converts a TTL to seconds, saturating at the field's maximum.
fn ttl_seconds(ttl: Option<Duration>) -> i32 {
    ttl.map_or(0, |ttl| i32::try_from(ttl.as_secs()).unwrap_or(i32::MAX))
}

/// Returns the additional attributes, or `None` if they all have their defaults.
fn attributes(entry: &RegistrationEntry) -> Option<AdditionalAttributes> {
    let attributes = AdditionalAttributes {
        disable_x509_svid_prefetch: entry.disable_x509_svid_prefetch,
        jwt_svid_include_jti: entry.jwt_svid_include_jti,
    };
    (attributes != AdditionalAttributes::default()).then_some(attributes)
}
