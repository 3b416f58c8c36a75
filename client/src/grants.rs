//! Reads role grants from a server.

use mintmark_governance::grant::Grant;
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::state::v1 as state;
use tonic::transport::Channel;

use crate::consistency::Consistency;
use crate::failure::{Failure, invalid_response_error};

/// Maximum number of pages to fetch.
const PAGES_MAX: usize = 100_000;

/// Lists all grants, following pagination.
pub async fn list_grants(
    client: &mut GovernanceClient<Channel>,
    consistency: Consistency,
) -> Result<Vec<Grant>, Failure> {
    let mut grants = Vec::new();
    let mut page_token = String::new();
    for _ in 0..PAGES_MAX {
        let asked = wire::ListGrantsRequest {
            page_size: 0,
            page_token,
        };
        let page = consistency
            .send_request("list grants", asked, |asked| client.list_grants(asked))
            .await?;
        for wire in &page.grants {
            grants.push(parse_grant(Some(wire))?);
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(grants)
}

/// Parses the grant in a response.
pub fn parse_grant(grant: Option<&state::Grant>) -> Result<Grant, Failure> {
    let grant = grant.and_then(|wire| Grant::try_from(wire).ok());
    grant.ok_or_else(|| invalid_response_error("the server returned an invalid grant"))
}
