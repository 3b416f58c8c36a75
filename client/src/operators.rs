//! Reads operators from a server.

use mintmark_governance::operator::Operator;
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::state::v1 as state;
use tonic::transport::Channel;

use crate::BoxFuture;
use crate::consistency::Consistency;
use crate::failure::{Failure, invalid_response_error};
use crate::pagination::fetch_all;

/// Lists all operators, following pagination.
pub fn list_operators(
    client: &mut GovernanceClient<Channel>,
    consistency: Consistency,
) -> BoxFuture<'_, Result<Vec<Operator>, Failure>> {
    Box::pin(async move {
        let mut client = client.clone();
        let operators = fetch_all(async move |page_token| {
            let request = wire::ListOperatorsRequest {
                page_size: 0,
                page_token,
            };
            let page = consistency
                .send_request("list operators", request, |request| {
                    client.list_operators(request)
                })
                .await?;
            Ok((page.operators, page.next_page_token))
        })
        .await?;
        operators.iter().map(Some).map(parse_operator).collect()
    })
}

/// Parses the operator in a response.
pub fn parse_operator(operator: Option<&state::Operator>) -> Result<Operator, Failure> {
    let operator = operator.and_then(|wire| Operator::try_from(wire).ok());
    operator.ok_or_else(|| invalid_response_error("the server returned an invalid operator"))
}
