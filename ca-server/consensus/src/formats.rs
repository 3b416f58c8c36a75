//! Tracks the format version that each member supports, as reported through [`super::compare`].
//!
//! A member without a recent report may have restarted with an older build, so its version is treated as unknown.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Clock;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_state::{FORMAT_FIRST, FORMAT_NEWEST};
use parking_lot::{Mutex, MutexGuard};

use super::type_config::NodeId;

/// Members are polled every second. A member that has missed several polls may have restarted with a different build.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The last version reported by each member. Clones share state.
#[derive(Debug, Clone)]
pub struct MemberFormatVersions {
    clock: Arc<dyn Clock>,
    said: Arc<Mutex<BTreeMap<NodeId, (u32, BootInstant)>>>,
}

impl MemberFormatVersions {
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let said = Arc::default();
        Self { clock, said }
    }

    /// Records a member's newest supported format. The first release reports 0.
    pub fn record_format_version(&self, node: NodeId, format: u32) {
        let format = format.max(FORMAT_FIRST);
        let now = BootInstant::now(&*self.clock);
        self.lock().insert(node, (format, now));
    }

    /// Returns the newest format supported by this build and all of `others`, or `None` if any of them has not reported
    /// recently.
    #[must_use]
    pub fn common_format_version(&self, mut others: impl Iterator<Item = NodeId>) -> Option<u32> {
        let (said, now) = (self.lock(), BootInstant::now(&*self.clock));
        others.try_fold(FORMAT_NEWEST, |all, node| {
            let (format, at) = said.get(&node)?;
            (now.since(*at) <= AGE_MAX).then_some(all.min(*format))
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (u32, BootInstant)>> {
        // No critical section leaves the map inconsistent.
        self.said.lock()
    }
}

#[cfg(test)]
mod tests {
    use mintmark_identity::clock::ManualClock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn all_understand_what_the_oldest_build_does() {
        let clock = Arc::new(ManualClock::default());
        let formats = MemberFormatVersions::new(clock.clone());
        let of = |others: &[NodeId]| formats.common_format_version(others.iter().copied());
        assert_eq!(of(&[]), Some(FORMAT_NEWEST), "a server alone");
        assert_eq!(of(&[2]), None, "it has not said anything yet");
        formats.record_format_version(2, FORMAT_NEWEST + 1);
        formats.record_format_version(3, 0);
        assert_eq!(of(&[2]), Some(FORMAT_NEWEST));
        assert_eq!(of(&[2, 3]), Some(FORMAT_FIRST), "the first release");
        tokio::time::advance(AGE_MAX + Duration::from_millis(1)).await;
        assert_eq!(of(&[2]), None, "it may have been replaced since");
        formats.record_format_version(2, 0);
        clock.sleep(AGE_MAX * 2);
        assert_eq!(of(&[2]), None, "or while this machine slept");
    }
}
