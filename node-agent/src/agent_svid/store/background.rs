//! Runs the identity store's writes on a blocking thread, so that a stalled disk fails like a full one.
//!
//! A write that timed out keeps running, and no other write starts until it has finished. Their order is preserved.

use std::sync::Arc;

use mintmark_runtime::disk::STALL_TIMEOUT;
use tokio::time::{Instant, timeout_at};

use super::{IdentityStore, IdentityStoreError};

impl IdentityStore {
    /// Runs `write`, and waits for at most [`STALL_TIMEOUT`]. Fails immediately if an earlier write is overdue.
    ///
    /// # Errors
    /// The error of `write`, or a timeout.
    pub async fn run<T: Send + 'static>(
        &self,
        write: impl FnOnce(&Self) -> Result<T, IdentityStoreError> + Send + 'static,
    ) -> Result<T, IdentityStoreError> {
        let timed_out = |_| IdentityStoreError::Stalled;
        let previous = *self.write_deadline.lock();
        let exclusive = match Arc::clone(&self.write_lock).try_lock_owned() {
            Ok(exclusive) => exclusive,
            Err(_) => timeout_at(previous, Arc::clone(&self.write_lock).lock_owned())
                .await
                .map_err(timed_out)?,
        };
        let (store, deadline) = (self.clone(), Instant::now() + STALL_TIMEOUT);
        *self.write_deadline.lock() = deadline;
        let running = self.disk.run(move || {
            let _exclusive = exclusive;
            write(&store)
        });
        timeout_at(deadline, running)
            .await
            .map_err(timed_out)?
            .map_err(|_| IdentityStoreError::Stalled)?
    }
}
