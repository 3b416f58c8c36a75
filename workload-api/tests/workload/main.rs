//! Tests the client library against a scripted Workload API.
//!
//! Tests of the SPIFFE specifications' client rules start with the rule's ID (`wle_…`, `wla_…`,
//! `bra_…`); `lib/identity/tests/conformance.txt` lists them all. All but one of these tests pause time
//! and reach the agent over an in-memory pipe, so a day passes in milliseconds and every delay can
//! be measured exactly.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    missing_docs,
    reason = "tests"
)]

mod adapters;
mod broker;
mod client;
mod fake_agent;
mod fake_broker_api;
mod fuzz_seeds;
mod jwt_layers;
mod mutual_tls;
mod pki;
mod source_jwt;
mod source_x509;
