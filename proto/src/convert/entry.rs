//! Converts [`RegistrationEntry`](mintmark_identity::entry::RegistrationEntry) for the replicated state and for SPIRE's
//! API, including its field masks.
//!
//! The `mintmark.state.v1` form round-trips unchanged. Sets are written in sorted order, so that equal entries encode
//! to equal bytes. `RegistrationEntry::validate` checks whether an entry is valid in a trust domain.

mod spire;
mod state;

use mintmark_identity::entry::{FixedClaims, FixedSubject, KeyType};

use crate::convert::ConvertError;

pub use spire::{
    FULL_ENTRY_MASK, apply_entry_update, default_update_mask, entry_from_create_request,
    entry_from_spire, entry_to_spire, parse_requested_id,
};

fn parse_key_type(field: &str) -> Result<KeyType, ConvertError> {
    KeyType::from_field(field).map_err(|error| ConvertError::new("key_type", error))
}

fn parse_jwt_claims(field: &str) -> Result<FixedClaims, ConvertError> {
    field
        .parse::<FixedClaims>()
        .map_err(|error| ConvertError::new("jwt_claims", error))
}

fn parse_subject(field: &str) -> Result<FixedSubject, ConvertError> {
    field
        .parse::<FixedSubject>()
        .map_err(|error| ConvertError::new("subject", error))
}
