//! Building and verifying SPIFFE Verifiable Identity Documents (SVIDs).
//!
//! Only X.509-SVIDs and JWT-SVIDs are supported. No other document that carries a SPIFFE ID is accepted (SPIFFE-ID
//! section 3.3).

pub mod jwt;
pub mod x509;
