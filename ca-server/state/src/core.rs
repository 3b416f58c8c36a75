//! Infrastructure shared by all commands: command descriptions, the `apply()` context, refusals, formats and snapshots.

pub(crate) mod after_restore;
pub(crate) mod apply_context;
pub(crate) mod command;
pub(crate) mod event;
pub(crate) mod format_upgrade;
pub(crate) mod idempotency;
pub(crate) mod multimap;
pub(crate) mod precheck;
pub(crate) mod pruning;
pub(crate) mod refusals;
pub(crate) mod snapshot;

pub(crate) use mintmark_records::format;
