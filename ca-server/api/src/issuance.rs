//! Admits, rate-limits and validates SVID requests before they reach the signer (`mintmark_signer::issuance`).

pub mod admission;
mod entry_counts;
pub mod svid_requests;
