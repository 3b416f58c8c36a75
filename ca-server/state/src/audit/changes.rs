//! The changes to the state's objects. `mintmark_records::changes` defines the diffs themselves.

pub(crate) mod objects;

pub use mintmark_records::changes::{
    ChangeAssembler, LEADS_TO, LEADS_TO_TRUNCATED, PRIVILEGES, REACHED_BY, RecordedChange, SECRETS,
    is_continuation, is_relation, values_after, values_before,
};
pub(crate) use mintmark_records::changes::{
    Fields, attach_pending_change, created, diff, pack_change, selector_list,
};

pub use self::objects::{entry_after, entry_before, entry_from_fields};
