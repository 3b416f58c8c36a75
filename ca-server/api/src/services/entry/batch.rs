//! Proposes batches of entry changes and tracks the outcome of each item.
//!
//! There is one outcome per item, in request order. An item that is rejected before it is proposed does not affect the
//! others. A batch that is too large for one command is split, and if one command fails, its items report that failure.

use std::sync::Arc;

use mintmark_access::proposer::Proposer;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entropy::{Entropy, draw_u64};
use mintmark_identity::entry::{EntryId, RegistrationEntry};
use mintmark_proto::convert::entry::entry_to_spire;
use mintmark_proto::mintmark::raft::v1::{ItemResult, Refusal, command};
use mintmark_proto::spire::types;
use mintmark_state::ENTRY_BATCH_MAX;
use prost::Message;
use sha2::{Digest as _, Sha256};

use crate::request::error::ApiError;
use crate::services::entry::EntryService;
use crate::services::federated_domains::ok_status;

/// Maximum number of items per request. Except for deletions, the message size limit is reached first. SPIRE's CLI
/// sends a whole file in one request.
pub(super) const BATCH_ITEMS_MAX: usize = 50_000;
/// Approximate limit on the size of the items in one command: half of the log's limit.
const COMMAND_BYTES_MAX: usize = 512 * 1024;

/// The outcome of one item.
#[derive(Debug)]
pub(super) enum ItemOutcome {
    /// The item was not applied, or its result did not arrive in time.
    Failed(Arc<ApiError>),
    /// The state accepted or rejected the item.
    Decided(Box<ItemResult>),
}

impl ItemOutcome {
    pub(super) fn status(&self) -> types::Status {
        match self {
            Self::Failed(error) => error.to_item_status(),
            Self::Decided(item) => match item.refusal() {
                Refusal::Unspecified => ok_status(),
                kind => {
                    let detail = item.detail.clone();
                    ApiError::Refused { kind, detail }.to_item_status()
                }
            },
        }
    }

    /// Returns the entry that was created or updated, or that already existed.
    pub(super) fn entry(&self, mask: Option<&types::EntryMask>) -> Option<types::Entry> {
        let Self::Decided(item) = self else {
            return None;
        };
        let entry = RegistrationEntry::try_from(item.entry.as_ref()?).ok()?;
        Some(entry_to_spire(&entry, mask))
    }

    /// Returns true if the item was based on a revision that has since changed.
    pub(super) fn is_stale(&self) -> bool {
        matches!(self, Self::Decided(item) if item.refusal() == Refusal::Stale)
    }
}

pub(super) fn check_batch_size(item_count: usize) -> Result<(), ApiError> {
    if item_count > BATCH_ITEMS_MAX {
        return Err(ApiError::TooLarge {
            item_name: "the batch",
            limit: BATCH_ITEMS_MAX,
        });
    }
    Ok(())
}

/// Generates IDs for new entries. IDs sort in creation order, which breaks ties between entries created in the same
/// second. With an idempotency key they are derived from the key instead, so that a retry yields the same command.
#[derive(Debug, Clone, Copy)]
pub(super) struct EntryIdSource<'a> {
    /// The time of the request.
    pub(super) now: Timestamp,
    pub(super) entropy: &'a dyn Entropy,
    pub(super) idempotency_key: Option<[u8; 16]>,
    pub(super) prefix: &'a str,
}

impl EntryIdSource<'_> {
    /// Returns the ID for the item at `position`.
    pub(super) fn id_at(&self, position: usize) -> Result<EntryId, ApiError> {
        let bytes = match self.idempotency_key {
            None => ordered(self.now, position, draw_u64(self.entropy)),
            Some(key) => derived(&key, "entry id", position),
        };
        let text = format!("{}{}", self.prefix, uuid(bytes));
        EntryId::parse(text).map_err(|error| ApiError::invalid("id", error))
    }
}

