//! Verifies the log of a running server, from its first available event.
//!
//! Hashes replace the dropped events. They must lead to the signed root, and a later event must record the drop.
//! Hashes also replace accepted losses, and a consistency proof then authenticates the events before each loss.

use mintmark_client::BoxFuture;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1 as wire;
use mintmark_records::erased::{is_erased, is_lost_leaf_placeholder, stored_hash};
use mintmark_tlog::checked_tiles::edge_tiles;
use mintmark_tlog::checkpoint::Checkpoint;
use mintmark_tlog::note::NoteVerifier;
use mintmark_tlog::prefix::TreePrefix;
use mintmark_tlog::tree::{Frontier, Hash};

use crate::dropped::{describe_drop, is_dropped, recorded_boundary};
use crate::gaps::{LostEvents, is_damaged_object};
use crate::leaf;
use crate::log_key::parse_verifier_key;
use crate::log_source::LogSource;
use crate::server::Client;
use crate::signed_log::SignedLog;
use crate::witness_quorum::{Cosigner, WitnessQuorum};

/// How often to restart a verification because the cluster dropped events during it.
const RESTARTS_MAX: u32 = 3;

/// A server's log whose leaves match its checkpoint and its replicated state.
#[derive(Debug)]
pub struct VerifiedServerLog {
    pub origin: String,
    pub vkey: String,
    /// False if the key came from the server itself.
    pub vkey_given: bool,
    /// The size of the tree, including dropped events.
    pub leaves: u64,
    /// Earlier events were dropped.
    pub first_available: u64,
    /// Number of leaves for which only the hash could be verified, because they are erased or lost.
    pub only_hashes: u64,
    /// Number of leaves lost to disk corruption.
    pub lost: u64,
    /// Number of leaves from a newer release, which were verified but decoded only in part.
    pub newer: u64,
    /// The accepted losses, which were not checked.
    pub skipped: Vec<LostEvents>,
    pub root: Hash,
    pub checkpoint_size: u64,
    pub witnesses: Option<Vec<Cosigner>>,
}

/// Recomputes the tree from all leaves, and checks it against the signed checkpoint and the root reported by the
/// server.
pub fn verify_server_log(
    client: Client,
    vkey: Option<String>,
    quorum: &WitnessQuorum,
    consistency: Consistency,
) -> BoxFuture<'_, Result<VerifiedServerLog, Failure>> {
    Box::pin(async move {
        let mut restarts = 0;
        loop {
            match verify_once(client.clone(), vkey.clone(), quorum, consistency).await {
                Err(failure) if is_dropped(&failure) && restarts < RESTARTS_MAX => restarts += 1,
                verified => return verified,
            }
        }
    })
}

async fn verify_once(
    mut client: Client,
    vkey: Option<String>,
    quorum: &WitnessQuorum,
    consistency: Consistency,
) -> Result<VerifiedServerLog, Failure> {
    let request = wire::GetCheckpointRequest {};
    let checkpoint = consistency
        .send_request("get the checkpoint", request, |request| {
            client.get_checkpoint(request)
        })
        .await?;
    // Query the log info after fetching the checkpoint, and from the same server, so that the reported log is at least
    // as long and as recent as the checkpoint.
    let info = send_request(
        "read the log",
        client.get_log_info(wire::GetLogInfoRequest {}),
    )
    .await?;
    let vkey = vkey.or_else(|| quorum.log_key().map(ToString::to_string));
    let vkey_given = vkey.is_some();
    let vkey = vkey.unwrap_or_else(|| info.vkey.clone());
    let verifier = parse_verifier_key(&vkey)?;
    let signed = Checkpoint::open(&checkpoint.note, &verifier)
        .map_err(|e| broken("the checkpoint does not verify").with_cause(&e))?;
    if signed.origin != info.origin {
        return Err(
            broken("the checkpoint belongs to a different log").with_reason(format!(
                "it belongs to {}, but the server writes {}",
                signed.origin, info.origin
            )),
        );
    }
    let witnesses = quorum.check(&checkpoint.note, &verifier)?;
    let rebuilt = rebuild(client, &info, &signed, &verifier).await?;
    rebuilt.compare("the server's replicated state", &info.root)?;
    rebuilt.check_drop_is_recorded(info.first_available)?;
    let tree = &rebuilt.leaves;
    Ok(VerifiedServerLog {
        origin: info.origin,
        vkey,
        vkey_given,
        leaves: tree.size(),
        first_available: info.first_available,
        only_hashes: rebuilt.only_hashes,
        lost: rebuilt.lost,
        newer: rebuilt.newer,
        skipped: rebuilt.skipped,
        root: tree.root(),
        checkpoint_size: signed.size,
        witnesses,
    })
}

