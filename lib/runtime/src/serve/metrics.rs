//! Listener metrics, including the effects of the limits in [`super::admission`]. Label values are never controlled by
//! peers.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

/// The limit that was reached.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RefusalLabels {
    reason: &'static str,
}

/// The metrics of one listener. Clones share the same values.
#[derive(Clone, Debug, Default)]
pub struct ListenerMetrics {
    /// Connections open now.
    pub open: Gauge,
    /// Connections accepted.
    pub accepted: Counter,
    /// Connections that failed or timed out before the first request.
    pub handshakes_failed: Counter,
    /// Connections closed because they made no calls.
    pub idle_connections_closed: Counter,
    /// Failures to accept, such as too many open files.
    pub accept_errors: Counter,
    connections_refused: Family<RefusalLabels, Counter>,
    requests_refused: Family<RefusalLabels, Counter>,
}

impl ListenerMetrics {
    /// Registers the metrics, usually in a sub-registry that names the listener.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("connections_open", "Open connections", self.open.clone());
        let help = "Connections accepted";
        registry.register("connections_accepted", help, self.accepted.clone());
        let help = "Connections closed because a limit was reached, by limit";
        let refused = self.connections_refused.clone();
        registry.register("connections_refused", help, refused);
        let help = "Connections closed because they were idle";
        registry.register(
            "connections_idle_closed",
            help,
            self.idle_connections_closed.clone(),
        );
        let help = "Connections that failed before the first request";
        registry.register("handshakes_failed", help, self.handshakes_failed.clone());
        let help = "Failures to accept a connection";
        registry.register("accept_errors", help, self.accept_errors.clone());
        let help = "Requests rejected because they were too large or too slow, or because too many request or \
             unread response bytes were buffered";
        let refused = self.requests_refused.clone();
        registry.register("requests_refused", help, refused);
    }

    /// Returns the number of connections closed for `reason`: `listener`, `handshakes`, `address`, `no_certificate`,
    /// `identity`, `user`, `user_range`, or `overload` for a handshake that waited too long.
    #[must_use]
    pub fn connections_refused(&self, reason: &'static str) -> u64 {
        self.connections_refused
            .get_or_create(&RefusalLabels { reason })
            .get()
    }

    /// Returns the number of requests rejected for `reason`: `too_large`, `too_slow`, or the name of an exceeded memory
    /// quota. The quota names are those for connections, plus `connection`.
    #[must_use]
    pub fn requests_refused(&self, reason: &'static str) -> u64 {
        self.requests_refused
            .get_or_create(&RefusalLabels { reason })
            .get()
    }

    pub(crate) fn count_refused_connection(&self, reason: &'static str) {
        self.connections_refused
            .get_or_create(&RefusalLabels { reason })
            .inc();
    }

    pub(crate) fn count_refused_request(&self, reason: &'static str) {
        self.requests_refused
            .get_or_create(&RefusalLabels { reason })
            .inc();
    }
}
