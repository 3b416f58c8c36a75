//! Lists upcoming expirations and their impact, for `mintmark expiring` and the console.
//!
//! Items that are being renewed automatically are omitted, so the list only shows items that may need attention. Items
//! that the operator is not authorized to view are also omitted, and a note indicates this.

use std::time::Duration;

use mintmark_client::BoxFuture;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::grants::list_grants;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use mintmark_proto::mintmark::signin::v1::ListKeysRequest;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::state::v1::AuthorityState;
use tonic::transport::Channel;

use crate::output::Record;
use crate::record;

/// How long expired items stay in the list, in case they are still needed.
const RECENTLY_EXPIRED_WINDOW: Duration = Duration::from_secs(86_400);
/// An authority is rotated when one sixth of its lifetime remains, and is considered overdue when less than one eighth
/// remains.
const OVERDUE_LIFETIME_DIVISOR: i64 = 8;

/// An item with an expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringItem {
    pub kind: &'static str,
    /// Display name.
    pub name: String,
    /// ID to use in commands.
    pub id: String,
    pub expires_at: String,
    /// The impact of the expiry.
    pub then: &'static str,
    pub end: Timestamp,
}

impl ExpiringItem {
    pub fn describe(&self) -> Record {
        record! {
            "kind": self.kind => column("KIND");
            "name": self.name => column("NAME");
            "id": self.id => wide("ID"), short_ids;
            "expires_at": self.expires_at => column("EXPIRES");
            "then": self.then => column("THEN");
        }
    }

    fn new(
        kind: &'static str,
        name: String,
        id: String,
        end: Timestamp,
        then: &'static str,
    ) -> Self {
        Self {
            kind,
            name,
            id,
            expires_at: end.floor_to_second().to_string(),
            then,
            end,
        }
    }
}

/// The upcoming expirations visible to an operator.
#[derive(Debug, Default)]
pub struct ExpiringItems {
    /// Sorted by expiry, earliest first.
    pub items: Vec<ExpiringItem>,
    /// Whether some items are hidden from this operator.
    pub is_partial: bool,
}

/// Lists the next `limit` expirations.
pub fn list_expiring(
    channel: &Channel,
    limit: u32,
    consistency: Consistency,
    now: Timestamp,
) -> BoxFuture<'_, Result<ExpiringItems, Failure>> {
    Box::pin(async move {
        let since = now.saturating_sub(RECENTLY_EXPIRED_WINDOW);
        let (scoped, authorities, grants, keys) = tokio::join!(
            Box::pin(scoped(channel, limit, since, consistency)),
            Box::pin(authorities(channel, now, consistency)),
            Box::pin(grants(channel, now, consistency)),
            Box::pin(api_keys(channel)),
        );
        let mut found = ExpiringItems {
            items: scoped?,
            is_partial: false,
        };
        for part in [authorities, grants, keys] {
            match part {
                Ok(items) => found.items.extend(items),
                Err(failure) if failure.exit() == Exit::Denied => found.is_partial = true,
                Err(failure) => return Err(failure),
            }
        }
        Ok(earliest(found, limit, since))
    })
}

/// Like [`list_expiring`], for an operator who is known to lack cluster-wide access.
pub async fn list_expiring_in_scope(
    channel: &Channel,
    limit: u32,
    consistency: Consistency,
    now: Timestamp,
) -> Result<ExpiringItems, Failure> {
    let since = now.saturating_sub(RECENTLY_EXPIRED_WINDOW);
    let found = ExpiringItems {
        items: scoped(channel, limit, since, consistency).await?,
        is_partial: true,
    };
    Ok(earliest(found, limit, since))
}

fn earliest(mut found: ExpiringItems, limit: u32, since: Timestamp) -> ExpiringItems {
    let items = &mut found.items;
    items.retain(|one| one.end >= since);
    items.sort_by(|one, other| (one.end, &one.id).cmp(&(other.end, &other.id)));
    items.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    found
}

/// Lists the expiring items that belong to scopes.
async fn scoped(
    channel: &Channel,
    limit: u32,
    since: Timestamp,
    consistency: Consistency,
) -> Result<Vec<ExpiringItem>, Failure> {
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let asked = wire::ListExpiringRequest {
        since_ms: since.unix_millis(),
        limit,
    };
    let answer = consistency
        .send_request("list the expirations", asked, |asked| {
            client.list_expiring(asked)
        })
        .await?;
    Ok(answer.items.into_iter().map(from_wire).collect())
}

