//! Read-only queries of the replicated state: plans, progress reports, explanations and the updates for agents.
//!
//! Each query is a pure function of the state and the time. `apply()` cannot call them, so changing a query does not
//! require a new format version.

pub mod access_paths;
pub mod affected_agents;
pub mod certificate_names;
pub mod classical_callers;
pub mod compromise;
pub mod entry_delta;
pub mod explain;
pub mod key_set_cache;
pub mod privileged_ids;
pub mod renewal_pace;
pub mod replacement_progress;
pub mod rotation;
pub mod rotation_deadlines;
pub mod search_words;

pub use mintmark_records::request_text;
