//! Subscribes to the agent's X.509-SVIDs and bundles on behalf of files.

use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::workload_api::endpoint;
use mintmark_workload_api::client::x509::X509Update;
use mintmark_workload_api::source::bundles::BundleSource;
use mintmark_workload_api::source::x509::X509Source;
use mintmark_workload_api::source::{Event, Settings};

/// Maximum reconnection delay. The library's default would leave files stale for too long after an outage.
const RECONNECT_DELAY_MAX: Duration = Duration::from_secs(1);
const DENIED_DELAY_MAX: Duration = Duration::from_secs(4);

/// The streams that all exports of a process share.
#[derive(Debug)]
pub struct AgentSources {
    pub(crate) svids: X509Source,
    /// The SVID stream cannot report a revoked authority while the agent has no replacement SVID.
    pub(crate) bundles: BundleSource,
    settings: Settings,
}

impl AgentSources {
    pub fn connect(context: &Context) -> Result<Self, Failure> {
        settings(context).map(Self::spawn)
    }

    pub fn spawn(mut settings: Settings) -> Self {
        settings.retry.longest = RECONNECT_DELAY_MAX;
        settings.retry.denied_longest = DENIED_DELAY_MAX;
        Self {
            svids: X509Source::spawn(settings.clone()),
            bundles: BundleSource::spawn(settings.clone()),
            settings,
        }
    }

    /// Returns all identities that the process is entitled to. An update can omit an SVID that is being replaced, but
    /// the first message of a new stream waits for it.
    pub(crate) async fn fetch_complete_set(&self) -> X509Update {
        let source = X509Source::spawn(self.settings.clone());
        let mut events = source.watch();
        while let Some(event) = events.next().await {
            if let Event::Value(received) = event {
                return received.to_update();
            }
        }
        // The main stream reports permanent errors.
        std::future::pending().await
    }
}

/// Starts a source that keeps this process's identities up to date.
pub fn x509_source(context: &Context) -> Result<X509Source, Failure> {
    settings(context).map(X509Source::spawn)
}

fn settings(context: &Context) -> Result<Settings, Failure> {
    Ok(Settings {
        clock: context.host.clock.clone(),
        entropy: context.host.entropy.clone(),
        ..Settings::new(endpoint(&context.args, &context.host)?)
    })
}
