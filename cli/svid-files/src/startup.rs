//! Decides when the services that are ordered after an export may start.
//!
//! They wait for the files, and also for the first notification to finish, because it could otherwise
//! reach a service that has no signal handler yet.

use std::time::Duration;

use tokio::sync::watch;

/// Limits the wait once there are files. The agent may have no SVID during an outage, and systemd delays the reload of
/// a running service until the export has started.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

/// How far one export has come since the process started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StartupStage {
    NoFiles,
    /// The files may be from an earlier process.
    HasFiles,
    /// This process has written the files, and its first notification has ended.
    Notified,
}

pub(crate) async fn wait_until_started(mut exports: Vec<watch::Receiver<StartupStage>>) {
    wait_for_stage(&mut exports, StartupStage::HasFiles).await;
    let notified = wait_for_stage(&mut exports, StartupStage::Notified);
    let _ = tokio::time::timeout(REFRESH_TIMEOUT, notified).await;
}

async fn wait_for_stage(exports: &mut [watch::Receiver<StartupStage>], wanted: StartupStage) {
    for export in exports {
        // An export that has ended holds nothing back.
        let _ = export.wait_for(|stage| *stage >= wanted).await;
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::StartupStage::{HasFiles, NoFiles, Notified};
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_slowest_export_decides_when_the_service_starts() {
        for (stages, expected) in [
            ([Notified, Notified], Some(Duration::ZERO)),
            ([Notified, HasFiles], Some(REFRESH_TIMEOUT)),
            ([HasFiles, HasFiles], Some(REFRESH_TIMEOUT)),
            ([Notified, NoFiles], None),
        ] {
            let exports = stages.map(watch::Sender::new);
            let began = Instant::now();
            let started =
                wait_until_started(exports.iter().map(watch::Sender::subscribe).collect());
            let waited = timeout(Duration::from_secs(3_600), started).await;
            assert_eq!(
                waited.ok().map(|()| began.elapsed()),
                expected,
                "{stages:?}"
            );
        }
    }
}
