//! Operating system and process support: network, disk, Unix peers, tasks, draining, readiness, TLS streams, gRPC and
//! HTTP serving, configuration files, logs, metrics and signals.
//!
//! This is the only crate that touches sockets, files, threads and the process. All nondeterminism enters through
//! [`host::Host`], so that a simulator can replace it.

pub mod accounts;
pub mod backoff;
pub mod boot_instant;
pub mod caller_log;
pub mod child;
pub mod config;
pub mod cpu;
pub mod csr;
pub mod daemon;
pub mod dial;
pub mod disk;
pub mod drain;
pub mod environment;
pub mod error_text;
pub mod expiry;
pub mod grpc;
pub mod hardening;
pub mod host;
pub mod http;
pub mod job_failures;
pub mod metrics;
pub mod network;
pub mod placeholder;
pub mod platform;
pub mod process_health;
pub mod rate;
pub mod readiness;
pub mod renewal_timer;
pub mod request_id;
pub mod request_log;
pub mod serve;
pub mod service_manager;
pub mod signals;
pub mod sleep;
pub mod task;
pub mod telemetry;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod tls;
pub mod unix;
pub mod work_queue;

pub use self::host::Host;

/// musl's allocator is slow when several threads allocate concurrently, as they do on a busy server. Source builds also
/// use mimalloc, so that they behave like release binaries.
#[cfg(feature = "allocator")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
