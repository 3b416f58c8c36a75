//! Signal handling. `SIGTERM` and `SIGINT` start a drain, a second signal stops the process immediately, and `SIGHUP`
//! wakes a loop.
//!
//! Once the handlers are installed, these signals no longer trigger their default actions.

use std::io;
use std::time::Duration;

use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::drain::DrainTrigger;
use crate::task::Tasks;
use crate::task::periodic::LoopWaker;

/// Installs the handlers. The first `SIGTERM` or `SIGINT` starts a drain with `grace`, and a second signal cuts the
/// drain short. `SIGHUP` wakes the returned [`LoopWaker`], so that the caller can reload the configuration or reopen
/// files.
///
/// # Errors
/// If the handlers cannot be installed.
pub fn listen_for_signals(
    tasks: &Tasks,
    drain: DrainTrigger,
    grace: Duration,
) -> io::Result<LoopWaker> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut hang_up = signal(SignalKind::hangup())?;
    let (wake, token) = (LoopWaker::new(), tasks.cancellation_token());
    let woken = wake.clone();
    tasks.spawn("signals", async move {
        let mut grace = grace;
        loop {
            let name = tokio::select! {
                biased;
                () = token.cancelled() => return,
                () = received(&mut terminate) => "SIGTERM",
                () = received(&mut interrupt) => "SIGINT",
                () = received(&mut hang_up) => {
                    tracing::info!("SIGHUP: reloading");
                    woken.wake();
                    continue;
                }
            };
            tracing::info!(signal = name, grace = ?grace, "shutting down");
            drain.start(grace);
            grace = Duration::ZERO;
        }
    });
    Ok(wake)
}

async fn received(signal: &mut Signal) {
    if signal.recv().await.is_none() {
        // The runtime's signal driver is gone, so no more signals can arrive.
        std::future::pending().await
    }
}
