//! Integration tests of the SPIFFE types, certificates and tokens.

mod bundle;
mod conformance;
mod fixture;
mod identities_in_certificates;
mod jwt_svid;
mod spiffe_id;
mod x509;
