//! The `issuers` section.

use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::failure::Failure;
use mintmark_governance::id_token::ProviderKeys;
use mintmark_governance::token_issuer::TokenIssuer;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use mintmark_runtime::http::address::WebAddress;
use sha2::{Digest as _, Sha256};
use tonic::transport::Channel;

use super::files::Declared;
use super::invalid;
use super::plan::{Action, Change, Kind, Names, Plan, Target, Values, Verb};
use crate::command::issuer::{IssuerDocument, platform_name};

pub async fn fetch(channel: Channel) -> Result<Vec<wire::TokenIssuer>, Failure> {
    let mut client = ExchangeClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let call = client.list_issuers(wire::ListIssuersRequest {});
    Ok(send_request("list the issuers", call).await?.issuers)
}

pub async fn plan(
    declared: Declared<IssuerDocument>,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    if declared.is_empty() && !target.surveys(Kind::Issuers) {
        return Ok(());
    }
    let existing = fetch(target.channel.clone()).await?;
    let mut names = Names::default();
    for (file, document) in declared {
        let mut new = document.to_wire().map_err(|failure| {
            let keys = "only github and gitlab have a default `platform` and `url`, and only `platform: other` takes claims";
            invalid(&file, format!("{}: {keys}", failure.message()))
        })?;
        let name = new.name.clone();
        complete(&mut new, &target.trust_domain)
            .map_err(|why| invalid(&file, format!("issuer {name}: {why}")))?;
        names.insert(&name, &file)?;
        for warning in crate::command::issuer::issuer_warnings(&new) {
            mintmark_client::notice::print_note(&format!("warning: {warning}"));
        }
        let old = existing.iter().find(|one| one.name == name);
        let compared = (old.map(values), values(&new));
        let request = wire::PutIssuerRequest {
            issuer: Some(new),
            replace: old.is_some(),
        };
        plan.put(
            Kind::Issuers,
            &name,
            compared,
            Action::PutIssuer(Box::new(request)),
        );
    }
    let unlisted = existing.iter().filter(|one| !names.contains(&one.name));
    let deletions = unlisted
        .map(|one| Change::new(Kind::Issuers, Verb::Delete, &one.name, Action::RemoveIssuer));
    plan.prune_exclusive(
        Kind::Issuers,
        deletions.collect(),
        existing.len(),
        &target.ownership,
    );
    Ok(())
}

/// Normalizes an issuer to the form that servers return, and validates it.
fn complete(issuer: &mut wire::TokenIssuer, trust_domain: &TrustDomain) -> Result<(), String> {
    if issuer.audience.is_empty() {
        issuer.audience = format!("mintmark:{trust_domain}");
    }
    for claims in [&mut issuer.owner_claims, &mut issuer.claims] {
        claims.sort();
        claims.dedup();
    }
    let parsed = TokenIssuer::try_from(&*issuer).map_err(|error| error.full_message())?;
    parsed.validate().map_err(|error| error.to_string())?;
    if issuer.keys.is_empty() {
        let address = issuer.url.parse::<WebAddress>();
        return address
            .map(drop)
            .map_err(|problem| format!("`url` {problem}"));
    }
    let keys = ProviderKeys::parse(&issuer.keys);
    keys.map(drop)
        .map_err(|problem| format!("invalid keys: {problem}"))
}

pub fn values(issuer: &wire::TokenIssuer) -> Values {
    // Reformatting a key set is not a change.
    let keys = match serde_json::from_slice::<serde_json::Value>(&issuer.keys) {
        Ok(json) => format!("sha256:{}", hex::encode(Sha256::digest(json.to_string()))),
        Err(_) => "published".to_owned(),
    };
    vec![
        ("name", issuer.name.clone()),
        ("platform", platform_name(issuer).to_owned()),
        ("url", issuer.url.clone()),
        ("audience", issuer.audience.clone()),
        ("keys", keys),
        ("owner_claims", issuer.owner_claims.join(" ")),
        ("claims", issuer.claims.join(" ")),
    ]
}
