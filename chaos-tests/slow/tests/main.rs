//! Tests that take long or need third-party programs, with one module per suite.
//!
//! `.ci/kubernetes` runs `kube_apiserver`, and `.ci/full` runs the others.

mod advice;
mod archive;
mod aws;
mod browser;
mod claims;
#[path = "../../tests/clean_environment.rs"]
mod clean_environment;
mod clients;
mod endurance;
mod envoy;
mod failover;
mod faults;
mod federated_clients;
mod find_bugs;
mod fleet_command;
mod google_azure;
mod joins;
mod key_services;
mod kills;
mod kube_apiserver;
mod library;
mod manual;
mod networks;
mod pinned_seeds;
mod post_quantum;
mod post_quantum_authority;
mod post_quantum_channels;
mod post_quantum_entries;
mod processes;
mod recovery;
mod restart;
mod servers;
mod simulation;
mod spire;
mod stampede;
mod tpm;
mod unseal;
mod upgrade;
mod upstreams;
