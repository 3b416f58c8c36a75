//! Moved to `mintmark_signer`.