/// Combines the timestamp in milliseconds, the position in the request and random bits, like a version 7 UUID.
fn ordered(now: Timestamp, position: usize, random: u64) -> [u8; 16] {
    const POSITIONS: u64 = 1 << 12;
    let (position, millis) = (position as u64, now.unix_millis().cast_unsigned());
    let millis = millis.saturating_add(position / POSITIONS);
    let ordered = (u128::from(millis) << 80) | (u128::from(position % POSITIONS) << 64);
    (ordered | u128::from(random)).to_be_bytes()
}

/// Formats 16 bytes as a custom (version 8) UUID.
fn uuid(mut bytes: [u8; 16]) -> String {
    let [_, _, _, _, _, _, version, _, variant, ..] = &mut bytes;
    *version = *version & 0x0f | 0x80;
    *variant = *variant & 0x3f | 0x80;
    let mut text = hex::encode(bytes);
    for dash in [20, 16, 12, 8] {
        text.insert(dash, '-');
    }
    text
}

fn derived(key: &[u8; 16], purpose: &str, position: usize) -> [u8; 16] {
    let mut hasher = Sha256::new();
    hasher.update(purpose.as_bytes());
    hasher.update([0]);
    hasher.update(key);
    hasher.update((position as u64).to_be_bytes());
    let mut bytes = [0; 16];
    for (to, from) in bytes.iter_mut().zip(hasher.finalize()) {
        *to = from;
    }
    bytes
}

impl EntryService {
    /// Proposes the valid items in as many commands as needed, and returns the outcomes in request order.
    ///
    /// # Errors
    /// If the batch needed a single command and that command failed.
    pub(super) async fn propose_items<T: Message>(
        &self,
        proposer: &Proposer,
        idempotency_key: Option<[u8; 16]>,
        asked: Vec<Result<T, ApiError>>,
        body: impl Fn(Vec<T>) -> command::Body + Send,
    ) -> Result<Vec<ItemOutcome>, ApiError> {
        let (acceptable, places) = sort(asked);
        let parts = parts(acceptable);
        let only_part = parts.len() == 1;
        let mut decided = Vec::new();
        for (number, part) in parts.into_iter().enumerate() {
            let count = part.len();
            let idempotency_key = match number {
                0 => idempotency_key,
                _ => idempotency_key
                    .map(|idempotency_key| derived(&idempotency_key, "part of a batch", number)),
            };
            match self
                .0
                .propose(proposer.clone(), body(part), idempotency_key)
                .await
            {
                Ok(proposed) => {
                    let items = proposed.result.items.into_iter().map(Box::new);
                    decided.extend(items.map(ItemOutcome::Decided));
                }
                Err(error) if only_part => return Err(error),
                Err(error) => {
                    let error = Arc::new(error);
                    decided.extend((0..count).map(|_| ItemOutcome::Failed(Arc::clone(&error))));
                }
            }
        }
        merge(places, decided)
    }
}

/// Separates the valid items from the errors. The second vector contains `None` for each valid item and the error for
/// each invalid item.
pub(super) fn sort<T>(asked: Vec<Result<T, ApiError>>) -> (Vec<T>, Vec<Option<ApiError>>) {
    let mut acceptable = Vec::new();
    let places = asked.into_iter().map(|item| match item {
        Ok(item) => {
            acceptable.push(item);
            None
        }
        Err(error) => Some(error),
    });
    let places = places.collect();
    (acceptable, places)
}

/// Splits items into groups that fit into one command. An oversized item gets its own group, which the log rejects.
pub(super) fn parts<T: Message>(items: Vec<T>) -> Vec<Vec<T>> {
    let mut parts: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0_usize;
    for item in items {
        let length = item.encoded_len();
        let fits = bytes.saturating_add(length) <= COMMAND_BYTES_MAX;
        let has_room = |part: &&mut Vec<T>| fits && part.len() < ENTRY_BATCH_MAX;
        match parts.last_mut().filter(has_room) {
            Some(part) => part.push(item),
            None => {
                bytes = 0;
                parts.push(vec![item]);
            }
        }
        bytes = bytes.saturating_add(length);
    }
    parts
}

