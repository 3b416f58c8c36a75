//! Collects the measurements and violations of a run, and renders them as Markdown.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::growth::Growth;
use super::site::{MARGIN, SVID_TTL};
use super::traffic::{Exemption, Handshake, now};

#[derive(Default)]
pub struct Tally {
    failed: usize,
    total: usize,
}

impl Tally {
    pub fn add(&mut self, has_failed: bool) {
        self.failed += usize::from(has_failed);
        self.total += 1;
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} of {}", self.failed, self.total)
    }
}

#[derive(Default)]
pub struct Report {
    started_at: Duration,
    episode: String,
    episode_rows: String,
    withdrawal_rows: String,
    violations: Vec<String>,
    handshakes: BTreeMap<String, Tally>,
    exempt_handshakes: Tally,
    late_withdrawals: Tally,
    authorities: BTreeSet<String>,
    pub missing_findings: Tally,
    pub false_findings: Tally,
    pub environmental_findings: BTreeSet<String>,
    pub growth: Growth,
}

fn seconds(duration: Duration) -> String {
    format!("{:.2} s", duration.as_secs_f64())
}

/// Formats the time of day in UTC, as in the daemons' logs.
fn time_of_day(at: Duration) -> String {
    let at = at.as_secs();
    format!("{:02}:{:02}:{:02}", at / 3600 % 24, at / 60 % 60, at % 60)
}

impl Report {
    pub fn start() -> Self {
        Self {
            started_at: now(),
            ..Self::default()
        }
    }

    pub fn elapsed(&self) -> Duration {
        now() - self.started_at
    }

    /// Counts only authorities whose certificates were used in successful handshakes.
    pub fn rotations(&self) -> u64 {
        self.authorities.len().saturating_sub(1) as u64
    }

    pub fn has_passed(&self) -> bool {
        self.violations.is_empty()
    }

    pub fn start_episode(&mut self, title: &str) {
        self.episode = format!("{} {}", time_of_day(now()), title.replace('"', ""));
        eprintln!("{}", self.episode);
    }

    pub fn add_violation(&mut self, text: &str) {
        eprintln!("  VIOLATION: {text}");
        self.violations
            .push(format!("- {}: {text}\n", self.episode));
    }

    pub fn add_withdrawal(
        &mut self,
        command: Duration,
        delays: &[(&str, Option<Duration>); 3],
        limit: Duration,
    ) {
        let cells = delays
            .map(|(_, delay)| delay.map_or_else(|| "not observed".to_owned(), seconds))
            .join(" | ");
        eprintln!("  {cells}");
        self.withdrawal_rows += &format!(
            "| {} | {} | {cells} | {limit:?} |\n",
            self.episode,
            seconds(command)
        );
        let late = delays
            .iter()
            .filter(|(_, delay)| delay.is_none_or(|delay| delay > limit));
        let late: Vec<_> = late.map(|(name, _)| *name).collect();
        self.late_withdrawals.add(!late.is_empty());
        if !late.is_empty() {
            self.add_violation(&format!(
                "the withdrawal did not reach {} within {limit:?}",
                late.join(", ")
            ));
        }
    }

    pub fn finish_episode(&mut self, handshakes: &[Handshake], exemption: Option<&Exemption>) {
        let (mut forbidden, mut allowed) = (Vec::new(), Vec::new());
        for handshake in handshakes {
            self.authorities.extend(handshake.authority.clone());
            let (tally, failures) = match exemption.is_some_and(|one| one.covers(handshake)) {
                true => (&mut self.exempt_handshakes, &mut allowed),
                false => (
                    self.handshakes
                        .entry(handshake.consumer.clone())
                        .or_default(),
                    &mut forbidden,
                ),
            };
            tally.add(handshake.error.is_some());
            failures.extend(handshake.error.is_some().then_some(handshake));
        }
        if let Some((first, last)) = forbidden.first().zip(forbidden.last()) {
            let (from, until) = (time_of_day(first.at()), time_of_day(last.at()));
            self.add_violation(&format!(
                "failed handshakes from {from} to {until}: {}, starting with {first:?}",
                forbidden.len()
            ));
        }
        let recovery = allowed.last().zip(exemption);
        let recovery = recovery
            .map(|(last, exemption)| seconds(last.at().saturating_sub(exemption.repaired_at)));
        let load = std::fs::read_to_string("/proc/loadavg").unwrap();
        self.episode_rows += &format!(
            "| {} | {} | {} | {} | {} | {} |\n",
            self.episode,
            handshakes.len(),
            forbidden.len(),
            allowed.len(),
            recovery.unwrap_or_default(),
            load.split(' ').next().unwrap(),
        );
    }

    pub fn render(&self, seed: u64) -> String {
        let Self {
            exempt_handshakes,
            late_withdrawals,
            missing_findings,
            false_findings,
            environmental_findings,
            withdrawal_rows,
            episode_rows,
            ..
        } = self;
        let handshakes = self
            .handshakes
            .iter()
            .map(|(consumer, tally)| format!("{consumer}: {tally}"));
        format!(
            "# Endurance run

Seed {seed}, {elapsed} s. SVIDs last {SVID_TTL:?}, so the margin is {MARGIN:?}.

| Measurement | Result |
|--|--|
| CA rotations | {rotations} |
| Failed handshakes that had to succeed | {handshakes} |
| Failed handshakes of nodes after a withdrawal or an outage beyond the margin | {exempt_handshakes} |
| Late withdrawals | {late_withdrawals} |
| Missing `doctor` findings | {missing_findings} |
| `doctor` reports with false findings | {false_findings} |
| Findings about the setup or the machine, not judged | {environmental_findings:?} |

## Withdrawals

Each consumer's time starts when the command returns.

| Episode | Command | go-spiffe | Envoy | nginx | Limit |
|--|--|--|--|--|--|
{withdrawal_rows}
## Episodes

| Episode | Handshakes | Forbidden failures | Allowed failures | Last one after the repair | Load average |
|--|--|--|--|--|--|
{episode_rows}
## Growth

Each cell shows the value after the upgrade, halfway through the episodes, and at the end.

{growth}
## Verdict: {verdict}

{violations}",
            elapsed = self.elapsed().as_secs(),
            rotations = self.rotations(),
            handshakes = Vec::from_iter(handshakes).join("; "),
            growth = self.growth.table(),
            verdict = if self.has_passed() { "passed" } else { "FAILED" },
            violations = self.violations.concat(),
        )
    }
}
