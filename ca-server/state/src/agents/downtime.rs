//! Records long gaps in cluster time, which do not count towards the expiry of agent records.
//!
//! A running cluster commits a command every minute, so a gap is an outage, a restore or a clock jump. Gaps are at least
//! a day of uptime apart, which bounds their number.

use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::state::v1::{self as wire, downtime::Gap};

use crate::State;
use crate::core::format::FORMAT_AGENT_EXPIRY;

/// How much of the time between two commands counts as uptime.
pub(super) const COUNTED_GAP_MAX: Duration = Duration::from_hours(24);

/// The recent gaps in cluster time.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Downtime(wire::Downtime);

impl Downtime {
    /// Discards what lies after `now_ms`, because a new epoch may have set the snapshot's time back.
    pub(crate) fn decode(mut wire: wire::Downtime, now_ms: i64) -> Self {
        wire.recorded_since_ms = wire.recorded_since_ms.min(now_ms);
        wire.gaps.retain_mut(|gap| {
            gap.end_ms = gap.end_ms.min(now_ms);
            gap.start_ms < gap.end_ms
        });
        Self(wire)
    }

    pub(crate) fn encode(&self) -> wire::Downtime {
        self.0.clone()
    }

    /// Drops the gaps that precede the last `uptime`, and returns the start of that period. Returns `None` if the period
    /// may contain a gap from before the recording started.
    pub(super) fn retain_uptime(&mut self, uptime: Duration, now: Timestamp) -> Option<Timestamp> {
        let start = start_of_uptime(&self.0.gaps, uptime, now);
        self.0.gaps.retain(|gap| gap.end_ms > start.unix_millis());
        (start.unix_millis() >= self.0.recorded_since_ms).then_some(start)
    }
}

/// Goes back from `now` by `uptime`, skipping the gaps.
fn start_of_uptime(gaps: &[Gap], uptime: Duration, now: Timestamp) -> Timestamp {
    let mut start_ms = now.saturating_sub(uptime).unix_millis();
    for gap in gaps.iter().rev() {
        if gap.end_ms > start_ms {
            start_ms = start_ms.saturating_sub(gap.end_ms.saturating_sub(gap.start_ms));
        }
    }
    Timestamp::from_unix_millis(start_ms)
}

impl State {
    /// Records that cluster time has moved from `before` to its current value.
    pub(super) fn record_downtime(&mut self, before: Timestamp) {
        let now_ms = self.now.unix_millis();
        let Some(Downtime(downtime)) = &mut self.downtime else {
            if self.format_version() >= FORMAT_AGENT_EXPIRY {
                self.downtime = Some(Downtime(wire::Downtime {
                    recorded_since_ms: now_ms,
                    gaps: Vec::new(),
                }));
            }
            return;
        };
        let start_ms = before.saturating_add(COUNTED_GAP_MAX).unix_millis();
        if start_ms < now_ms {
            downtime.gaps.push(Gap {
                start_ms,
                end_ms: now_ms,
            });
        }
    }
}
