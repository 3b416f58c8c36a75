//! A bounded queue between the threads that log and the thread that writes the log.
//!
//! Logging never waits for the output. Lines are dropped while the queue is full or the output fails, and their number
//! is reported after the next successful write.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Enough for several thousand lines.
const QUEUED_BYTES_MAX: usize = 2 << 20;

#[derive(Debug, Default)]
pub(super) struct LogQueue {
    state: Mutex<QueueState>,
    queued: Condvar,
    drained: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    lines: VecDeque<Vec<u8>>,
    /// Includes the line that is being written.
    bytes: usize,
    dropped: u64,
}

impl LogQueue {
    /// Starts the writing thread, which runs until the process exits.
    pub(super) fn start(
        mut output: impl Write + Send + 'static,
        report_dropped: impl Fn(u64) + Send + 'static,
    ) -> io::Result<Arc<Self>> {
        let queue = Arc::new(Self::default());
        let shared = Arc::clone(&queue);
        std::thread::Builder::new()
            .name("log".to_owned())
            .spawn(move || {
                loop {
                    if let Some(dropped) = shared.write_next(&mut output) {
                        report_dropped(dropped);
                    }
                }
            })?;
        Ok(queue)
    }

    /// Writes one line. Returns the number of dropped lines once there is room to report it.
    fn write_next(&self, output: &mut impl Write) -> Option<u64> {
        let mut state = self.state.lock();
        self.queued
            .wait_while(&mut state, |state| state.lines.is_empty());
        let line = state.lines.pop_front()?;
        drop(state);
        let written = output.write_all(&line);
        let mut state = self.state.lock();
        state.bytes -= line.len();
        state.dropped += u64::from(written.is_err());
        if state.bytes == 0 {
            self.drained.notify_all();
        }
        let can_report = written.is_ok() && state.bytes < QUEUED_BYTES_MAX / 2;
        (can_report && state.dropped > 0).then(|| std::mem::take(&mut state.dropped))
    }

    pub(super) fn wait_until_drained(&self, timeout: Duration) {
        self.drained
            .wait_while_for(&mut self.state.lock(), |state| state.bytes > 0, timeout);
    }
}

/// The subscriber passes each event in a single call.
impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut state = self.state.lock();
        if state.bytes >= QUEUED_BYTES_MAX {
            state.dropped += 1;
        } else {
            state.bytes += line.len();
            state.lines.push_back(line.to_vec());
            self.queued.notify_one();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_lost_to_a_full_queue_or_a_failing_output_are_counted() {
        let queue = LogQueue::default();
        for byte in 0..10 {
            (&queue)
                .write_all(&vec![byte; QUEUED_BYTES_MAX / 4])
                .unwrap();
        }
        let mut full: &mut [u8] = &mut [];
        assert_eq!(queue.write_next(&mut full), None);
        let mut output = Vec::new();
        let reports = [(); 3].map(|()| queue.write_next(&mut output));
        assert_eq!(reports, [None, Some(7), None]);
        output.dedup();
        assert_eq!(output, [1, 2, 3]);
    }
}