/// Two Merkle trees, computed from the leaves and from their stored hashes respectively.
#[derive(Default)]
struct RebuiltTrees {
    leaves: Frontier,
    recorded: Frontier,
    altered: Option<u64>,
    only_hashes: u64,
    lost: u64,
    newer: u64,
    skipped: Vec<LostEvents>,
    /// The boundary in the latest `audit.drop` event.
    dropped_before: Option<u64>,
}

/// Fetches the right edge of the tree of the dropped events, which is empty if there are none.
async fn fetch_frontier(client: &mut Client, size: u64) -> Result<Frontier, Failure> {
    let mut tiles = Vec::new();
    for id in edge_tiles(size) {
        let request = wire::GetTileRequest {
            path: id.to_string(),
        };
        tiles.push(
            send_request("read the log", client.get_tile(request))
                .await?
                .content,
        );
    }
    let prefix = TreePrefix::from_tiles(size, &tiles);
    let prefix = prefix
        .map_err(|e| broken("the hashes of the dropped events are invalid").with_cause(&e))?;
    Ok(prefix.frontier())
}

async fn rebuild(
    mut client: Client,
    info: &wire::LogInfo,
    signed: &Checkpoint,
    verifier: &NoteVerifier,
) -> Result<RebuiltTrees, Failure> {
    let start = info.first_available;
    if signed.size < start {
        let what = format!(
            "the published checkpoint covers only {} events",
            signed.size
        );
        return Err(Failure::new(code::LOG_OUTDATED, what)
            .with_reason(describe_drop(start))
            .with_next_step(
                "try again; if that fails, run `mintmark doctor` to check the witnesses",
            ));
    }
    let frontier = fetch_frontier(&mut client, start).await?;
    let mut rebuilt = RebuiltTrees {
        leaves: frontier.clone(),
        recorded: frontier,
        ..RebuiltTrees::default()
    };
    while let Err(failure) = rebuilt.read_rest(&mut client, info, signed).await {
        let (size, root) = (rebuilt.leaves.size(), rebuilt.leaves.root());
        let mut losses = LostEvents::reported_in(info).into_iter();
        let lost =
            losses.find(|lost| (lost.first..lost.end).contains(&size) && lost.end <= signed.size);
        let Some(lost) = lost.filter(|_| is_damaged_object(&failure)) else {
            return Err(failure);
        };
        if size > start {
            let source = LogSource::Server(client.clone(), Consistency::Local);
            let before = Checkpoint {
                size,
                root,
                ..signed.clone()
            };
            SignedLog::open(&source, verifier)
                .await?
                .check_extends(&before)
                .await?;
        }
        rebuilt.leaves = fetch_frontier(&mut client, lost.end).await?;
        rebuilt.recorded = rebuilt.leaves.clone();
        rebuilt.skipped.push(LostEvents {
            first: size,
            ..lost
        });
    }
    let size = rebuilt.leaves.size();
    let promised = info.size.max(signed.size);
    if size == start && promised > start {
        return Err(partial());
    }
    if size < promised {
        return Err(broken(&format!("the log ends before event {size}"))
            .with_reason(format!("the server reports {promised} events")));
    }
    Ok(rebuilt)
}

