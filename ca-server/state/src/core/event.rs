//! The [`Event`]s that commands emit, and the bounded history from which streams resume.
//!
//! Positions never decrease. A reader either receives every event after its [`StatePosition`] or is notified that some
//! events were dropped.

use std::collections::VecDeque;

use mintmark_identity::entry::EntryId;
use mintmark_identity::selector::Selectors;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::trust_domain::TrustDomain;

/// Number of events retained. An agent that falls further behind receives a full update, which costs about the same as
/// replaying the events.
pub const EVENTS_MAX: usize = 16_384;

/// Number of low-order bits below the epoch in a position's sequence number. Bundle sequence numbers use the same
/// layout.
const INDEX_BITS: u32 = 40;

/// A point in the history of the replicated state. Positions are ordered by epoch, then by index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct StatePosition {
    /// Increases with each restore.
    pub epoch: u64,
    /// The command's number in the log. Blank and membership entries are not numbered.
    pub index: u64,
}

impl StatePosition {
    /// Encodes the position as a single number for storage. The encoding preserves order.
    #[must_use]
    pub fn to_sequence_number(self) -> u64 {
        (self.epoch << INDEX_BITS).saturating_add(self.index)
    }
}

/// A change to the replicated state that other components may need to handle.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// The cluster was initialised.
    Initialized,
    /// An entry was created or updated.
    EntryChanged(EntryId),
    /// An entry was deleted or reassigned, which withdraws access. If its parent, identity or
    /// selectors changed, this event precedes `EntryChanged`.
    EntryRemoved {
        /// Id of the entry.
        id: EntryId,
        /// The entry's previous parent.
        parent: SpiffeId,
        /// The entry's previous SPIFFE ID.
        spiffe_id: SpiffeId,
        /// The entry's previous selectors. If the parent is the servers' ID, they identify the nodes that the alias
        /// covered.
        selectors: Selectors,
    },
    /// The trust bundle's contents changed and its sequence number increased.
    BundleChanged,
    /// An agent attested, attested again or resumed.
    AgentChanged(SpiffeId),
    /// An agent was banned. This counts as a denial.
    AgentBanned(SpiffeId),
    /// An agent was evicted. This counts as a denial.
    AgentRemoved(SpiffeId),
    /// An authority changed state.
    AuthorityChanged {
        /// Id of the authority.
        id: String,
    },
    /// An authority was tainted. This is a denial, and the SVIDs that it signed must be replaced.
    AuthorityTainted {
        /// Id of the authority.
        id: String,
    },
    /// A server was admitted, changed or removed.
    ServersChanged,
    /// A sealed record or a wrapped data key changed.
    VaultChanged,
    /// Cluster settings changed.
    SettingsChanged,
    /// A checkpoint of the audit log was accepted.
    CheckpointSigned,
    /// Audit events were archived or released.
    AuditStorageChanged,
    /// A federated trust domain's bundle was updated or removed.
    FederatedBundleChanged(TrustDomain),
    /// The set of identities that can obtain a role changed for a reason other than an entry or agent change, such as a
    /// grant.
    PrivilegesChanged,
}

/// Some events after the requested position have been dropped, so a full update must be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("events since that position are no longer retained")]
pub struct EventsDropped;

/// A bounded history. Items are numbered consecutively.
#[derive(Debug, Clone)]
pub(crate) struct History<T> {
    items: VecDeque<(StatePosition, T)>,
    /// Number of the oldest item.
    first_number: u64,
    /// The history is complete after this position.
    complete_after: StatePosition,
}

impl<T> Default for History<T> {
    fn default() -> Self {
        Self::starting_at(StatePosition::default())
    }
}

impl<T> History<T> {
    pub(crate) fn starting_at(complete_after: StatePosition) -> Self {
        Self {
            items: VecDeque::new(),
            first_number: 0,
            complete_after,
        }
    }

    /// Appends an item. If this evicts the oldest item, returns that item and its number.
    pub(crate) fn push(&mut self, position: StatePosition, item: T) -> Option<(u64, T)> {
        let mut dropped = None;
        if self.items.len() >= EVENTS_MAX
            && let Some((gone, item)) = self.items.pop_front()
        {
            self.complete_after = gone;
            dropped = Some((self.first_number, item));
            self.first_number = self.first_number.saturating_add(1);
        }
        self.items.push_back((position, item));
        dropped
    }

    pub(crate) fn get(&self, number: u64) -> Option<&T> {
        let offset = usize::try_from(number.checked_sub(self.first_number)?).ok()?;
        self.items.get(offset).map(|(_, item)| item)
    }

    /// Returns the last item pushed at or before `position`, if it is still retained.
    pub(crate) fn last_until(&self, position: StatePosition) -> Option<&T> {
        let count = self.items.partition_point(|(at, _)| *at <= position);
        self.items.get(count.checked_sub(1)?).map(|(_, item)| item)
    }

    pub(crate) fn next_number(&self) -> u64 {
        self.first_number.saturating_add(self.items.len() as u64)
    }

    pub(crate) fn first_number_after(&self, after: StatePosition) -> Result<u64, EventsDropped> {
        let later = self.since(after)?.len() as u64;
        Ok(self.next_number().saturating_sub(later))
    }

    pub(crate) fn since(
        &self,
        after: StatePosition,
    ) -> Result<impl ExactSizeIterator<Item = &(StatePosition, T)>, EventsDropped> {
        if after.epoch != self.complete_after.epoch || after < self.complete_after {
            return Err(EventsDropped);
        }
        let first = self
            .items
            .partition_point(|(position, _)| *position <= after);
        Ok(self.items.range(first..))
    }
}
