//! Determines which part of a requested period the audit log covers, and why the rest is missing.

use std::ops::Range;
use std::time::Duration;

use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_html::text::count;
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::audit::v1::{Gap, GapKind, Leaf, SearchRequest};
use mintmark_records::erased::LOST_LEAF_ACTION;
use mintmark_verifier::gaps::{describe_gap, is_damaged_object, restore_gaps, summarize_gaps};
use mintmark_verifier::search::search_leaves;
use mintmark_verifier::server::{audit_client, fetch_log_info, first_event_time};
use tonic::transport::Channel;

use super::document::CoveredPeriod;
use super::facts::ClusterFacts;

/// The range that the audit log covers, and any gaps.
#[derive(Debug, Default)]
pub struct LogHistory {
    /// The time of the first event that the caller may read, or of any event before the requested period.
    begins_at: Option<Timestamp>,
    /// The index of the first available event, if events of the period may have been dropped.
    dropped_before: Option<u64>,
    /// The periods that restores may have removed from the log.
    restores: Vec<Range<Timestamp>>,
    /// Whether the cluster is running on old data and waiting for an operator to confirm the restore.
    is_restore_unconfirmed: bool,
    /// Whether the caller's role hides restores, erased events and the start of the log.
    is_scoped: bool,
    /// The other gaps in the requested period.
    gaps: Vec<Gap>,
    erased: u64,
    lost: u64,
    newer: u64,
}

impl LogHistory {
    pub async fn read(
        since: Timestamp,
        facts: &ClusterFacts,
        channel: &Channel,
    ) -> Result<Self, Failure> {
        let client = audit_client(channel);
        let info = fetch_log_info(&client, Consistency::default()).await?;
        // A report on the local events must not depend on the archive.
        let mut begins_at = first_event_time(&client, info.first_local).await?;
        if info.first_available < info.first_local && begins_at.is_none_or(|local| local > since) {
            begins_at = match first_event_time(&client, info.first_available).await {
                // If these events matter, the search of the period reports them.
                Err(failure) if is_damaged_object(&failure) => Some(since),
                time => time?,
            };
        }
        // A wrong clock may have postdated the first event.
        for reset in info
            .clock_resets
            .iter()
            .filter(|reset| reset.first >= info.first_available)
        {
            begins_at = begins_at.min(Some(Timestamp::from_unix_millis(reset.to_ms)));
        }
        let mut history = Self {
            begins_at,
            is_scoped: facts.cluster_wide.is_none(),
            ..Self::default()
        };
        let Some(cluster) = &facts.cluster_wide else {
            return Ok(history);
        };
        history.is_restore_unconfirmed = cluster.status.hold.is_some();
        let restores = restore_gaps(&info);
        let is_recorded = |gap: &Gap| gap.since_ms != 0 || !gap.vkey.is_empty();
        if info.epoch <= 1 || restores.iter().all(is_recorded) {
            let dated = restores.iter().filter(|gap| gap.since_ms != 0);
            let time = Timestamp::from_unix_millis;
            history
                .restores
                .extend(dated.map(|gap| time(gap.since_ms)..time(gap.until_ms)));
            return Ok(history);
        }
        // Only the log has the times of restores before format 9.
        // A restore performed after the period ended can still remove events from within the period.
        let query = SearchRequest {
            actions: vec!["cluster.epoch".to_owned()],
            since_ms: since.unix_millis(),
            ..SearchRequest::default()
        };
        let mut epochs = Vec::new();
        let gaps = search_leaves(client.clone(), query, Consistency::default(), |leaf| {
            epochs.extend((leaf.decision != "denied").then_some((leaf.index, leaf.time_ms)));
            Ok(())
        })
        .await?;
        // An unreadable event may be the record of a restore.
        history.gaps.extend(
            gaps.into_iter()
                .filter(|gap| matches!(gap.kind(), GapKind::Lost | GapKind::Unreadable)),
        );
        // The cluster state records exactly which period was lost in the latest restore. For earlier restores, estimate
        // it from the preceding event.
        if let Some(latest) = &cluster.status.rebirth {
            epochs.pop();
            let times = [latest.known_until_ms, latest.began_at_ms];
            let [from, to] = times.map(Timestamp::from_unix_millis);
            history.restores.push(from..to);
        }
        for (index, time_ms) in epochs {
            let to = Timestamp::from_unix_millis(time_ms);
            let previous = index.saturating_sub(1).max(info.first_available);
            let from = match first_event_time(&client, previous).await {
                Err(failure) if is_damaged_object(&failure) => Some(since),
                time => time?,
            };
            history.restores.push(from.unwrap_or(to)..to);
        }
        history.restores.sort_by_key(|lost| lost.end);
        Ok(history)
    }

