//! Access control for the trust domain: operators, grants, API keys, approvals and the privilege model.

pub(crate) mod api_keys;
pub(crate) mod approvals;
pub(crate) mod grants;
pub(crate) mod operators;
pub(crate) mod privilege;
pub(crate) mod rights;
pub(crate) mod sessions;