/// Merges the outcomes of the valid items back into their original positions.
pub(super) fn merge(
    places: Vec<Option<ApiError>>,
    decided: Vec<ItemOutcome>,
) -> Result<Vec<ItemOutcome>, ApiError> {
    let mut decided = decided.into_iter();
    let merged = places.into_iter().map(|refused| match refused {
        Some(error) => Ok(ItemOutcome::Failed(Arc::new(error))),
        None => decided
            .next()
            .ok_or_else(|| ApiError::Internal("the result of an item is missing".to_owned())),
    });
    merged.collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use mintmark_identity::entropy::SeededEntropy;

    use super::*;

    #[test]
    fn a_long_batch_becomes_several_commands() {
        let lengths = |items: &[usize]| -> Vec<usize> {
            let items = items.iter().map(|length| "x".repeat(*length)).collect();
            parts::<String>(items).iter().map(Vec::len).collect()
        };
        assert_eq!(lengths(&[]), [0; 0]);
        assert_eq!(lengths(&[10; 1_000]), [1_000]);
        assert_eq!(lengths(&[10; 2_001]), [1_000, 1_000, 1]);
        assert_eq!(lengths(&[200 * 1024; 5]), [2, 2, 1]);
        let long = COMMAND_BYTES_MAX + 1;
        assert_eq!(lengths(&[1, long, 1, 1]), [1, 1, 2]);
    }

    #[test]
    fn outcomes_come_in_the_order_of_the_request() {
        let asked = vec![
            Err(ApiError::invalid("id", "is wrong")),
            Ok("a".to_owned()),
            Err(ApiError::invalid("id", "is wrong too")),
            Ok("b".to_owned()),
        ];
        let (acceptable, places) = sort(asked);
        assert_eq!(acceptable, ["a", "b"]);
        let item = |leaf_index| {
            ItemOutcome::Decided(Box::new(ItemResult {
                leaf_index,
                ..ItemResult::default()
            }))
        };
        let merged = merge(places, vec![item(7), item(8)]).unwrap();
        let codes: Vec<i32> = merged.iter().map(|outcome| outcome.status().code).collect();
        assert_eq!(codes, [3, 0, 3, 0]);
        assert!(matches!(&merged[3], ItemOutcome::Decided(item) if item.leaf_index == 8));
        let (_, places) = sort(vec![Ok("a".to_owned()), Ok("b".to_owned())]);
        assert!(
            merge(places, vec![item(7)]).is_err(),
            "a missing result is not made up"
        );
    }

    #[test]
    fn a_repeated_request_has_the_same_ids_and_another_one_others() {
        let entropy = SeededEntropy::new(1);
        let with = |key| EntryIdSource {
            now: Timestamp::UNIX_EPOCH,
            entropy: &entropy,
            idempotency_key: key,
            prefix: "",
        };
        let id = |key: Option<[u8; 16]>, position| with(key).id_at(position).unwrap().to_string();
        assert_eq!(id(Some([1; 16]), 3), id(Some([1; 16]), 3));
        assert_ne!(id(Some([1; 16]), 3), id(Some([1; 16]), 4));
        assert_ne!(id(Some([1; 16]), 3), id(Some([2; 16]), 3));
        assert_ne!(id(None, 0), id(None, 0));
        let made = id(Some([1; 16]), 0);
        let dashes: Vec<usize> = made.match_indices('-').map(|(at, _)| at).collect();
        assert_eq!((made.len(), dashes), (36, vec![8, 13, 18, 23]), "{made}");
        assert_eq!(&made[14..15], "8");
    }

    #[test]
    fn ids_sort_by_time_and_position() {
        let entropy = SeededEntropy::new(1);
        let made = [(1_800_000_000_000, 0..9_000), (1_800_000_000_009, 0..3)];
        let made = made.into_iter().flat_map(|(millis, positions)| {
            let ids = EntryIdSource {
                now: Timestamp::from_unix_millis(millis),
                entropy: &entropy,
                idempotency_key: None,
                prefix: "",
            };
            positions.map(move |position| ids.id_at(position).unwrap())
        });
        assert!(made.is_sorted());
    }
}