    /// Records a gap in the requested period. The time of dropped events is excluded from the covered period.
    pub fn exclude(&mut self, gap: Gap) {
        match gap.kind() {
            GapKind::Dropped => {
                self.dropped_before = Some(gap.end);
                // Reports show whole seconds, and the second of the first available event may have had dropped events too.
                let until = Timestamp::from_unix_millis(gap.until_ms).floor_to_second();
                if gap.until_ms != 0 {
                    self.begins_at = Some(until.saturating_add(Duration::from_secs(1)));
                }
            }
            // `restores` has these.
            GapKind::Restored if gap.since_ms != 0 || gap.vkey.is_empty() => {}
            _ => self.gaps.push(gap),
        }
    }

    /// Records an event from the requested period.
    pub fn observe(&mut self, leaf: &Leaf) {
        if leaf.action == LOST_LEAF_ACTION {
            self.lost = self.lost.saturating_add(1);
        } else if !leaf.erased_sha256.is_empty() {
            self.erased = self.erased.saturating_add(1);
        } else if !leaf.newer_encoding.is_empty() {
            self.newer = self.newer.saturating_add(1);
        }
    }

    /// Returns the part of `period` between the first event and `now`, unless all of its events are missing.
    pub fn covered(&self, period: &Range<Timestamp>, now: Timestamp) -> Option<CoveredPeriod> {
        let (from, to) = (period.start.max(self.begins_at?), period.end.min(now));
        let removes_all = |lost: &Range<Timestamp>| lost.start < from && to <= lost.end;
        let lacks_all = |gap: &Gap| {
            matches!(gap.kind(), GapKind::Lost | GapKind::Unreadable)
                && gap.since_ms < from.unix_millis()
                && to.unix_millis() <= gap.until_ms
        };
        (from < to && !self.gaps.iter().any(lacks_all) && !self.restores.iter().any(removes_all))
            .then(|| CoveredPeriod {
                since: from.floor_to_second().to_string(),
                until: to.floor_to_second().to_string(),
            })
    }

