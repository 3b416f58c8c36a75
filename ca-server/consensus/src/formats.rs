//! Which formats the other members understand.
//!
//! Responsible for: what each said last, and what that comes to. Always holds: a member that has not said
//! so lately counts as one that may have been started with an older build. Not here: carrying it between
//! members ([`super::compare`]), and raising the format (`ca_server::cluster::format`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mintmark_identity::clock::Clock;
use mintmark_runtime::boot_instant::BootInstant;
use mintmark_state::{FORMAT_FIRST, FORMAT_NEWEST};

use super::type_config::NodeId;

/// Members are asked every second; whoever has missed some rounds may be another build by now.
const AGE_MAX: Duration = Duration::from_secs(5);

/// What members said. A clone shares it.
#[derive(Debug, Clone)]
pub struct MemberFormatVersions {
    clock: Arc<dyn Clock>,
    said: Arc<Mutex<BTreeMap<NodeId, (u32, BootInstant)>>>,
}

impl MemberFormatVersions {
    /// Nobody has said anything yet.
    #[must_use]
    pub fn new(clock: Arc<dyn Clock>) -> Self {
        let said = Arc::default();
        Self { clock, said }
    }

    /// A member said what it understands; 0 is what the first release says.
    pub fn record_format_version(&self, node: NodeId, format: u32) {
        let format = format.max(FORMAT_FIRST);
        let now = BootInstant::now(&*self.clock);
        self.lock().insert(node, (format, now));
    }

    /// The newest format that this build and all of these members understand; `None` when one of them has
    /// not said so lately.
    #[must_use]
    pub fn common_format_version(&self, mut others: impl Iterator<Item = NodeId>) -> Option<u32> {
        let (said, now) = (self.lock(), BootInstant::now(&*self.clock));
        others.try_fold(FORMAT_NEWEST, |all, node| {
            let (format, at) = said.get(&node)?;
            (now.since(*at) <= AGE_MAX).then_some(all.min(*format))
        })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, (u32, BootInstant)>> {
        // Every critical section leaves the map whole.
        self.said.lock().unwrap_or_else(PoisonError::into_inner)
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
