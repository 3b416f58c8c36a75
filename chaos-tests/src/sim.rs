//! A whole trust domain in one thread: real servers, real agents, real workloads, on machines
//! whose time, randomness, network and disks follow from one number.
//!
//! Always: everything that a run does follows from its [`plan::SimulationPlan`], and the plan from its seed;
//! nothing here reads the machine. Cryptographic keys are the exception: they are real, so the bytes
//! of a run differ and its events do not (`trace`).
//!
//! Not here: what must hold (`crate::invariant`).

pub mod agent;
pub mod approvers;
pub mod archive;
pub mod attestor;
pub mod clock;
pub mod conditions;
pub mod consumers;
pub mod faults;
pub mod federation;
pub mod ground_truth;
pub mod history;
mod https;
pub mod key_services;
pub mod local_faults;
pub mod machine;
pub mod machine_certificate;
pub mod network;
pub mod operator;
pub mod partner;
pub mod plan;
pub mod post_quantum;
pub mod power_cuts;
pub mod probes;
pub mod remote_operator;
pub mod role_changes;
pub mod run;
pub mod server;
pub mod shell;
pub mod simulated_instant;
pub mod situations;
pub mod token_callers;
pub mod trace;
pub mod verifier;
pub mod witness;
pub mod workload;
pub mod workload_secrets;
pub mod world;

pub use mintmark_runtime::testing::disk;
