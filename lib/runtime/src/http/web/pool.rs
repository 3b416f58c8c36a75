//! Idle connections for callers that send many requests to one server.
//!
//! Nothing polls an idle connection, so a request may find that the server has closed it. The request is then repeated
//! on a new connection, and must therefore be idempotent.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::http::address::Origin;
use crate::http::client::{HttpClient, OpenConnection};

/// Shorter than the idle timeouts of common servers and NAT gateways.
const IDLE_TIME_MAX: Duration = Duration::from_secs(4);
const IDLE_CONNECTIONS_MAX: usize = 16;

/// Connections for reuse. All requests that share a pool must have the same TLS settings and limits.
#[derive(Default)]
pub struct ConnectionPool(Mutex<Vec<IdleConnection>>);

struct IdleConnection {
    origin: Origin,
    client: HttpClient,
    connection: OpenConnection,
    since: Instant,
}

impl std::fmt::Debug for ConnectionPool {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ConnectionPool")
    }
}

impl ConnectionPool {
    pub(super) fn take(&self, origin: &Origin) -> Option<(HttpClient, OpenConnection)> {
        let mut idle = self.0.lock();
        idle.retain(|one| one.origin == *origin && one.since.elapsed() < IDLE_TIME_MAX);
        idle.pop().map(|one| (one.client, one.connection))
    }

    pub(super) fn put(&self, origin: &Origin, client: HttpClient, connection: OpenConnection) {
        let mut idle = self.0.lock();
        if idle.len() < IDLE_CONNECTIONS_MAX {
            idle.push(IdleConnection {
                origin: origin.clone(),
                client,
                connection,
                since: Instant::now(),
            });
        }
    }
}
