//! Infrastructure shared by all commands: command descriptions, the `apply()` context, refusals, formats and snapshots.

pub(crate) mod apply_context;
pub(crate) mod command;
pub(crate) mod event;
pub(crate) mod format_upgrade;
pub(crate) mod idempotency;
pub(crate) mod precheck;
pub(crate) mod pruning;
pub(crate) mod snapshot;

pub(crate) use mintmark_state_base::{after_restore, format, multimap, refusals};
