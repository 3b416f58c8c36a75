//! Bounded polling for conditions that other processes establish.

use std::time::{Duration, Instant};

use anyhow::{Result, bail};

/// Polls until `attempt` returns a value. A single attempt cannot outlast `limit` either.
pub async fn wait_for<T, F>(
    what: &str,
    limit: Duration,
    mut attempt: impl FnMut() -> F,
) -> Result<T>
where
    F: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + limit;
    while Instant::now() < deadline {
        if let Ok(Some(value)) = tokio::time::timeout_at(deadline.into(), attempt()).await {
            return Ok(value);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    bail!("timed out after {limit:?} waiting for {what}")
}
