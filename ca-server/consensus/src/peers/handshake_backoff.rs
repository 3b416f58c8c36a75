//! Pauses calls to a member after a failed TLS handshake.
//!
//! Elections and polls retry every 100 ms, which is cheap while a member is down. A server that missed a change of the
//! trust-domain key would instead cost each former peer a signature per retry, for as long as it runs.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::CallError;
use crate::type_config::NodeId;

const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Without a quorum, [`crate::member_search`] ends the pause sooner.
const PAUSE_MAX: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct HandshakeBackoff(Mutex<BTreeMap<NodeId, FailedHandshake>>);

struct FailedHandshake {
    at: Instant,
    pause: Duration,
    status: Box<Status>,
}

impl HandshakeBackoff {
    /// Repeats the last error until the pause is over.
    pub(super) fn check(&self, node: NodeId) -> Result<(), CallError> {
        match self.0.lock().get(&node) {
            Some(last) if last.at.elapsed() < last.pause => Err(CallError::Status {
                node,
                source: last.status.clone(),
            }),
            _ => Ok(()),
        }
    }

    pub(super) fn record_failure(&self, error: &CallError) {
        if let CallError::Status { node, source } = error
            && is_tls_error(error)
        {
            let mut failures = self.0.lock();
            let pause = failures
                .get(node)
                .map_or(PAUSE_MIN, |last| last.pause.saturating_mul(2));
            let failure = FailedHandshake {
                at: Instant::now(),
                pause: pause.min(PAUSE_MAX),
                status: source.clone(),
            };
            failures.insert(*node, failure);
        }
    }

    pub(super) fn reset(&self, node: NodeId) {
        self.0.lock().remove(&node);
    }
}

fn is_tls_error(error: &(dyn Error + 'static)) -> bool {
    let mut causes = std::iter::successors(Some(error), |error| (*error).source());
    causes.any(|cause| {
        cause.downcast_ref::<io::Error>().map(io::Error::kind) == Some(io::ErrorKind::InvalidData)
    })
}
