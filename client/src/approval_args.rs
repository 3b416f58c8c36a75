//! The global flags `--reason` and `--emergency`.

use clap::Args;
use mintmark_proto::header::{EMERGENCY_HEADER, REASON_HEADER};
use tonic::Request;
use tonic::metadata::MetadataValue;

/// Flags for actions that may require approval.
#[derive(Debug, Clone, Default, Args)]
pub struct ApprovalArgs {
    /// Reason shown to approvers. Stored unencrypted.
    #[arg(long, global = true, value_name = "TEXT", help_heading = "Approvals")]
    pub reason: Option<String>,
    /// Perform the action immediately, without approval, for the given reason. This raises an alert, and another
    /// operator must confirm the action within a day.
    #[arg(
        long,
        global = true,
        value_name = "REASON",
        conflicts_with = "reason",
        help_heading = "Approvals"
    )]
    pub emergency: Option<String>,
    /// Return immediately and leave the approval request open, instead of waiting for its outcome.
    #[arg(skip)]
    pub no_wait: bool,
}

impl ApprovalArgs {
    /// Adds the flags to the request metadata.
    pub fn add_to<Q>(&self, request: &mut Request<Q>) {
        let metadata = request.metadata_mut();
        if let Some(reason) = self.emergency.as_ref().or(self.reason.as_ref()) {
            metadata.insert_bin(REASON_HEADER, MetadataValue::from_bytes(reason.as_bytes()));
        }
        if self.emergency.is_some() {
            metadata.insert(EMERGENCY_HEADER, MetadataValue::from_static("yes"));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD_NO_PAD;

    use super::*;

    #[test]
    fn reasons_reach_the_server_in_any_language() {
        let mut request = Request::new(());
        let args = ApprovalArgs {
            emergency: Some("clé volée".to_owned()),
            ..ApprovalArgs::default()
        };
        args.add_to(&mut request);
        let headers = request.metadata().clone().into_headers();
        let value = headers.get(REASON_HEADER).unwrap().as_bytes();
        assert_eq!(value, STANDARD_NO_PAD.encode("clé volée").as_bytes());
        assert!(headers.contains_key(EMERGENCY_HEADER));
    }
}