    /// Describes each reason why the log is an incomplete record of `period`.
    pub fn warnings(&self, period: &Range<Timestamp>, now: Timestamp) -> Vec<String> {
        let mut warnings = Vec::new();
        if self.covered(period, now).is_none() {
            warnings.push("The audit log covers no part of the requested period.".to_owned());
        }
        if let Some(first) = self.begins_at.filter(|first| *first > period.start) {
            let log = if self.is_scoped {
                "The visible part of the audit log"
            } else {
                "The audit log"
            };
            warnings.push(format!(
                "{log} begins at {}. This report has no evidence for the time before that.",
                first.floor_to_second()
            ));
        }
        if let Some(first) = self.dropped_before {
            warnings.push(format!("The cluster dropped the audit events before event {first}, so the figures omit them."));
        }
        if period.end > now {
            warnings.push(format!(
                "The requested period has not ended. This report has no evidence for the time after {}.",
                now.floor_to_second()
            ));
        }
        let overlaps =
            |lost: &&Range<Timestamp>| lost.start < period.end && period.start < lost.end;
        warnings.extend(self.restores.iter().filter(overlaps).map(|lost| {
            format!(
                "The cluster was restored at {}. Events between {} and the restore may be missing.",
                lost.end.floor_to_second(),
                lost.start.floor_to_second()
            )
        }));
        for gap in summarize_gaps(&self.gaps) {
            warnings.push(format!(
                "The figures may be too low, because {}.",
                describe_gap(&gap)
            ));
        }
        if self.is_restore_unconfirmed {
            warnings.push("The cluster is running on outdated data and awaits confirmation of a restore. Recent events are missing.".to_owned());
        }
        if self.erased > 0 {
            warnings.push(format!(
                "The retention settings erased the details of {} in this period. Erased events are still counted by \
                 action, but not in the figures for the admin socket and for minted SVIDs.",
                count(self.erased, "event")
            ));
        }
        if self.lost > 0 {
            warnings.push(format!(
                "All servers have lost the content of {} in this period, so the figures may be too low.",
                count(self.lost, "event")
            ));
        }
        if self.newer > 0 {
            warnings.push(format!(
                "A newer release wrote {} in this period, with details that this report omits.",
                count(self.newer, "event")
            ));
        }
        if self.is_scoped {
            warnings.push("The author's role is limited to a scope. This report omits other events, the configuration and the access list, and cannot show restores, erased events or whether this is a development cluster.".to_owned());
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Timestamp = day(100);

    const fn day(number: i64) -> Timestamp {
        Timestamp::from_unix_secs(number * 86_400)
    }

    fn log_since_day_10() -> LogHistory {
        LogHistory {
            begins_at: Some(day(10)),
            ..LogHistory::default()
        }
    }

    #[track_caller]
    fn check(log: &LogHistory, days: Range<i64>, covered: Option<Range<i64>>, warnings: &[&str]) {
        let period = day(days.start)..day(days.end);
        let covered = covered.map(|days| CoveredPeriod {
            since: day(days.start).to_string(),
            until: day(days.end).to_string(),
        });
        assert_eq!(log.covered(&period, NOW), covered);
        let found = log.warnings(&period, NOW);
        assert_eq!(found.len(), warnings.len(), "{found:?}");
        for (found, expected) in found.iter().zip(warnings) {
            assert!(found.contains(expected), "{found}");
        }
    }

    #[test]
    fn a_period_is_covered_only_from_the_first_event_until_now() {
        let log = log_since_day_10();
        check(&log, 20..100, Some(20..100), &[]);
        check(&log, 0..50, Some(10..50), &["begins at 1970-01-11"]);
        check(&log, 0..5, None, &["no part", "begins at"]);
        check(&log, 50..200, Some(50..100), &["has not ended"]);
        check(&log, 150..200, None, &["no part", "has not ended"]);
    }

    #[test]
    fn a_dropped_period_is_not_covered() {
        let mut log = log_since_day_10();
        log.exclude(Gap {
            kind: GapKind::Dropped.into(),
            end: 512,
            until_ms: day(30).unix_millis() - 300,
            ..Gap::default()
        });
        let dropped = "dropped the audit events before event 512";
        check(&log, 20..50, Some(30..50), &["begins at", dropped]);
        check(&log, 20..30, None, &["no part", "begins at", dropped]);
    }

    #[test]
    fn a_period_within_a_lost_object_is_not_covered() {
        let mut log = log_since_day_10();
        let [since_ms, until_ms] = [40, 60].map(|number| day(number).unix_millis());
        log.exclude(Gap {
            kind: GapKind::Lost.into(),
            first: 256,
            end: 512,
            since_ms,
            until_ms,
            vkey: String::new(),
        });
        let lost = "has lost events from 256 to 511 (1970-02-10";
        check(&log, 20..50, Some(20..50), &[lost]);
        check(&log, 45..55, None, &["no part", lost]);
    }

    #[test]
    fn a_restore_is_reported_for_every_period_that_it_affects() {
        let mut log = log_since_day_10();
        log.restores.push(day(40)..day(60));
        let restored = "restored at 1970-03-02T00:00:00Z. Events between 1970-02-10";
        check(&log, 20..30, Some(20..30), &[]);
        check(&log, 20..50, Some(20..50), &[restored]);
        check(&log, 45..55, None, &["no part", restored]);
        check(&log, 70..80, Some(70..80), &[]);
        log.is_restore_unconfirmed = true;
        check(&log, 70..80, Some(70..80), &["outdated data"]);
    }

    #[test]
    fn erased_lost_and_hidden_events_are_reported() {
        let mut log = log_since_day_10();
        log.observe(&Leaf::default());
        for action in ["x509.issue", "jwt.issue", LOST_LEAF_ACTION] {
            log.observe(&Leaf {
                action: action.to_owned(),
                erased_sha256: vec![1; 32],
                ..Leaf::default()
            });
        }
        let warnings = ["details of 2 events", "content of 1 event in"];
        check(&log, 20..30, Some(20..30), &warnings);
        let mut log = log_since_day_10();
        log.is_scoped = true;
        let warnings = ["visible part", "limited to a scope"];
        check(&log, 0..30, Some(10..30), &warnings);
    }
}
