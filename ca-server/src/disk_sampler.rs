//! Takes periodic readings of the disk on a blocking thread.
//!
//! A direct call from a task would move the runtime's worker to another thread each time. A stalled disk holds at most
//! one thread per sampler, and does not stop the job that reports on it.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mintmark_runtime::disk::Disk;

/// How long a job waits for a reading before it uses the previous one.
const WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Default)]
pub struct DiskSampler<T> {
    running: Option<BoxFuture<'static, io::Result<T>>>,
    last: T,
}

impl<T: Copy + Send + 'static> DiskSampler<T> {
    /// Starts `read` unless an earlier reading is still running, and returns the latest result.
    pub async fn sample(
        &mut self,
        disk: &Arc<dyn Disk>,
        read: impl FnOnce(&dyn Disk) -> T + Send + 'static,
    ) -> T {
        let (runner, disk) = (Arc::clone(disk), Arc::clone(disk));
        self.finish_or_start(Box::pin(
            async move { runner.run(move || read(&*disk)).await },
        ))
        .await
    }

    async fn finish_or_start(&mut self, next: BoxFuture<'static, io::Result<T>>) -> T {
        let mut running = self.running.take().unwrap_or(next);
        let outcome = tokio::time::timeout(WAIT_MAX, &mut running).await;
        match outcome {
            Ok(reading) => self.last = reading.unwrap_or(self.last),
            Err(_) => self.running = Some(running),
        }
        self.last
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stalled_reading_yields_the_last_value_and_starts_no_other() {
        let mut sampler = DiskSampler::<u8>::default();
        let (fast, slow) = (Duration::ZERO, WAIT_MAX * 5 / 2);
        for (delay, value, expected) in [
            (fast, 1, 1),
            (slow, 2, 1),
            (fast, 3, 1),
            (fast, 4, 2),
            (fast, 5, 5),
        ] {
            let reading = Box::pin(async move {
                tokio::time::sleep(delay).await;
                io::Result::Ok(value)
            });
            assert_eq!(sampler.finish_or_start(reading).await, expected);
        }
    }
}
