//! RPCs that may require another operator's approval.
//!
//! The command waits for approval, retries the call and then continues normally. The request stays open after the
//! command exits, so the user is shown how to get it approved and how to withdraw it.

use std::time::Duration;

use mintmark_proto::any::error_info;
use mintmark_proto::code;
use mintmark_proto::header::IDEMPOTENCY_HEADER;
use mintmark_proto::mintmark::approval::v1 as wire;
use mintmark_proto::mintmark::approval::v1::ActionRequest;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::approval::v1::approvals_client::ApprovalsClient;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::BoxFuture;
use crate::connect::{RESPONSE_BYTES_MAX, send_request, timeout_error, with_deadline};
use crate::context::ClientContext;
use crate::failure::{Exit, Failure};
use crate::notice::{print_note, to_one_line};
use crate::time_format::format_unix_millis;

pub const APPROVAL_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of consecutive polling failures. This allows enough time for the cluster to recover from losing its
/// leader.
const FAILURES_MAX: u32 = 60;
/// Number of polls between checks for obstacles to approval. Each check requires the server to copy its state.
const POLLS_PER_CHECK: u32 = 150;

/// Returns the ID of the pending approval request if the call failed because `no_wait` left the request open.
pub fn pending_request(failure: &Failure) -> Option<&str> {
    (failure.code() == code::CHANGES_PENDING).then(|| failure.reason())
}

/// Sends a request, and waits for approval if required.
pub async fn send_with_approval<Q: Clone, A>(
    context: &ClientContext,
    operation: &str,
    message: Q,
    call: impl AsyncFnMut(Request<Q>) -> Result<Response<A>, Status>,
) -> Result<A, Failure> {
    let sent = send_with_approval_status(context, operation, message, call).await;
    sent.map(|(answer, _)| answer)
}

/// Like `send_with_approval`, but also returns whether the request went through approval. In that case, the action
/// completed before the response was built.
pub async fn send_with_approval_status<Q: Clone, A>(
    context: &ClientContext,
    operation: &str,
    message: Q,
    mut call: impl AsyncFnMut(Request<Q>) -> Result<Response<A>, Status>,
) -> Result<(A, bool), Failure> {
    let mut approved: Option<String> = None;
    loop {
        let mut request = Request::new(message.clone());
        *request.metadata_mut() = request_metadata(context, approved.as_deref());
        let status = match with_deadline(call(request)).await {
            Some(Ok(response)) => return Ok((response.into_inner(), approved.is_some())),
            Some(Err(status)) => status,
            None => return Err(timeout_error(operation)),
        };
        approved = Some(wait_before_retry(context, operation, status, approved.is_some()).await?);
    }
}

fn request_metadata(context: &ClientContext, approved: Option<&str>) -> MetadataMap {
    let mut request = Request::new(());
    context.args.approval.add_to(&mut request);
    let (mut metadata, ..) = request.into_parts();
    if let Some(import) = &context.args.import {
        import.add_to(&mut metadata);
    }
    if let Some(key) = approved.and_then(|key| key.parse().ok()) {
        metadata.insert(IDEMPOTENCY_HEADER, key);
    }
    metadata
}

/// Waits for the approval request that blocks a failed call, and returns its ID. Fails if the call must not be retried.
fn wait_before_retry<'a>(
    context: &'a ClientContext,
    operation: &'a str,
    status: Status,
    is_retry: bool,
) -> BoxFuture<'a, Result<String, Failure>> {
    Box::pin(async move {
        match needed_approval(&status) {
            Some(id) if context.args.approval.no_wait => {
                fetch_obstacles(&id, context)
                    .await
                    .iter()
                    .for_each(warn_about_obstacle);
                let what = format!("cannot {operation} until the request is approved");
                Err(Failure::new(code::CHANGES_PENDING, what).with_reason(id))
            }
            Some(id) if !is_retry => {
                wait_for_approval(&id, context).await?;
                Ok(id)
            }
            _ => Err(Failure::from_status(operation, &status)),
        }
    })
}

/// Returns the ID of the approval request that blocks the call, if any.
fn needed_approval(status: &Status) -> Option<String> {
    let mut info = error_info(status.details())?;
    let is_needed = code::Code::parse(&info.reason) == Some(code::APPROVAL_NEEDED);
    info.metadata.remove("request").filter(|_| is_needed)
}

/// Connects to the approvals service of the server selected by the flags.
pub async fn connect_approvals(
    context: &ClientContext,
) -> Result<ApprovalsClient<Channel>, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    Ok(ApprovalsClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Fetches a request, along with the other values needed to compute its hash.
pub fn get_request<'a>(
    id: &'a str,
    context: &'a ClientContext,
) -> BoxFuture<'a, Result<wire::GetRequestResponse, Failure>> {
    Box::pin(async move {
        let mut client = connect_approvals(context).await?;
        let asked = client.get_request(wire::GetRequestRequest { id: id.to_owned() });
        let found = send_request("read the request", asked).await;
        found.map_err(|failure| match failure.exit() {
            Exit::NotFound => {
                failure.with_next_step("list the requests with `mintmark request list --all`")
            }
            _ => failure,
        })
    })
}

