//! Everything that makes two runs of the same program differ, in one value.
//!
//! Responsible for handing wall time, randomness, network and disk from `main` (or a simulator)
//! to the parts that need them. Always holds: nothing else in the workspace reaches the machine.
//! Not here: monotonic time, which is `tokio::time` (it can be paused), and tasks
//! ([`crate::task::Tasks`]).

use std::path::Path;
use std::sync::Arc;

use mintmark_identity::clock::Clock;
use mintmark_identity::entropy::{Entropy, SystemEntropy};

use crate::boot_instant::OsClock;
use crate::disk::{Disk, OsDisk};
use crate::network::{Network, OsNetwork};
use crate::task::Executor;

/// The machine as seen by a daemon. A clone shares everything.
#[derive(Clone, Debug)]
pub struct Host {
    /// Wall time, and how long the machine slept.
    pub clock: Arc<dyn Clock>,
    /// Randomness for ids, serials, tokens and jitter.
    pub entropy: Arc<dyn Entropy>,
    /// TCP and Unix connections.
    pub network: Arc<dyn Network>,
    /// File access.
    pub disk: Arc<dyn Disk>,
}

impl Host {
    /// The machine we run on.
    #[must_use]
    pub fn os() -> Self {
        Self {
            clock: Arc::new(OsClock),
            entropy: Arc::new(SystemEntropy),
            network: Arc::new(OsNetwork),
            disk: Arc::new(OsDisk),
        }
    }

    /// The executor for tasks and sockets that must not wait behind request handling.
    #[must_use]
    pub fn priority_executor(&self) -> Executor {
        self.network.priority_executor()
    }

    /// What the machine is called, if it has a name of its own. Anybody who runs it can change that.
    #[must_use]
    pub fn machine_name(&self) -> Option<String> {
        let name = self.disk.read(Path::new("/proc/sys/kernel/hostname"));
        let name = String::from_utf8(name.ok()?).ok()?.trim().to_owned();
        (!name.is_empty() && name != "localhost").then_some(name)
    }
}
