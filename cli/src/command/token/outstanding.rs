//! `mintmark token list`, `show` and `delete`.
//!
//! A token's ID is its SHA-256 hash, as in the audit log. Tokens passed on the command line are hashed locally, so they
//! are never sent to the server or echoed in messages.

use mintmark_cli_common::agent_presence::strip_trust_domain;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::join_token::token_id;
use mintmark_cli_common::output::{Record, print_error};
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::short_ids::{is_partial_id, matches_partial_id, resolve_unique_id};
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_records::leaf::join_token_leaf_subject;
use sha2::{Digest as _, Sha256};
use tonic::transport::Channel;

const ID_PREFIX: &str = "sha256:";

fn id_of(token: &wire::JoinTokenInfo) -> String {
    join_token_leaf_subject(&token.token_sha256)
}

fn describe(token: &wire::JoinTokenInfo, state: &str) -> Record {
    let time = |millis| Timestamp::from_unix_millis(millis).floor_to_second();
    let (created, expires) = (time(token.created_at_ms), time(token.expires_at_ms));
    let kind = match (token.for_server, token.non_voter) {
        (false, _) => "agent",
        (true, false) => "server",
        (true, true) => "non-voter",
    };
    record! {
        "id": id_of(token) => column("ID"), short_ids;
        "kind": kind => column("KIND");
        "state": state => column("STATE");
        "spiffe_id": token.node_alias => omit_empty, column("NODE ALIAS"), or("-");
        _: created => wide("CREATED");
        "created_by": token.created_by => omit_empty, wide("CREATED BY"), or("-"), names;
        "created_at": created.unix_secs();
        "expires_at": expires.unix_secs() => column("EXPIRES"), text(expires.to_string());
    }
}

async fn fetch_tokens(channel: Channel) -> Result<Vec<wire::JoinTokenInfo>, Failure> {
    let mut client = ClusterClient::new(channel);
    fetch_all(async |page_token| {
        let call = client.list_join_tokens(wire::ListJoinTokensRequest {
            page_size: 0,
            page_token,
        });
        let page = send_request("list the join tokens", call).await?;
        Ok((page.tokens, page.next_page_token))
    })
    .await
}

pub async fn list(channel: Channel, context: &Context) -> Result<(), Failure> {
    let mut tokens = fetch_tokens(channel).await?;
    tokens.sort_by_key(|token| token.expires_at_ms / 1_000);
    resource::print_list(describe_all(&tokens), "join tokens", context).await
}

fn describe_all(tokens: &[wire::JoinTokenInfo]) -> Vec<Record> {
    let records = tokens
        .iter()
        .map(|token| describe(token, if token.used { "used" } else { "unused" }));
    records.collect()
}

pub async fn show(channel: Channel, input: &str, context: &Context) -> Result<(), Failure> {
    let tokens = fetch_tokens(channel).await?;
    let hash = resolve(input, &tokens)?;
    // The input may be the token itself, so the error must not repeat it.
    if !tokens.iter().any(|token| token.token_sha256 == hash) {
        let failure = Failure::new(code::ITEM_NOT_FOUND, "the join token was not found");
        return Err(failure.with_next_step("find it with `mintmark token list`"));
    }
    let id = join_token_leaf_subject(&hash);
    resource::show(describe_all(&tokens), &id, "token", context).await
}

/// Returns the hash that `input` stands for: that of a whole or partial ID or a node alias, or else of `input` as a token.
fn resolve(input: &str, known: &[wire::JoinTokenInfo]) -> Result<Vec<u8>, Failure> {
    let digits = input.strip_prefix(ID_PREFIX).unwrap_or(input);
    let as_token = token_id(input);
    let ids: Vec<String> = known.iter().map(id_of).collect();
    let ids = ids.iter().map(String::as_str);
    let is_meant = |id: &&str| {
        let whole = id.trim_start_matches(ID_PREFIX);
        whole == digits || is_partial_id(digits) && matches_partial_id(whole, digits)
    };
    let candidates: Vec<&str> = if ids.clone().any(|id| id == as_token) {
        vec![&as_token]
    } else {
        let path = input.trim_start_matches('/');
        let is_alias = |alias: &str| {
            !alias.is_empty() && (alias == input || strip_trust_domain(alias) == path)
        };
        let tokens = ids.zip(known);
        let meant = tokens.filter(|(id, token)| is_meant(id) || is_alias(&token.node_alias));
        meant.map(|(id, _)| id).collect()
    };
    let id = resolve_unique_id(input, &candidates)?;
    let hash = id.strip_prefix(ID_PREFIX).map(hex::decode);
    let hash = hash.and_then(Result::ok).filter(|hash| hash.len() == 32);
    Ok(hash.unwrap_or_else(|| Sha256::digest(input).to_vec()))
}

/// Attempts to revoke every token, so that a used or expired token does not prevent the others from being revoked.
pub async fn revoke(channel: Channel, inputs: &[String], context: &Context) -> Result<(), Failure> {
    let mut known = fetch_tokens(channel.clone()).await?;
    let mut client = ClusterClient::new(channel);
    let (mut revoked, mut failures) = (Vec::new(), Vec::new());
    for input in inputs {
        let outcome = async {
            let token_sha256 = resolve(input, &known)?;
            let id = join_token_leaf_subject(&token_sha256);
            let asked = wire::RevokeJoinTokenRequest { token_sha256 };
            let call = async |asked| client.revoke_join_token(asked).await;
            send_with_approval(context, "revoke the token", asked, call).await?;
            Ok::<_, Failure>(id)
        };
        match Box::pin(outcome).await {
            Ok(id) => revoked.push(id),
            Err(failure) => failures.push(failure),
        }
    }
    known.retain(|token| revoked.contains(&id_of(token)));
    if !known.is_empty() {
        let records = known.iter().map(|token| describe(token, "revoked"));
        context.output.print_records(records, "revoked tokens")?;
    }
    let last = failures.pop();
    for failure in failures {
        print_error(&failure.to_string());
    }
    last.map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn a_token_is_named_by_its_id_a_part_of_it_or_its_value() {
        let token = "0197a3c4-5d6e-8001-92ab-1234deadbeef";
        let hash = Sha256::digest(token).to_vec();
        let tokens = [hash.clone(), vec![0xab; 32]].map(|token_sha256| wire::JoinTokenInfo {
            token_sha256,
            ..wire::JoinTokenInfo::default()
        });
        let digits = hex::encode(&hash);
        let (start, end) = (digits.get(..8).unwrap(), digits.get(56..).unwrap());
        let shortened = format!("sha256:…{end}");
        for input in [token, &token_id(token), &digits, start, end, &shortened] {
            assert_eq!(resolve(input, &tokens).unwrap(), hash, "{input}");
        }
        assert_eq!(resolve(token, &[]).unwrap(), hash);
        assert_eq!(resolve(&token_id(token), &[]).unwrap(), hash);
    }
}
