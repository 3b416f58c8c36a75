//! Connects the approval pages to the request guard.

use mintmark_access::Caller;
use mintmark_pages::ApprovalGate;
use mintmark_proto::mintmark::raft::v1::{ApproveAction, command};
use mintmark_signer::authority::rotation::AuthorityRotation;
use mintmark_state::State;
use tonic::Status;

use crate::request::RequestGuard;

/// Treats every visitor to an approval page as an unauthenticated caller.
pub struct GuardedApprovals {
    pub guard: RequestGuard,
    /// Triggered after each approval, since the approval may have completed an authority change.
    pub rotation: AuthorityRotation,
}

#[tonic::async_trait]
impl ApprovalGate for GuardedApprovals {
    fn admit(&self, source: &str) -> Result<(), Status> {
        let caller = Caller::anonymous(source.to_owned());
        self.guard.rate_limit_report(&caller)?;
        Ok(self.guard.check_fresh()?)
    }

    async fn approve(&self, source: &str, approval: ApproveAction) -> Result<(), Status> {
        let caller = Caller::anonymous(source.to_owned());
        let subject = format!("request/{}", approval.id);
        let body = command::Body::ApproveAction(approval);
        self.guard
            .propose_for_anonymous(&caller, body, |_: &State| subject.clone())
            .await?;
        self.rotation.run_now();
        Ok(())
    }
}
