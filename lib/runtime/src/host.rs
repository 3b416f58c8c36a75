//! A single value that bundles all sources of nondeterminism: wall-clock and CPU time, randomness, network and disk.
//!
//! `main` or a simulator passes the host to each component, and no other code in the workspace accesses the machine
//! directly. Monotonic time comes from `tokio::time`, which can be paused, and tasks are spawned through
//! [`crate::task::Tasks`].

use std::sync::Arc;

use mintmark_identity::clock::Clock;
use mintmark_identity::entropy::{Entropy, SystemEntropy};

use crate::boot_instant::OsClock;
use crate::cpu::{Cpu, OsCpu};
use crate::disk::{Disk, OsDisk};
use crate::environment::Environment;
use crate::http::outbound::OutboundSettings;
use crate::network::{Network, OsNetwork};
use crate::platform;
use crate::task::Executor;

/// A daemon's access to its machine. Clones share state.
#[derive(Clone, Debug)]
pub struct Host {
    /// Wall time, and time spent in suspend.
    pub clock: Arc<dyn Clock>,
    /// CPU time and quota.
    pub cpu: Arc<dyn Cpu>,
    /// Randomness for ids, serials, tokens and jitter.
    pub entropy: Arc<dyn Entropy>,
    /// TCP and Unix connections.
    pub network: Arc<dyn Network>,
    /// File access.
    pub disk: Arc<dyn Disk>,
    /// Proxies and TLS settings for connections to third parties.
    pub outbound: Arc<OutboundSettings>,
}

impl Host {
    /// Returns a host backed by the operating system.
    #[must_use]
    pub fn os() -> Self {
        Self {
            clock: Arc::new(OsClock),
            cpu: Arc::new(OsCpu),
            entropy: Arc::new(SystemEntropy),
            network: Arc::new(OsNetwork),
            disk: Arc::new(OsDisk),
            outbound: Arc::new(OutboundSettings::from_environment(
                &Environment::from_process(),
            )),
        }
    }

    /// The executor for tasks and sockets that must not wait behind request handling.
    #[must_use]
    pub fn priority_executor(&self) -> Executor {
        self.network.priority_executor()
    }

    /// Returns the host name, unless it is empty or `localhost`. The machine's administrator can change it freely.
    #[must_use]
    pub fn machine_name(&self) -> Option<String> {
        let name = platform::host_name(|path| self.disk.read(path))?;
        let name = name.trim().to_owned();
        (!name.is_empty() && name != "localhost").then_some(name)
    }
}