/// Fetches the reasons why a request cannot succeed. An empty `id` selects all requests. The result is only advisory,
/// so errors are ignored.
pub fn fetch_obstacles<'a>(
    id: &'a str,
    context: &'a ClientContext,
) -> BoxFuture<'a, Vec<wire::Obstacle>> {
    Box::pin(async move {
        let Ok(mut client) = connect_approvals(context).await else {
            return Vec::new();
        };
        match client
            .check_requests(wire::CheckRequestsRequest { id: id.to_owned() })
            .await
        {
            Ok(response) => response.into_inner().obstacles,
            // Version 0.3 servers do not support this check.
            Err(status) if status.code() == tonic::Code::Unimplemented => Vec::new(),
            Err(status) => {
                print_note(&format!(
                    "warning: cannot check whether requests can succeed: {}",
                    to_one_line(status.message())
                ));
                Vec::new()
            }
        }
    })
}

pub fn warn_about_obstacle(obstacle: &wire::Obstacle) {
    let wire::Obstacle {
        request_id,
        problem,
        next_step,
    } = obstacle;
    print_note(&to_one_line(&format!(
        "warning: request {request_id} cannot succeed: {problem}. Next: {next_step}"
    )));
}

/// Waits until a request is no longer open, whatever the outcome.
pub fn wait_for_approval<'a>(
    id: &'a str,
    context: &'a ClientContext,
) -> BoxFuture<'a, Result<ActionRequest, Failure>> {
    Box::pin(async move {
        let (mut failures, mut told) = (0, None);
        let (mut polls, mut obstacles) = (0_u32, Vec::new());
        loop {
            match get_request(id, context).await {
                Ok(answer) => {
                    let request = answer.request.unwrap_or_default();
                    if request.state() != RequestState::Open {
                        return Ok(request);
                    }
                    let approvals = request.approvals.len();
                    if told.is_none() {
                        print_note(&invitation(&request));
                    } else if told != Some(approvals) {
                        let needed = request.approvals_needed;
                        print_note(&format!("approved by {approvals} of {needed}"));
                    }
                    (told, failures) = (Some(approvals), 0);
                    if polls.is_multiple_of(POLLS_PER_CHECK) {
                        let found = fetch_obstacles(id, context).await;
                        found
                            .iter()
                            .filter(|one| !obstacles.contains(*one))
                            .for_each(warn_about_obstacle);
                        obstacles = found;
                    }
                    polls = polls.saturating_add(1);
                }
                Err(failure) if failure.exit() == Exit::Denied || failures >= FAILURES_MAX => {
                    let what = format!("cannot determine the outcome of request {id}");
                    let next = format!(
                        "see `mintmark request show {id}`, and repeat the command only if it is not `done`"
                    );
                    return Err(Failure::new(code::APPROVAL_UNKNOWN, what)
                        .with_reason(failure.reason())
                        .with_next_step(next));
                }
                Err(_) => failures += 1,
            }
            tokio::time::sleep(APPROVAL_POLL_INTERVAL).await;
        }
    })
}

/// Builds the instructions that the requester passes on to approvers.
fn invitation(request: &ActionRequest) -> String {
    let id = &request.id;
    let who = match (request.by_admins_only, request.approvals_needed) {
        (true, 0 | 1) => "An admin must approve this".to_owned(),
        (true, count) => format!("{count} admins must approve this"),
        (false, 0 | 1) => "Another operator must approve this".to_owned(),
        (false, count) => format!("{count} other operators must approve this"),
    };
    let until = match request.due_at_ms {
        0 => format!("{who} before {}", format_unix_millis(request.expires_at_ms)),
        due => format!(
            "This runs at {} unless it is denied with `mintmark request deny {id}`. To run it sooner, another \
             operator can approve it",
            format_unix_millis(due)
        ),
    };
    format!(
        "{until}:\n\n  mintmark request approve {id}\n\nThis command then continues automatically. Ctrl-C stops only the command; `mintmark request deny {id}` withdraws the request."
    )
}

#[cfg(test)]
mod tests {
    use mintmark_proto::google::rpc;
    use prost::Message as _;

    use super::*;

    #[test]
    fn a_call_that_needs_an_approval_says_which_request_it_became() {
        let id = "07".repeat(16);
        let status = |code: code::Code| {
            let info = rpc::ErrorInfo {
                reason: code.to_string(),
                metadata: [("request".to_owned(), id.clone())].into(),
                domain: mintmark_proto::header::ERROR_DOMAIN.to_owned(),
            };
            let details = rpc::Status {
                details: vec![mintmark_proto::any::to_any(&info)],
                ..rpc::Status::default()
            };
            let details = details.encode_to_vec().into();
            Status::with_details(tonic::Code::FailedPrecondition, "", details)
        };
        let pending = status(code::APPROVAL_NEEDED);
        assert_eq!(needed_approval(&pending), Some(id.clone()));
        assert_eq!(needed_approval(&status(code::STALE)), None);
        assert_eq!(needed_approval(&Status::internal("no details")), None);
    }

    #[test]
    fn the_requester_is_told_how_many_approvals_are_needed() {
        for (approvals_needed, who) in [(1, "Another operator must"), (2, "2 other operators must")]
        {
            let request = ActionRequest {
                approvals_needed,
                ..ActionRequest::default()
            };
            let said = invitation(&request);
            assert!(said.starts_with(who), "{said}");
        }
    }
}
