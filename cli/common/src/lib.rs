//! Code shared by the command crates: the [`Context`](context::Context) of a command, output and
//! argument types.

#![allow(
    missing_docs,
    reason = "only this repository uses the crate: comments say what a name cannot"
)]

pub mod agent_presence;
pub mod agent_status;
pub mod browser;
pub mod bundle;
pub mod certificates;
pub mod context;
pub mod daemon_role;
pub mod duration;
pub mod entries;
pub mod exit_message;
pub mod expiring;
pub mod explain;
pub mod federation;
pub mod hidden_input;
pub mod invitation;
pub mod join_token;
pub mod kubectl;
pub mod local_selectors;
pub mod names;
pub mod oidc;
pub mod output;
pub mod party_names;
pub mod planned_change;
pub mod post_quantum;
pub mod resource;
pub mod rotation_progress;
pub mod selector_typos;
pub mod short_ids;
pub mod spiffe_id;
pub mod summary;
pub mod time_format;