impl RebuiltTrees {
    /// Adds the following events, up to the end of the log or the first failure.
    async fn read_rest(
        &mut self,
        client: &mut Client,
        info: &wire::LogInfo,
        signed: &Checkpoint,
    ) -> Result<(), Failure> {
        let start = self.leaves.size();
        if start == signed.size {
            self.compare("the signed checkpoint", &signed.root)?;
        }
        let request = wire::TailRequest {
            start,
            follow: false,
            limit: info.size.saturating_sub(start),
            from_end: false,
        };
        let mut stream = send_request("read the log", client.tail(request)).await?;
        while self.leaves.size() < info.size {
            let message = stream.message().await;
            let message = message.map_err(|e| Failure::from_status("read the log", &e))?;
            let Some(message) = message else { break };
            if message.first_index != self.leaves.size() {
                return Err(partial());
            }
            for (position, bytes) in message.leaves.iter().enumerate() {
                self.push(bytes, message.leaf_hashes.get(position))?;
                if self.leaves.size() == signed.size {
                    self.compare("the signed checkpoint", &signed.root)?;
                }
            }
        }
        Ok(())
    }

    fn push(&mut self, leaf: &[u8], recorded: Option<&Vec<u8>>) -> Result<(), Failure> {
        let index = self.leaves.size();
        // Only the hash remains of an erased leaf.
        let hash = stored_hash(leaf);
        self.only_hashes += u64::from(is_erased(leaf));
        self.lost += u64::from(is_lost_leaf_placeholder(leaf));
        let recorded = recorded
            .and_then(|h| Hash::try_from(h.as_slice()).ok())
            .unwrap_or(hash);
        if recorded != hash && self.altered.is_none() {
            self.altered = Some(index);
        }
        // The comparison of the roots authenticates a leaf that does not decode.
        let read = if recorded == hash {
            leaf::read_hashed_leaf
        } else {
            leaf::read_leaf_at
        };
        let decoded = read(index, leaf)
            .map_err(|e| broken(&format!("event {index} is invalid")).with_reason(e.to_string()))?;
        self.newer += u64::from(!decoded.newer_encoding.is_empty());
        self.dropped_before = self.dropped_before.max(recorded_boundary(&decoded));
        self.leaves.push(hash);
        self.recorded.push(recorded);
        Ok(())
    }

    fn check_drop_is_recorded(&self, first_available: u64) -> Result<(), Failure> {
        if first_available <= self.dropped_before.unwrap_or(0) {
            return Ok(());
        }
        Err(broken(&format!(
            "the events before event {first_available} are missing"
        ))
        .with_reason("the server reports them as dropped, but no audit.drop event records that"))
    }

    /// Compares the tree with a root. If the stored hashes match the root but the leaves do not, the first leaf that
    /// differs from its stored hash is reported as altered.
    fn compare(&self, whose: &str, root: &[u8]) -> Result<(), Failure> {
        let computed = self.leaves.root();
        if computed.as_slice() == root {
            return Ok(());
        }
        let what = match self
            .altered
            .filter(|_| self.recorded.root().as_slice() == root)
        {
            Some(index) => format!("event {index} does not match the log"),
            None => format!(
                "the first {} events do not match the log",
                self.leaves.size()
            ),
        };
        Err(broken(&what).with_reason(format!(
            "computed root {}, {whose} has {}",
            hex::encode(computed),
            hex::encode(root)
        )))
    }
}

/// The error returned when the caller has a scoped role and can see only part of the log. It does not indicate
/// tampering.
fn partial() -> Failure {
    Failure::new(
        code::LOG_OUT_OF_SCOPE,
        "your role can read only part of the log",
    )
}

fn broken(what: &str) -> Failure {
    Failure::new(code::LOG_INVALID, what)
        .with_next_step("back up the server's data first, then compare it with the other servers")
}

