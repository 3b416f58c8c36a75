//! Closes a connection after a call, so that a client that retries on one connection goes through its load balancer
//! again.

use std::sync::Arc;

use tokio::sync::Notify;

/// Returns true if the connection should be closed after a call to the given path.
pub type ClosePolicy = Arc<dyn Fn(&str) -> bool + Send + Sync>;

/// Applies the policy on drop, which also covers a client that cancels its call.
pub(super) struct CloseCheck<'a> {
    pub(super) policy: &'a ClosePolicy,
    pub(super) uri: http::Uri,
    pub(super) close: &'a Notify,
}

impl Drop for CloseCheck<'_> {
    fn drop(&mut self) {
        if (self.policy)(self.uri.path()) {
            self.close.notify_one();
        }
    }
}
