//! The agent's open connections. One is persistent, and the others are closed when idle.

use std::{collections::BTreeMap, time::Duration};

use mintmark_runtime::network::Address;
use tokio::time::Instant;
use tonic::transport::Channel;

/// A spare connection is released this long after its last call started. Calls in progress are allowed to finish.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to one server.
#[derive(Clone, Debug)]
pub struct Connection {
    pub address: Address,
    pub channel: Channel,
    generation: u64,
}

#[derive(Debug, Default)]
pub(super) struct Connections {
    /// Open channels, each with the time it was last used.
    open: BTreeMap<Address, (Channel, Instant)>,
    /// Incremented whenever the agent's SVID changes, which invalidates all existing connections.
    generation: u64,
}

impl Connections {
    pub(super) const fn generation(&self) -> u64 {
        self.generation
    }

    pub(super) fn get(&self, address: &Address) -> Option<Channel> {
        self.open.get(address).map(|(channel, _)| channel.clone())
    }

    pub(super) fn get_or_open(
        &mut self,
        address: &Address,
        open: impl FnOnce() -> Channel,
    ) -> Connection {
        let connection = self.wrap(address, self.get(address).unwrap_or_else(open));
        self.keep(&connection);
        connection
    }

    /// Associates a channel with the agent's current SVID, without storing it.
    pub(super) fn wrap(&self, address: &Address, channel: Channel) -> Connection {
        Connection {
            address: address.clone(),
            channel,
            generation: self.generation,
        }
    }

    /// Stores this as the current connection to its server, unless it uses an outdated SVID.
    pub(super) fn keep(&mut self, connection: &Connection) {
        if connection.generation == self.generation {
            let used = (connection.channel.clone(), Instant::now());
            self.open.insert(connection.address.clone(), used);
        }
    }

    pub(super) fn close(&mut self, address: &Address) {
        self.open.remove(address);
    }

    pub(super) fn close_all(&mut self) {
        self.open.clear();
        self.generation = self.generation.saturating_add(1);
    }

    /// Releases idle connections except the one to `main`, and returns when the next one becomes idle.
    pub(super) fn close_idle(&mut self, main: Option<&Address>) -> Option<Instant> {
        self.open
            .retain(|address, (_, used)| Some(address) == main || used.elapsed() < IDLE_TIMEOUT);
        let spare = self.open.iter().filter(|(one, _)| Some(*one) != main);
        spare.map(|(_, (_, used))| *used + IDLE_TIMEOUT).min()
    }
}
