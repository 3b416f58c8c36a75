//! Tracks the SVID that a broker presents to agents.
//!
//! A rejected SVID is not presented again, because retrying with it cannot succeed (Broker Endpoint, section 6).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Serial number of the last SVID that an agent rejected.
#[derive(Debug, Clone, Default)]
pub(crate) struct LastRefusedSerial(Arc<Mutex<Option<String>>>);

/// The SVID that a connection was opened with.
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
    pub(crate) fn mark_refused(&self) {
        self.refused.lock().clone_from(&self.serial);
    }
}
