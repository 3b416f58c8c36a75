//! Detection findings, incidents and reports.

pub(crate) mod detection;
pub(crate) mod incidents;
pub(crate) mod reports;
