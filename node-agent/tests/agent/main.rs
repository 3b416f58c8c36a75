//! The agent as its callers see it: the whole of it, over real Unix sockets, against a server that
//! speaks the real protocol. Time is paused, except where another process calls the agent.
//!
//! Rows of the SPIFFE conformance list that concern the endpoint appear in the names of tests
//! (`wle_…`, `wla_…`). WLA-44 to WLA-54 concern the WIT profile, which is not offered (WLA-42);
//! rows for clients are tested in `workload-api`.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::large_futures,
    missing_docs,
    reason = "tests"
)]

mod addresses;
mod attestation;
mod attestor_outages;
mod background;
mod broker;
mod broker_api;
mod broker_endpoint;
mod changed_pin;
mod child;
mod csi;
mod enrolment;
mod fake_log;
mod fake_secrets;
mod fake_server;
mod fuzz_seeds;
mod harness;
mod health;
mod key_types;
mod largest_bundle;
mod lifecycle;
mod namespaces;
mod network;
mod node_certificate;
mod outages;
mod reconnection;
mod refused;
mod repeatable;
mod rotation;
mod routine_events;
mod sds;
mod search;
mod shared_entries;
mod storage;
mod token_exchange;
mod told;
mod withdrawals;
mod workload_api;
mod workload_endpoint;
mod workload_secrets;
