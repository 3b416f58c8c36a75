//! The metrics of push streams.

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

/// Work counters of the push streams.
#[derive(Debug, Clone, Default)]
pub struct FanoutMetrics {
    /// Entries and agents examined.
    pub entries_visited: Counter,
    /// Bytes of gRPC messages.
    pub bytes_sent: Counter,
    /// Streams woken.
    pub wakeups: Counter,
}

impl FanoutMetrics {
    pub fn register(&self, registry: &mut Registry) {
        let help = "Entries and agents examined to route changes and to build updates for agents";
        registry.register("fanout_entries_visited", help, self.entries_visited.clone());
        let help = "Bytes of messages queued on push streams, apart from heartbeats";
        registry.register("fanout_bytes_sent", help, self.bytes_sent.clone());
        let help = "Times that a push stream was woken to check for changes";
        registry.register("fanout_wakeups", help, self.wakeups.clone());
    }
}
