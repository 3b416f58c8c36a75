//! Lists federated trust domains and names federation partners.

use std::collections::BTreeMap;

use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_proto::mintmark::federation::v1 as wire;
use mintmark_proto::mintmark::federation::v1::federation_client::FederationClient;
use mintmark_proto::mintmark::state::v1::BundlePoller;
use tonic::transport::Channel;

/// Maximum number of pages to fetch.
const PAGES_MAX: usize = 1_000;

/// The next step when partners need the new bundle.
pub const SEND_INVITATION: &str = "send them the output of `mintmark federation invite`, or of `mintmark bundle show --format spiffe` if they run SPIRE";

/// Lists all federated trust domains.
pub async fn list_domains(
    channel: Channel,
    consistency: Consistency,
) -> Result<Vec<wire::Domain>, Failure> {
    let mut client = FederationClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let mut domains = BTreeMap::new();
    let mut page_token = String::new();
    for _ in 0..PAGES_MAX {
        let asked = wire::ListDomainsRequest {
            page_size: 0,
            page_token,
        };
        let page = consistency
            .send_request("list the federations", asked, |asked| {
                client.list_domains(asked)
            })
            .await?;
        let named = page.domains.into_iter();
        domains.extend(named.map(|domain| (domain.trust_domain.clone(), domain)));
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    Ok(domains.into_values().collect())
}

/// Names the federated trust domains and the clients of the bundle endpoint, if there are any.
pub fn name_partners<'a>(
    domains: impl Iterator<Item = &'a str>,
    pollers: impl Iterator<Item = &'a BundlePoller>,
) -> Option<String> {
    let addresses: Vec<&str> = pollers.map(|poller| poller.address.as_str()).collect();
    let clients = format!("the bundle endpoint's clients at {}", addresses.join(", "));
    let mut names: Vec<&str> = domains.collect();
    names.extend((!addresses.is_empty()).then_some(clients.as_str()));
    (!names.is_empty()).then(|| names.join(", "))
}
