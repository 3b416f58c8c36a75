//! The own SVIDs that a broker shows to agents.
//!
//! Always holds: one that was refused is not shown again, because repeating it does not help (Broker Endpoint, section 6).
//! Not here: getting another one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Serial number of the last one that an agent did not accept.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastRefusedSerial(Arc<Mutex<Option<String>>>);

/// The one with which a connection was opened.
#[derive(Debug, Clone)]
pub(crate) struct PresentedSvid {
    pub(super) serial: Option<String>,
    pub(super) refused: LastRefusedSerial,
}

impl LastRefusedSerial {
    pub(super) fn matches_serial(&self, serial: &Option<String>) -> bool {
        *self.lock() == *serial
    }

    fn lock(&self) -> MutexGuard<'_, Option<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PresentedSvid {
    /// Does not show it again.
    pub(crate) fn mark_refused(&self) {
        self.refused.lock().clone_from(&self.serial);
    }
}
