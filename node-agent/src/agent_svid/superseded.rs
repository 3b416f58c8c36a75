//! Schedules early replacement of the agent's SVID when servers have seen a newer one, or its node has been replaced.
//!
//! The former happens when two servers each issue an SVID and the agent receives the earlier. Backoff is applied to
//! repeated replacements, so that two nodes sharing an identity do not supersede each other in a tight loop.

use mintmark_identity::clock::Timestamp;
use mintmark_runtime::backoff::Backoff;
use tokio::sync::watch;

use crate::connection::timing::SLOW_RETRY;

/// Tracks the rejected SVID version and when to replace it.
#[derive(Debug)]
pub struct SupersededSvidWatch {
    rejected_version: watch::Receiver<u64>,
    backoff: Backoff,
    due: Option<(u64, Timestamp)>,
}

impl SupersededSvidWatch {
    /// `rejected_version` receives the version of an SVID that servers reject.
    #[must_use]
    pub const fn new(rejected_version: watch::Receiver<u64>) -> Self {
        Self {
            rejected_version,
            backoff: SLOW_RETRY,
            due: None,
        }
    }

    /// Waits for a rejection. Never completes once the sender is dropped.
    pub async fn wait_for_change(&mut self) {
        if self.rejected_version.changed().await.is_err() {
            std::future::pending().await
        }
    }

    #[must_use]
    pub fn is_rejected(&self, svid_version: u64) -> bool {
        *self.rejected_version.borrow() == svid_version
    }

    /// Completes once servers have rejected this version.
    pub fn wait_for_rejection(&self, svid_version: u64) -> impl Future<Output = ()> + use<> {
        let mut rejected = self.rejected_version.clone();
        async move {
            if rejected.wait_for(|one| *one == svid_version).await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Returns when to replace this SVID, if servers have rejected it.
    pub fn replacement_time(
        &mut self,
        svid_version: u64,
        now: Timestamp,
        jitter_seed: u64,
    ) -> Option<Timestamp> {
        if svid_version == 0 || *self.rejected_version.borrow_and_update() != svid_version {
            return None;
        }
        let due = self.due.filter(|(of, _)| *of == svid_version);
        let (_, at) = *self.due.insert(due.unwrap_or_else(|| {
            let pause = self.backoff.next_delay(jitter_seed);
            (svid_version, now.saturating_add(pause))
        }));
        Some(at)
    }

    /// Resets the backoff, after an SVID reached its normal renewal time.
    pub const fn reset(&mut self) {
        self.backoff.reset();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]
    use super::*;

    fn at(millis: i64) -> Timestamp {
        Timestamp::from_unix_millis(millis)
    }

    #[test]
    fn only_the_identity_that_was_named_is_replaced() {
        let (tell, rejected_version) = watch::channel(0);
        let mut superseded = SupersededSvidWatch::new(rejected_version);
        assert_eq!(
            superseded.replacement_time(0, at(0), 0),
            None,
            "there is none"
        );
        assert_eq!(superseded.replacement_time(1, at(0), 0), None);
        tell.send(1).unwrap();
        assert_eq!(superseded.replacement_time(1, at(0), 0), Some(at(100)));
        assert_eq!(
            superseded.replacement_time(1, at(9), 7),
            Some(at(100)),
            "it stays"
        );
        assert_eq!(superseded.replacement_time(2, at(9), 0), None);
    }

    #[test]
    fn pauses_grow_until_an_svid_lives_as_long_as_it_should() {
        let (tell, rejected_version) = watch::channel(0);
        let mut superseded = SupersededSvidWatch::new(rejected_version);
        let pause = |superseded: &mut SupersededSvidWatch, svid_version| {
            tell.send(svid_version).unwrap();
            superseded.replacement_time(svid_version, at(0), 0)
        };
        let pauses: Vec<_> = (1..=3)
            .map(|n| pause(&mut superseded, n).unwrap())
            .collect();
        assert_eq!(pauses, [at(100), at(200), at(400)]);
        superseded.reset();
        assert_eq!(pause(&mut superseded, 4), Some(at(100)));
        for svid_version in 5..20 {
            assert!(pause(&mut superseded, svid_version).unwrap() <= at(30_000));
        }
    }
}
