//! Open-loop arrivals: requests start on schedule whether or not earlier ones have finished.
//!
//! Latency counts from the scheduled time, so neither a slow server nor a slow generator can hide a queue.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::latencies::Latencies;

/// The numbers of the requests that arrive within `span`.
pub fn arrivals(rate: f64, span: Duration) -> std::ops::Range<usize> {
    0..(rate * span.as_secs_f64()).ceil() as usize
}

/// Starts one request for each item, `rate` in each second, and waits for all. Each fails `limit` after it was due.
pub async fn open_loop<T, F>(
    items: impl IntoIterator<Item = T> + Send + 'static,
    rate: f64,
    limit: Duration,
    mut request: impl FnMut(T) -> F + Send + 'static,
) -> Latencies
where
    F: Future<Output = Result<()>> + Send + 'static,
{
    let (outcomes, mut finished) = mpsc::unbounded_channel();
    let runtime = Handle::current();
    // A thread keeps the schedule, because tokio's timer would add up to a millisecond to every latency.
    tokio::task::spawn_blocking(move || {
        let started = Instant::now();
        for (number, item) in items.into_iter().enumerate() {
            let due = started + Duration::from_secs_f64(number as f64 / rate);
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            if outcomes.is_closed() {
                return;
            }
            let (outcomes, response) = (outcomes.clone(), Box::pin(request(item)));
            runtime.spawn(async move {
                let outcome = tokio::time::timeout_at((due + limit).into(), response).await;
                let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("not done after {limit:?}")));
                let _ = outcomes.send(outcome.map(|()| due.elapsed()));
            });
        }
    });
    let mut latencies = Latencies::default();
    while let Some(outcome) = finished.recv().await {
        latencies.record(outcome);
    }
    latencies
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::sync::Barrier;

    use super::*;

    #[tokio::test]
    async fn requests_start_while_earlier_ones_are_unanswered() {
        let all_started = Arc::new(Barrier::new(20));
        let latencies = open_loop(0..20, 1000.0, Duration::from_secs(60), move |_| {
            let all_started = Arc::clone(&all_started);
            async move {
                all_started.wait().await;
                Ok(())
            }
        });
        assert_eq!(latencies.await.successes(), 20);
    }

    #[tokio::test]
    async fn requests_that_hang_are_counted_as_failures() {
        let hang = |_| std::future::pending();
        let latencies = open_loop(0..3, f64::INFINITY, Duration::from_millis(1), hang).await;
        assert_eq!((latencies.successes(), latencies.failures()), (0, 3));
        assert_eq!(latencies.quantile_ms(0.5), None);
    }
}
