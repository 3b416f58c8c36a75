//! The real binaries: what they print, how they fail, and what a cluster of them survives.

mod advice_register;
mod applications;
mod audit_proof;
mod brokers;
mod cli_errors;
mod configuration;
mod daemons;
mod distance;
mod error_codes;
mod failover;
mod federation;
mod github_jobs;
mod guides;
mod importing;
mod logs;
mod metrics;
mod operators;
mod restart;
mod secrets_at_rest;
mod setup;
mod status_page;
mod token_file;
mod upgrade;
mod upstream;
mod witnesses;
mod workload_secrets;
