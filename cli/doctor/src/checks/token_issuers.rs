//! Checks the signing keys that are stored with token issuers.

use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_governance::id_token::ProviderKeys;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use mintmark_proto::mintmark::exchange::v1::{ListIssuersRequest, TokenIssuer};
use tonic::transport::Channel;

use crate::finding::{Finding, Severity};

pub async fn findings(channel: Channel) -> Vec<Finding> {
    let mut client = ExchangeClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let call = client.list_issuers(ListIssuersRequest {});
    match send_request("list the issuers", call).await {
        Ok(listed) => listed.issuers.iter().filter_map(keys_finding).collect(),
        Err(failure) => {
            let what = format!("token issuers were not checked: {}", failure.reason());
            vec![Finding::new("issuer-keys", Severity::Info, what)]
        }
    }
}

fn keys_finding(issuer: &TokenIssuer) -> Option<Finding> {
    // For issuers without stored keys, the servers fetch the keys themselves and log any that are skipped.
    if issuer.keys.is_empty() {
        return None;
    }
    let skipped = match ProviderKeys::parse(&issuer.keys) {
        Ok(keys) if keys.skipped().is_empty() => return None,
        Ok(keys) => keys.skipped().join("; "),
        Err(error) => error.to_string(),
    };
    let what = format!("issuer {} has unusable keys: {skipped}", issuer.name);
    let finding = Finding::new("issuer-keys", Severity::Warning, what)
        .with_reason("tokens signed with these keys are rejected")
        .fix("fix the keys or remove them from the file, and run `mintmark issuer create` again with `--keys FILE \
             --replace`");
    Some(finding)
}
