//! Charts as inline SVG.
//!
//! Coordinates are percentages, so that charts can fill any width without scaling their text. They are set as
//! attributes because the content security policy forbids inline styles.

use std::time::Duration;

use maud::{Markup, html};
use mintmark_identity::clock::Timestamp;

use crate::components::Tone;
use crate::text::{count, format_number};

/// Number of labels on the time axis.
const TIME_LABELS: usize = 4;

/// Formats `part` as a percentage of `whole`, clamped to 0–100.
pub(crate) fn percent(part: f64, whole: f64) -> String {
    let share = if whole > 0.0 { part / whole } else { 0.0 };
    format!("{:.2}%", share.clamp(0.0, 1.0) * 100.0)
}

/// Counts in consecutive periods of equal length.
#[derive(Debug)]
pub struct BarChart<'a> {
    /// The singular noun for the items being counted.
    pub noun: &'static str,
    pub start: Timestamp,
    pub period: Duration,
    pub counts: &'a [u64],
}

impl BarChart<'_> {
    #[must_use]
    pub fn render(&self) -> Markup {
        let peak = self.counts.iter().copied().max().unwrap_or(0);
        let top = axis_maximum(peak);
        let bars = self.counts.len() as f64;
        let label = format!("Bar chart with a peak of {}", count(peak, self.noun));
        let step = self.counts.len().div_ceil(TIME_LABELS).max(1);
        html! {
            div.chart {
                div.scale aria-hidden="true" { @for value in [top, top / 2, 0] { span { (format_number(value)) } } }
                svg role="img" aria-label=(label) {
                    @for y in ["0", "50%", "100%"] { line x1="0" x2="100%" y1=(y) y2=(y) {} }
                    @for (index, &value) in self.counts.iter().enumerate().filter(|(_, value)| **value > 0) {
                        // Keep small counts visible next to large ones.
                        @let height = (value as f64 / top as f64).max(0.01);
                        rect x=(percent(index as f64 + 0.15, bars)) width=(percent(0.7, bars))
                            y=(percent(1.0 - height, 1.0)) height=(percent(height, 1.0)) rx="1.5" {
                            title { (count(format_number(value), self.noun)) " from " (self.label(index)) " UTC" }
                        }
                    }
                    @for index in (0..self.counts.len()).step_by(step) {
                        text x=(percent(index as f64, bars)) y="100%" dy="18" { (self.label(index)) }
                    }
                    text x="100%" y="100%" dy="18" text-anchor="end" { "now" }
                }
            }
        }
    }

    /// Formats the start of a period as `HH:MM`, with the date if the chart spans more than a day.
    fn label(&self, index: usize) -> String {
        let after = |periods: usize| {
            self.period
                .saturating_mul(u32::try_from(periods).unwrap_or(u32::MAX))
        };
        let time = self.start.saturating_add(after(index)).to_string();
        let first = if after(self.counts.len()) > Duration::from_hours(24) {
            5
        } else {
            11
        };
        time.get(first..16).unwrap_or_default().replace('T', " ")
    }
}

/// Returns a round, even number that is at least `peak`.
fn axis_maximum(peak: u64) -> u64 {
    let magnitude = 10_u64.pow(peak.max(1).ilog10());
    let mut candidates = [2, 4, 6, 8, 10]
        .into_iter()
        .map(|factor| magnitude.saturating_mul(factor));
    candidates.find(|top| *top >= peak).unwrap_or(peak)
}

/// Renders the parts of a total as a single stacked bar. The bar is decorative, so the caller must also list the
/// numbers.
#[must_use]
pub fn share_bar(shares: &[(u64, Tone)]) -> Markup {
    let sum = |shares: &[(u64, Tone)]| shares.iter().map(|(value, _)| *value as f64).sum::<f64>();
    let total = sum(shares);
    html! {
        svg.shares aria-hidden="true" {
            @for (index, (value, tone)) in shares.iter().enumerate() {
                rect class=(tone.class()) x=(percent(sum(&shares[..index]), total))
                    width=(percent(*value as f64, total)) height="100%" {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(counts: &[u64]) -> String {
        let chart = BarChart {
            noun: "SVID",
            start: Timestamp::from_unix_secs(3_600),
            period: Duration::from_secs(60),
            counts,
        };
        chart.render().into_string()
    }

    #[test]
    fn bars_are_proportional_and_labelled() {
        let chart = render(&[0, 10, 40, 0]);
        assert_eq!(chart.matches("<rect").count(), 2);
        assert!(chart.contains("y=\"75.00%\" height=\"25.00%\""), "{chart}");
        assert!(chart.contains("40 SVIDs from 01:02 UTC"), "{chart}");
    }

    #[test]
    fn empty_and_extreme_counts_have_a_valid_scale() {
        assert_eq!([0, 1, 7, 10, 450].map(axis_maximum), [2, 2, 8, 20, 600]);
        for chart in [
            render(&[]),
            render(&[0]),
            render(&[u64::MAX, 1]),
            share_bar(&[(0, Tone::Good)]).0,
        ] {
            assert!(!chart.contains("NaN") && !chart.contains("inf"), "{chart}");
        }
    }
}
