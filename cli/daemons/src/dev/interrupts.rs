//! Signals that stop a development cluster: Ctrl-C, `SIGTERM` and terminal hangup.

use std::future::poll_fn;
use std::path::Path;
use std::task::Poll;

use mintmark_runtime::disk::Disk;
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Signal listeners, registered on construction so that a signal is not lost while no task is waiting.
#[derive(Debug)]
pub struct Interrupts(Vec<(Signal, tokio::signal::unix::Signal)>);

impl Interrupts {
    /// Listens for the terminating signals. `SIGHUP` is excluded if it is ignored, as under `nohup`.
    pub fn listen(disk: &dyn Disk) -> Self {
        let status = disk.read(Path::new("/proc/self/status"));
        let status = status.unwrap_or_default();
        let ignored = ignored(&String::from_utf8_lossy(&status));
        let mut wanted = vec![
            (Signal::SIGINT, SignalKind::interrupt()),
            (Signal::SIGTERM, SignalKind::terminate()),
        ];
        if ignored & bit(Signal::SIGHUP) == 0 {
            wanted.push((Signal::SIGHUP, SignalKind::hangup()));
        }
        // If a handler cannot be installed, the signal keeps its default action.
        let heard = wanted
            .into_iter()
            .filter_map(|(name, kind)| Some((name, signal(kind).ok()?)));
        Self(heard.collect())
    }

    pub async fn wait_for_signal(&mut self) -> Signal {
        poll_fn(|context| {
            for (name, stream) in &mut self.0 {
                if stream.poll_recv(context).is_ready() {
                    return Poll::Ready(*name);
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// Parses the mask of ignored signals from `/proc/self/status`.
fn ignored(status: &str) -> u64 {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.unwrap_or_default()
}

/// Returns the signal's bit in a `/proc/self/status` mask.
fn bit(signal: Signal) -> u64 {
    let place = u32::try_from(signal as i32).unwrap_or_default();
    1_u64
        .checked_shl(place.saturating_sub(1))
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use mintmark_runtime::disk::OsDisk;
    use nix::sys::signal::raise;

    use super::*;

    #[tokio::test]
    async fn a_signal_that_comes_while_nobody_waits_is_not_lost() {
        let mut interrupts = Interrupts::listen(&OsDisk);
        for signal in [Signal::SIGTERM, Signal::SIGINT] {
            raise(signal).unwrap();
            let heard =
                tokio::time::timeout(Duration::from_secs(10), interrupts.wait_for_signal()).await;
            assert_eq!(heard, Ok(signal));
        }
    }

    #[test]
    fn ignored_signals_are_read_from_the_mask() {
        let status = "Name:\tx\nSigBlk:\t0000000000000001\nSigIgn:\t0000000000001001\n";
        assert_ne!(ignored(status) & bit(Signal::SIGHUP), 0);
        assert_eq!(ignored(status) & bit(Signal::SIGTERM), 0);
        assert_eq!(ignored("Name:\tx\n"), 0);
    }
}
