//! Lists federated trust domains and describes federation partners.

use std::collections::{BTreeMap, BTreeSet};

use mintmark_client::BoxFuture;
use mintmark_client::connect::RESPONSE_BYTES_MAX;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::pagination::fetch_all;
use mintmark_client::shell::quote;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::federation::v1 as wire;
use mintmark_proto::mintmark::federation::v1::federation_client::FederationClient;
use mintmark_proto::mintmark::state::v1::BundlePoller;
use mintmark_records::federation::post_quantum_url;
use mintmark_runtime::config::closest_word;
use tonic::transport::Channel;

use crate::bundle::fetch_bundle;

/// Next-step hint shown when federation partners need the new bundle.
pub const SEND_INVITATION: &str = "send them the output of `mintmark federation invite`, or of `mintmark bundle show --format spiffe` if they run SPIRE";

/// Lists all federated trust domains.
pub fn list_domains(
    channel: Channel,
    consistency: Consistency,
) -> BoxFuture<'static, Result<Vec<wire::Domain>, Failure>> {
    Box::pin(async move {
        let mut client =
            FederationClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        let domains = fetch_all(async move |page_token| {
            let request = wire::ListDomainsRequest {
                page_size: 0,
                page_token,
            };
            let page = consistency
                .send_request("list the federations", request, |request| {
                    client.list_domains(request)
                })
                .await?;
            Ok((page.domains, page.next_page_token))
        })
        .await?;
        let by_name = domains
            .into_iter()
            .map(|domain| (domain.trust_domain.clone(), domain));
        Ok(by_name.collect::<BTreeMap<_, _>>().into_values().collect())
    })
}

/// Returns the names of the federated trust domains, or `None` if the caller cannot list them.
pub async fn federated_names(channel: Channel) -> Option<Vec<String>> {
    let domains = list_domains(channel, Consistency::default()).await.ok()?;
    Some(domains.into_iter().map(|one| one.trust_domain).collect())
}

/// Returns a next-step hint for a trust domain that the cluster is not federated with.
pub async fn suggest_domain(channel: Channel, name: &str) -> String {
    suggestion(name, &federated_names(channel).await.unwrap_or_default())
}

fn suggestion(name: &str, known: &[String]) -> String {
    match closest_word(name, known).filter(|near| *near != name) {
        Some(near) => format!("did you mean {near}?"),
        None => "see `mintmark federation list`".to_owned(),
    }
}

/// Warns about trust domains that are not in `known`. This is not an error, because the federation may be created
/// later.
pub fn warn_about_unknown_domains<'a>(names: impl Iterator<Item = &'a String>, known: &[String]) {
    let names: BTreeSet<&str> = names
        .map(|name| name.trim_start_matches("spiffe://"))
        .collect();
    for name in names
        .into_iter()
        .filter(|name| !known.iter().any(|one| one == name))
    {
        print_note(&format!(
            "warning: no federation with {name} exists, so workloads get no bundle for it: {}",
            suggestion(name, known)
        ));
    }
}

/// Returns the command or instruction that obtains a partner's ML-DSA roots.
pub fn missing_ml_dsa_fix(domain: &wire::Domain) -> String {
    let name = &domain.trust_domain;
    match domain
        .endpoint
        .as_ref()
        .and_then(|one| post_quantum_url(&one.url))
    {
        Some(url) => format!(
            "mintmark federation update {name} --url {endpoint_url} # if it runs Mintmark with --pq full",
            endpoint_url = quote(&url)
        ),
        None => format!("ask the operators of {name} for a bundle with ML-DSA roots"),
    }
}

/// Returns the warning for ML-DSA entries that federate with this trust domain, if its bundle has no ML-DSA root.
pub fn missing_ml_dsa_warning(domain: &wire::Domain) -> Option<String> {
    domain.lacks_ml_dsa_root.then(|| {
        format!(
            "the bundle of {} has no ML-DSA root, so workloads cannot verify its ML-DSA SVIDs, and those that require \
             post-quantum receive none of its roots. To fix this: {}",
            domain.trust_domain,
            missing_ml_dsa_fix(domain)
        )
    })
}

/// Warns about SPIFFE IDs from other trust domains. Used for searches that only cover the cluster's own trust domain.
pub async fn warn_about_foreign_ids(channel: Channel, ids: &[Option<&str>]) {
    let ids: Vec<_> = ids
        .iter()
        .filter_map(|id| SpiffeId::parse((*id)?).ok())
        .collect();
    if ids.is_empty() {
        return;
    }
    let Ok(own) = fetch_bundle(channel)
        .await
        .map(|bundle| bundle.trust_domain)
    else {
        return;
    };
    for id in ids.iter().filter(|id| !id.is_member_of(&own)) {
        print_note(&format!(
            "warning: {id} is not in the cluster's trust domain: did you mean spiffe://{own}{}?",
            id.path()
        ));
    }
}

/// Lists the federated trust domains and bundle endpoint clients, if there are any.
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
