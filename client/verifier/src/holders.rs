//! Finds the SVIDs of an identity that were valid at a given time, and their holders.

use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_events::query::{ISSUE_ACTIONS, LONGEST_EXPECTED_TTL_MS};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::erased::LOST_LEAF_ACTION;
use mintmark_records::leaf::DECISION_DENIED;

use crate::search::{search_leaves, search_leaves_with_notice};
use crate::server::{Client, fetch_log_info};

/// Maximum number of events to examine when searching for the first issued SVID.
const REFUSALS_MAX: u64 = 1000;

/// An issued SVID and its holder.
#[derive(Debug)]
pub struct HeldSvid {
    pub kind: String,
    /// The agent that received the SVID, either for a workload or for itself.
    pub holder: String,
    pub entry_id: String,
    /// The certificate's serial number. JWTs have none.
    pub serial: Vec<u8>,
    pub issued_at_ms: i64,
    pub expires_at_ms: i64,
    pub leaf: u64,
}

impl HeldSvid {
    fn of(leaf: wire::Leaf) -> Option<Self> {
        let issuance = leaf.issuance?;
        let holder = if issuance.agent.is_empty() {
            leaf.actor
        } else {
            issuance.agent
        };
        Some(Self {
            kind: issuance.kind,
            holder,
            entry_id: issuance.entry_id,
            serial: issuance.serial,
            issued_at_ms: leaf.time_ms,
            expires_at_ms: issuance.not_after_ms,
            leaf: leaf.index,
        })
    }
}

/// Lists the SVIDs of `id` that were valid at `at`. See [`search_leaves_with_notice`] for `before_full_scan`.
pub async fn find_held_svids(
    client: Client,
    id: &str,
    at: Timestamp,
    consistency: Consistency,
    before_full_scan: fn(),
) -> Result<(Vec<HeldSvid>, Vec<wire::Gap>), Failure> {
    let query = wire::SearchRequest {
        spiffe_id: id.to_owned(),
        held_at_ms: at.unix_millis(),
        ..wire::SearchRequest::default()
    };
    let mut held = Vec::new();
    let keep = |leaf: wire::Leaf| {
        // Events about an agent also include the SVIDs it received for workloads.
        if leaf.subject == id {
            held.extend(HeldSvid::of(leaf));
        }
        Ok(())
    };
    let gaps =
        search_leaves_with_notice(client, query, consistency, before_full_scan, keep).await?;
    Ok((held, gaps))
}

/// Returns true if any event refers to this ID, or if events have left the servers: a hint does not justify a scan
/// of the whole archive.
pub async fn may_be_named(
    client: Client,
    id: &str,
    consistency: Consistency,
) -> Result<bool, Failure> {
    if fetch_log_info(&client, consistency).await?.first_local > 0 {
        return Ok(true);
    }
    let query = wire::SearchRequest {
        spiffe_id: id.to_owned(),
        limit: 1,
        ..wire::SearchRequest::default()
    };
    let mut is_named = false;
    let gaps = search_leaves(client, query, consistency, |_| {
        is_named = true;
        Ok(())
    })
    .await?;
    Ok(is_named || !gaps.is_empty())
}

/// Returns true if the result may be missing SVIDs that were issued before `at` and still valid at that time, because
/// their events were erased or lost. Servers before release 0.6 do not report these as gaps.
pub async fn may_be_incomplete(
    client: Client,
    at: Timestamp,
    consistency: Consistency,
) -> Result<bool, Failure> {
    let mut is_incomplete = false;
    let info = fetch_log_info(&client, consistency).await?;
    // Avoid scanning an archive that has neither erased nor lost events.
    let local_only = info.archive_erased_end <= info.first_available;
    // Events are erased oldest first, so checking the first issued SVID is enough. Denials have their own retention
    // period, and any event may be lost.
    for actions in [&ISSUE_ACTIONS[..], &[LOST_LEAF_ACTION]] {
        let query = wire::SearchRequest {
            actions: actions.iter().copied().map(str::to_owned).collect(),
            since_ms: at.unix_millis().saturating_sub(LONGEST_EXPECTED_TTL_MS),
            until_ms: at.unix_millis(),
            limit: REFUSALS_MAX,
            local_only,
            ..wire::SearchRequest::default()
        };
        let (mut is_seen, mut examined) = (false, 0_u64);
        search_leaves(client.clone(), query, consistency, |leaf| {
            examined = examined.saturating_add(1);
            if !is_seen && leaf.decision != DECISION_DENIED {
                is_seen = true;
                is_incomplete |= !leaf.erased_sha256.is_empty();
            }
            Ok(())
        })
        .await?;
        // The result consisted entirely of denials, so the search never reached the first issued SVID.
        is_incomplete |= !is_seen && examined == REFUSALS_MAX;
    }
    Ok(is_incomplete)
}
