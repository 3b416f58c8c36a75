//! Reports pending approval requests that can no longer succeed.

use mintmark_client::connect::with_deadline;
use mintmark_client::notice::to_one_line;
use mintmark_proto::mintmark::approval::v1::approvals_client::ApprovalsClient;
use mintmark_proto::mintmark::approval::v1::{CheckRequestsRequest, Obstacle};
use tonic::Code;
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

pub async fn findings(channel: Channel) -> Vec<Finding> {
    let mut client = ApprovalsClient::new(channel);
    let why = match with_deadline(client.check_requests(CheckRequestsRequest::default())).await {
        Some(Ok(response)) => return response.get_ref().obstacles.iter().map(finding).collect(),
        // Version 0.3 servers do not support this check.
        Some(Err(status)) if status.code() == Code::Unimplemented => return Vec::new(),
        Some(Err(status)) => to_one_line(status.message()),
        None => "the server did not respond".to_owned(),
    };
    vec![Finding::new(
        "requests",
        Severity::Info,
        format!("approval requests were not checked: {why}"),
    )]
}

fn finding(obstacle: &Obstacle) -> Finding {
    let what = format!(
        "request {} cannot succeed: {}",
        obstacle.request_id, obstacle.problem
    );
    Finding::new("requests", Severity::Warning, to_one_line(&what))
        .with_reason("its requester is waiting for a change that will not take effect")
        .fix(to_one_line(&obstacle.next_step))
}
