//! Lists join tokens. The state stores only token hashes. The ID of the agent that used a token is omitted, because it
//! contains the token.

use mintmark_access::{Caller, Permit};
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::state::v1::JoinToken;
use mintmark_state::State;

use crate::request::RequestGuard;
use crate::request::error::ApiError;
use crate::services::filter::PageRequest;

/// Returns the next page of unexpired tokens that are visible to the caller, ordered by hash.
pub(super) async fn list(
    guard: &RequestGuard,
    caller: &Caller,
    permit: &Permit,
    request: &wire::ListJoinTokensRequest,
) -> Result<wire::ListJoinTokensResponse, ApiError> {
    let page = PageRequest::from_wire(request.page_size, &request.page_token)?;
    let after = match page.after.as_str() {
        "" => None,
        text => Some(
            <[u8; 32] as hex::FromHex>::from_hex(text)
                .map_err(|_| ApiError::invalid("page_token", "was not issued by this server"))?,
        ),
    };
    let now_ms = guard.host.clock.now().unix_millis();
    let read = |state: &State| {
        let view = permit.view(state);
        let all = state.join_tokens_after(after.as_ref());
        let mut shown =
            all.filter(|token| token.expires_at_ms > now_ms && view.shows_join_token(token));
        let tokens = shown.by_ref().take(page.size);
        let tokens: Vec<_> = tokens.map(|token| describe(state, token)).collect();
        let last = tokens.last().filter(|_| shown.next().is_some());
        let next = last.map(|last| hex::encode(&last.token_sha256));
        wire::ListJoinTokensResponse {
            next_page_token: next.unwrap_or_default(),
            tokens,
        }
    };
    Ok(guard.read_with_query_slot(caller, read).await)
}

fn describe(state: &State, token: &JoinToken) -> wire::JoinTokenInfo {
    let for_server = state.is_server_token(token);
    wire::JoinTokenInfo {
        token_sha256: token.token_sha256.clone(),
        for_server,
        non_voter: token.non_voter,
        node_alias: match for_server {
            true => String::new(),
            false => token.alias_spiffe_id.clone(),
        },
        created_by: token.created_by.clone(),
        created_at_ms: token.created_at_ms,
        expires_at_ms: token.expires_at_ms,
        used: !token.consumed_by_spki_sha256.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_proto::mintmark::cluster::v1::cluster_server::Cluster as _;
    use mintmark_proto::mintmark::raft::v1::{CreateJoinToken, command};

    use super::*;
    use crate::testing::{START_TIME, TestServer, local_request};

    #[tokio::test(start_paused = true)]
    async fn pages_cover_every_token_once_and_contain_no_secret() {
        let server = TestServer::new().await;
        for byte in 1..=4 {
            let token = JoinToken {
                token_sha256: vec![byte; 32],
                expires_at_ms: START_TIME.unix_millis() + 600_000,
                ..JoinToken::default()
            };
            let body = CreateJoinToken {
                token: Some(token),
                alias_entry: None,
            };
            server.apply(command::Body::CreateJoinToken(body)).await;
        }
        server.join("a-secret", &[]).await;
        let service = server.services.cluster.clone();
        let (mut tokens, mut page_token) = (Vec::new(), String::new());
        for is_last in [false, false, true] {
            let asked = wire::ListJoinTokensRequest {
                page_size: 2,
                page_token,
            };
            let page = service.list_join_tokens(local_request(asked)).await;
            let page = page.unwrap().into_inner();
            assert_eq!(page.next_page_token.is_empty(), is_last);
            page_token = page.next_page_token;
            tokens.extend(page.tokens);
        }
        assert!(tokens.is_sorted_by(|a, b| a.token_sha256 < b.token_sha256));
        assert_eq!(tokens.len(), 5);
        assert_eq!(tokens.iter().filter(|token| token.used).count(), 1);
        assert!(!format!("{tokens:?}").contains("a-secret"));
    }
}