fn from_wire(item: wire::Expiring) -> ExpiringItem {
    let end = Timestamp::from_unix_millis(item.ends_at_ms);
    let name = match item.spiffe_id.is_empty() {
        true => item.id.clone(),
        false => item.spiffe_id,
    };
    let (kind, then) = match item.kind.as_str() {
        "entry" => ("entry", "its workloads lose the identity"),
        "agent" => (
            "agent",
            "its workloads get no new SVIDs: the agent has not renewed its own SVID. Check that it is running",
        ),
        "join-token" if name.ends_with("/spire/server") => {
            ("join token", "no server can join the cluster with it")
        }
        "join-token" => ("join token", "no node can join with it"),
        _ => ("other", ""),
    };
    ExpiringItem::new(kind, name, item.id, end, then)
}

/// Lists authorities that are overdue for rotation, and the upstream certificates of active authorities.
async fn authorities(
    channel: &Channel,
    now: Timestamp,
    consistency: Consistency,
) -> Result<Vec<ExpiringItem>, Failure> {
    let mut client =
        ClusterClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let asked = wire::ListAuthoritiesRequest {};
    let listed = consistency
        .send_request("list authorities", asked, |asked| {
            client.list_authorities(asked)
        })
        .await?;
    let mut found = Vec::new();
    let active = listed.authorities.iter();
    for authority in active.filter(|one| one.state() == AuthorityState::Active) {
        let life = authority
            .not_after_ms
            .saturating_sub(authority.not_before_ms);
        let left = authority.not_after_ms.saturating_sub(now.unix_millis());
        if left < life / OVERDUE_LIFETIME_DIVISOR {
            let end = Timestamp::from_unix_millis(authority.not_after_ms);
            let then = "issuance stops: run `mintmark doctor` to see what blocks the rotation";
            let id = authority.id.clone();
            found.push(ExpiringItem::new("authority", id.clone(), id, end, then));
        }
        let above = authority.upstream_chain.iter();
        let above = above.filter_map(|der| CaCertificate::parse(der).ok());
        // The chain expires as soon as any of its certificates does.
        if let Some(first) = above.min_by_key(|one| one.validity().not_after) {
            let then = "SVIDs that chain to it are no longer trusted: replace it and its files before then";
            let end = first.validity().not_after;
            let name = format!("above {}", authority.id);
            found.push(ExpiringItem::new(
                "upstream authority",
                name,
                authority.id.clone(),
                end,
                then,
            ));
        }
    }
    Ok(found)
}

async fn grants(
    channel: &Channel,
    now: Timestamp,
    consistency: Consistency,
) -> Result<Vec<ExpiringItem>, Failure> {
    let mut client =
        GovernanceClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let grants = list_grants(&mut client, consistency).await?;
    let ending = grants.into_iter().filter_map(|grant| {
        let ends = [
            (grant.until, "the role expires"),
            (
                grant.review_by,
                "the role expires unless the grant is confirmed",
            ),
        ];
        let ends = ends
            .into_iter()
            .filter_map(|(end, then)| Some((end?, then)));
        let (end, then) = ends.min_by_key(|(end, _)| *end)?;
        let who: Vec<String> = grant.who.iter().map(ToString::to_string).collect();
        let name = format!("{} in {} for {}", grant.role, grant.scope, who.join(" "));
        (end > now).then(|| ExpiringItem::new("grant", name, grant.id.to_string(), end, then))
    });
    Ok(ending.collect())
}

async fn api_keys(channel: &Channel) -> Result<Vec<ExpiringItem>, Failure> {
    let mut client =
        SignInClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let listed = send_request("list the keys", client.list_keys(ListKeysRequest {})).await?;
    let ending = listed.keys.into_iter().filter_map(|key| {
        // The key works as long as any of its secrets is valid.
        let last = key.until_ms.iter().max()?;
        let end = Timestamp::from_unix_millis(*last);
        let then = "the tool can no longer sign in: rotate the key before then";
        Some(ExpiringItem::new("API key", key.label, key.id, end, then))
    });
    Ok(ending.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thing_without_a_name_is_called_by_its_id() {
        let item = |kind: &str, spiffe_id: &str| {
            from_wire(wire::Expiring {
                kind: kind.to_owned(),
                id: "sha256:07".to_owned(),
                spiffe_id: spiffe_id.to_owned(),
                ends_at_ms: 1_500,
            })
        };
        let nameless = item("join-token", "");
        assert_eq!(
            (nameless.name.as_str(), nameless.kind),
            ("sha256:07", "join token")
        );
        assert_eq!(nameless.expires_at, "1970-01-01T00:00:01Z");
        assert_eq!(
            item("entry", "spiffe://example.org/web").name,
            "spiffe://example.org/web"
        );
        assert_eq!(item("of a newer release", "").kind, "other");
    }
}
