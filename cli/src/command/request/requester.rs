//! Shows approvers who made a request, and provides a hint to requesters who try to approve their own request.
//!
//! The requester's name is only ever shown alongside the SPIFFE ID, because approvers sign the ID but the name is
//! merely reported by the servers.

use mintmark_cli_common::context::Context;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::to_one_line;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1::ActionRequest;
use mintmark_proto::mintmark::signin::v1::ListNamesRequest;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;

/// Formats the requester's SPIFFE ID, with their name from the identity provider if available.
pub async fn describe_requester(request: &ActionRequest, context: &Context) -> String {
    let id = &request.requester;
    match find_name(id, context).await {
        Some(name) => format!("{id} ({name})"),
        None => id.clone(),
    }
}

/// Looks up the name, ignoring errors because approval does not depend on it.
async fn find_name(requester: &str, context: &Context) -> Option<String> {
    let id = SpiffeId::parse(requester).ok()?.operator()?.to_string();
    let channel = context.args.connect_server(&context.host).await.ok()?;
    let mut client = SignInClient::new(channel);
    let asked = client.list_names(ListNamesRequest {});
    let answer = send_request("list operator names", asked).await;
    let name = answer.ok()?.names.remove(&id)?;
    (!name.is_empty()).then(|| to_one_line(&name))
}

/// Adds a hint to the error for a denied self-approval, which cannot be resolved by granting a different role.
pub fn add_self_approval_hint(failure: Failure, request: &ActionRequest) -> Failure {
    if failure.daemon_code() != Some(code::OUT_OF_ROLE) {
        return failure;
    }
    let id = &request.id;
    let others = format!("another operator must run `mintmark request approve {id}`");
    failure.with_next_step(if request.emergency {
        others
    } else {
        format!("{others}. To withdraw the request, run `mintmark request deny {id}`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_denied_self_approval_suggests_another_operator() {
        let request = ActionRequest {
            id: "07".repeat(16),
            ..ActionRequest::default()
        };
        let advice = |message: &str| {
            let status = tonic::Status::permission_denied(message);
            let failure = Failure::from_status("approve the request", &status);
            let failure = add_self_approval_hint(failure, &request);
            failure.next_step().unwrap_or_default().to_owned()
        };
        let own = advice("MM-1340: you asked for this");
        assert!(own.starts_with("another operator must run"), "{own}");
        let suspended = advice("MM-1341: suspended");
        assert!(!suspended.contains("another operator"), "{suspended}");
    }
}
