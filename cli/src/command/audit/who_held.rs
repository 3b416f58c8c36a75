//! `audit who-held`: lists the SVIDs of an identity that were valid at a given time, and their holders.

use std::time::Duration;

use ca_server::state::DECISION_DENIED;
use clap::Args;
use mintmark_consensus::store::erased::LOST_LEAF_ACTION;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::audit::v1 as wire;
use serde::Serialize;

use super::Client;
use super::search::{DateOrAge, search_leaves};
use crate::consistency::{Consistency, ConsistencyArgs};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{TableRow, print_note};
use crate::time_format::format_unix_millis;

const ISSUANCE_ACTIONS: [&str; 2] = ["x509.issue", "jwt.issue"];
/// The actor recorded for unauthenticated callers.
const ANONYMOUS_ACTOR: &str = "nobody";
/// Maximum number of events to search for the first issued SVID.
const REFUSALS_MAX: u64 = 1000;
/// Very few SVIDs have a longer TTL.
const LONGEST_EXPECTED_TTL: Duration = Duration::from_secs(30 * 86_400);

#[derive(Debug, Args)]
pub struct WhoHeldArgs {
    /// Identity to look up.
    #[arg(value_name = "SPIFFE_ID")]
    spiffe_id: SpiffeId,
    /// Point in time, such as 24h (ago), 2027-01-31 or 2027-01-31T18:00:00Z (default: now).
    #[arg(long, value_name = "TIME")]
    at: Option<DateOrAge>,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

/// An issued SVID and its holder.
#[derive(Debug, Serialize)]
struct HeldSvid {
    kind: String,
    /// The agent that received the SVID, either for a workload or for itself.
    holder: String,
    entry_id: String,
    /// The certificate's serial number. JWTs have none.
    serial: String,
    issued_at: String,
    expires_at: String,
    leaf: u64,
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
            serial: hex::encode_upper(issuance.serial),
            issued_at: format_unix_millis(leaf.time_ms),
            expires_at: format_unix_millis(issuance.not_after_ms),
            leaf: leaf.index,
        })
    }
}

impl TableRow for HeldSvid {
    fn column_titles(wide: bool) -> Vec<&'static str> {
        let mut titles = vec!["KIND", "HOLDER", "ISSUED", "UNTIL", "LEAF"];
        if wide {
            titles.extend(["SERIAL", "ENTRY"]);
        }
        titles
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let mut cells = vec![
            self.kind.clone(),
            self.holder.clone(),
            self.issued_at.clone(),
            self.expires_at.clone(),
            self.leaf.to_string(),
        ];
        if wide {
            cells.extend([self.serial.clone(), self.entry_id.clone()]);
        }
        cells
    }
}

pub async fn run(client: Client, args: &WhoHeldArgs, context: &Context) -> Result<(), Failure> {
    let now = context.now();
    let at = args.at.map_or(now, |at| at.resolve(now));
    let query = wire::SearchRequest {
        spiffe_id: args.spiffe_id.to_string(),
        held_at_ms: at.unix_millis(),
        ..wire::SearchRequest::default()
    };
    let mut held = Vec::new();
    let wanted = args.spiffe_id.to_string();
    let keep = |leaf: wire::Leaf| {
        // Events about an agent also include the SVIDs it received for workloads.
        if leaf.subject == wanted {
            held.extend(HeldSvid::of(leaf));
        }
        Ok(())
    };
    let consistency = args.consistency.consistency;
    search_leaves(client.clone(), query, consistency, keep).await?;
    context.output.print_list(&held, "SVIDs")?;
    if held.iter().any(|one| one.holder == ANONYMOUS_ACTOR) {
        print_note(
            "Nobody with an SVID of their own held it: it was issued for a token, such as that of a CI job. `mintmark audit list \
             --action token.exchange` shows whose.",
        );
    }
    if held.is_empty() && !is_named(client.clone(), &wanted, consistency).await? {
        print_note(&format!(
            "The log does not name {wanted} at all. `mintmark entry list` shows the IDs that there are."
        ));
    }
    if lacks_text(client, at, consistency).await? {
        print_note(
            "Some leaves from the 30 days before that time have been erased or lost, so an SVID that was issued then may be missing here. Look \
             for it in an older copy or export of the log.",
        );
    }
    if at > now {
        print_note("this time is in the future: more SVIDs may be issued before then");
    }
    Ok(())
}

/// Returns true if any event refers to this ID.
async fn is_named(client: Client, id: &str, consistency: Consistency) -> Result<bool, Failure> {
    let query = wire::SearchRequest {
        spiffe_id: id.to_owned(),
        limit: 1,
        ..wire::SearchRequest::default()
    };
    let mut is_named = false;
    search_leaves(client, query, consistency, |_| {
        is_named = true;
        Ok(())
    })
    .await?;
    Ok(is_named)
}

/// Returns true if erased or lost events could hide SVIDs that were issued before `at` and still valid then.
async fn lacks_text(
    client: Client,
    at: Timestamp,
    consistency: Consistency,
) -> Result<bool, Failure> {
    let mut lacks = false;
    // Events are erased oldest first, so checking the first issued SVID is enough. Denials have their own retention
    // period, and any event may be lost.
    for actions in [&ISSUANCE_ACTIONS[..], &[LOST_LEAF_ACTION]] {
        let query = wire::SearchRequest {
            actions: actions.iter().copied().map(str::to_owned).collect(),
            since_ms: at.saturating_sub(LONGEST_EXPECTED_TTL).unix_millis(),
            until_ms: at.unix_millis(),
            limit: REFUSALS_MAX,
            ..wire::SearchRequest::default()
        };
        let mut is_seen = false;
        search_leaves(client.clone(), query, consistency, |leaf| {
            if !is_seen && leaf.decision != DECISION_DENIED {
                is_seen = true;
                lacks |= !leaf.erased_sha256.is_empty();
            }
            Ok(())
        })
        .await?;
    }
    Ok(lacks)
}
