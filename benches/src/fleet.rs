//! The fleet benchmark: thousands of agents in this process against real server processes. See `benches/README.md`.

pub mod agent_process;
pub mod agent_view;
pub mod agents;
pub mod embedded_agent;
pub mod latencies;
pub mod open_loop;
pub mod plot;
pub mod polling_agent;
pub mod process_pool;
pub mod report;
pub mod runner;
pub mod scenario;
pub mod settings;
pub mod spire_schedule;
pub mod summary;
pub mod usage;
pub mod verdict;
