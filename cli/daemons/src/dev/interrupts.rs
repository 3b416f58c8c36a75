//! Signals that stop a development cluster: Ctrl-C, `SIGTERM` and terminal hangup.

use std::future::poll_fn;
use std::task::Poll;

use mintmark_svid_files::child::was_ignored;
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};

/// Signal listeners, registered on construction so that a signal is not lost while no task is waiting.
#[derive(Debug)]
pub struct Interrupts(Vec<(Signal, tokio::signal::unix::Signal)>);

impl Interrupts {
    /// Listens for termination signals, except those that were ignored at startup, such as `SIGHUP` under `nohup`. If
    /// no command was given, the cluster always stops on `SIGINT`, even though shells ignore that signal for a script's
    /// background jobs.
    pub fn listen(has_command: bool) -> Self {
        let wanted = [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP].into_iter();
        let wanted = wanted
            .filter(|name| !was_ignored(*name as i32) || (!has_command && *name != Signal::SIGHUP));
        // If a handler cannot be installed, the signal keeps its default action.
        let heard =
            wanted.filter_map(|name| Some((name, signal(SignalKind::from_raw(name as i32)).ok()?)));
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use nix::sys::signal::raise;

    use super::*;

    #[tokio::test]
    async fn a_signal_that_comes_while_nobody_waits_is_not_lost() {
        let mut interrupts = Interrupts::listen(false);
        for signal in [Signal::SIGTERM, Signal::SIGINT] {
            raise(signal).unwrap();
            let heard =
                tokio::time::timeout(Duration::from_secs(10), interrupts.wait_for_signal()).await;
            assert_eq!(heard, Ok(signal));
        }
    }
}