#[cfg(test)]
mod tests {
    use mintmark_client::failure::Exit;
    use mintmark_tlog::tree::leaf_hash;
    use prost::Message as _;

    use super::*;

    fn leaf(index: u64) -> Vec<u8> {
        wire::Leaf {
            version: 1,
            index,
            ..Default::default()
        }
        .encode_to_vec()
    }

    fn rebuilt(altered: Option<u64>) -> (RebuiltTrees, Hash) {
        let mut honest = Frontier::new();
        let mut rebuilt = RebuiltTrees::default();
        for index in 0..5 {
            let original = leaf(index);
            let hash = leaf_hash(&original);
            honest.push(hash);
            let shown = if altered == Some(index) {
                wire::Leaf {
                    version: 1,
                    index,
                    action: "x".into(),
                    ..Default::default()
                }
                .encode_to_vec()
            } else {
                original
            };
            rebuilt.push(&shown, Some(&hash.to_vec())).unwrap();
        }
        (rebuilt, honest.root())
    }

    #[test]
    fn a_newer_leaf_verifies_unless_its_unknown_field_was_altered() {
        let newer = |value: u8| [leaf(0), vec![0xf8, 0x7f, value]].concat();
        for (value, is_valid) in [(1, true), (2, false)] {
            let mut rebuilt = RebuiltTrees::default();
            rebuilt.push(&newer(value), None).unwrap();
            assert_eq!(rebuilt.newer, 1);
            assert_eq!(
                rebuilt.compare("x", &leaf_hash(&newer(1))).is_ok(),
                is_valid
            );
        }
    }

    #[test]
    fn a_server_cannot_withhold_more_events_than_the_log_records_as_dropped() {
        let (mut rebuilt, _) = rebuilt(None);
        for (index, subject, decision) in [(5, "256", "accepted"), (6, "512", "denied")] {
            let drop = wire::Leaf {
                version: 1,
                index,
                action: "audit.drop".into(),
                subject: subject.into(),
                decision: decision.into(),
                ..Default::default()
            };
            rebuilt.push(&drop.encode_to_vec(), None).unwrap();
        }
        rebuilt.check_drop_is_recorded(256).unwrap();
        let refused = rebuilt.check_drop_is_recorded(512).unwrap_err();
        assert_eq!(refused.exit(), Exit::Unhealthy);
    }

    #[test]
    fn erased_and_lost_leaves_are_counted() {
        use mintmark_records::erased::{erase_leaf_content, lost_leaf_placeholder};
        let (mut rebuilt, _) = rebuilt(None);
        let erased = erase_leaf_content(&leaf(5)).unwrap();
        for placeholder in [erased, lost_leaf_placeholder(6, 0, leaf_hash(&leaf(6)))] {
            rebuilt.push(&placeholder, None).unwrap();
        }
        assert_eq!((rebuilt.only_hashes, rebuilt.lost), (2, 1));
    }

    #[test]
    fn an_untouched_log_verifies() {
        let (rebuilt, root) = rebuilt(None);
        assert!(rebuilt.compare("x", &root).is_ok());
        assert!(
            rebuilt
                .compare("x", &[0; 32])
                .unwrap_err()
                .to_string()
                .contains("first 5 events")
        );
    }

    #[test]
    fn an_altered_leaf_is_named() {
        for index in 0..5 {
            let (rebuilt, root) = rebuilt(Some(index));
            let failure = rebuilt.compare("x", &root).unwrap_err().to_string();
            assert!(
                failure.contains(&format!("event {index} does not match")),
                "{failure}"
            );
        }
    }

    #[test]
    fn a_leaf_at_the_wrong_place_is_named() {
        let mut rebuilt = RebuiltTrees::default();
        rebuilt.push(&leaf(0), None).unwrap();
        assert!(
            rebuilt
                .push(&leaf(2), None)
                .unwrap_err()
                .to_string()
                .contains("event 1")
        );
    }
}
