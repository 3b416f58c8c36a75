//! Reads role grants from a server.

use mintmark_governance::grant::Grant;
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::state::v1 as state;
use tonic::transport::Channel;

use crate::BoxFuture;
use crate::consistency::Consistency;
use crate::failure::{Failure, invalid_response_error};
use crate::pagination::fetch_all;

/// Lists all grants, following pagination.
pub fn list_grants(
    client: &mut GovernanceClient<Channel>,
    consistency: Consistency,
) -> BoxFuture<'_, Result<Vec<Grant>, Failure>> {
    Box::pin(async move {
        let mut client = client.clone();
        let grants = fetch_all(async move |page_token| {
            let request = wire::ListGrantsRequest {
                page_size: 0,
                page_token,
            };
            let page = consistency
                .send_request("list grants", request, |request| {
                    client.list_grants(request)
                })
                .await?;
            Ok((page.grants, page.next_page_token))
        })
        .await?;
        grants.iter().map(Some).map(parse_grant).collect()
    })
}

/// Parses the grant in a response.
pub fn parse_grant(grant: Option<&state::Grant>) -> Result<Grant, Failure> {
    let grant = grant.and_then(|wire| Grant::try_from(wire).ok());
    grant.ok_or_else(|| invalid_response_error("the server returned an invalid grant"))
}
