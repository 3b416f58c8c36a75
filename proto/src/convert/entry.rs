//! Converts [`RegistrationEntry`](mintmark_identity::entry::RegistrationEntry) for the replicated state and for SPIRE's
//! API, including its field masks.
//!
//! The `mintmark.state.v1` form round-trips unchanged. Sets are written in sorted order, so that equal entries encode
//! to equal bytes. `RegistrationEntry::validate` checks whether an entry is valid in a trust domain.

mod spire;
mod state;

pub use spire::{
    FULL_ENTRY_MASK, apply_entry_update, entry_from_create_request, entry_from_spire,
    entry_to_spire, parse_requested_id,
};
