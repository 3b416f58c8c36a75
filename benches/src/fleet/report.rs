//! Results, printed as a Markdown table and saved as JSON. Each row is written at once, so that an aborted run keeps them.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Result;
use mintmark_identity::clock::{Clock as _, SystemClock};
use serde_json::{Value, json};

use super::latencies::Latencies;
use super::settings::Scenario;
use super::summary::Summary;
use super::usage::Usage;

/// One measurement: named figures, and the errors that occurred during it.
#[derive(Debug, Clone)]
pub struct Row {
    time: Option<String>,
    /// The scenario, and the label if there is one.
    name: String,
    figures: Vec<(String, f64)>,
    errors: BTreeMap<String, u64>,
}

impl Row {
    pub fn new(scenario: Scenario) -> Self {
        Self {
            time: None,
            name: scenario.name(),
            figures: Vec::new(),
            errors: BTreeMap::new(),
        }
    }

    #[must_use]
    pub fn timestamped(mut self) -> Self {
        self.time = Some(SystemClock.now().to_string());
        self
    }

    /// Names the part of the scenario that the row describes.
    #[must_use]
    pub fn labelled(mut self, label: &str) -> Self {
        self.name = format!("{}: {label}", self.name);
        self
    }

    /// Adds a figure, unless it could not be measured.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl Into<Option<f64>>) -> Self {
        if let Some(value) = value.into().filter(|value| value.is_finite()) {
            let rounded = (value * 100.0).round() / 100.0;
            self.figures.push((name.to_owned(), rounded));
        }
        self
    }

    #[must_use]
    pub fn count(self, name: &str, value: usize) -> Self {
        self.with(name, value as f64)
    }

    #[must_use]
    pub fn errors(mut self, name: &str, latencies: &Latencies) -> Self {
        for (cause, count) in &latencies.errors {
            self.errors.insert(format!("{name}: {cause}"), *count);
        }
        self
    }

    #[must_use]
    pub fn latencies(self, name: &str, latencies: &Latencies) -> Self {
        self.errors(name, latencies)
            .with(&format!("{name}_ok"), latencies.successes() as f64)
            .with(&format!("{name}_failed"), latencies.failures() as f64)
            .with(&format!("{name}_p50_ms"), latencies.quantile_ms(0.5))
            .with(&format!("{name}_p99_ms"), latencies.quantile_ms(0.99))
            .with(&format!("{name}_max_ms"), latencies.quantile_ms(1.0))
    }

    /// CPU time and connections are sums over all servers. Commits and written bytes are those of one server.
    #[must_use]
    pub fn per_agent(self, usage: &Usage, agents: usize) -> Self {
        let totals = [
            ("server_cpu_ms", Some(usage.cpu_seconds() * 1e3)),
            (
                "connections",
                usage.increase("api_connections_accepted_total"),
            ),
            ("commits", usage.commits()),
            ("written_bytes", usage.written_bytes()),
        ];
        totals.into_iter().fold(self, |row, (name, total)| {
            let share = total.map(|total| total / agents as f64);
            row.with(&format!("{name}_per_agent"), share)
        })
    }

    /// Server figures are sums over all servers, and percentages are of one core.
    #[must_use]
    pub fn usage(self, usage: &Usage) -> Self {
        let percent = |cpu: f64| cpu / usage.seconds() * 100.0;
        self.with("seconds", usage.seconds())
            .with("server_cpu_seconds", usage.cpu_seconds())
            .with("server_cpu_percent", percent(usage.cpu_seconds()))
            .with("server_rss_mib", usage.end.resident_mib())
            .with("term_changes", usage.term_changes())
            .with(
                "generator_cpu_percent",
                percent(usage.generator_cpu_seconds()),
            )
    }
}

#[derive(Debug)]
pub struct Report {
    /// The name of the servers that are being measured.
    target: String,
    round: u8,
    summary: Summary,
    json: Option<PathBuf>,
    rows: Vec<Value>,
    /// Scenarios that were aborted, or whose check failed.
    pub failures: usize,
}

impl Report {
    pub fn new(json: Option<PathBuf>) -> Self {
        println!("| Target | Scenario | Figures |\n|--|--|--|");
        Self {
            target: String::new(),
            round: 0,
            summary: Summary::default(),
            json,
            rows: Vec::new(),
            failures: 0,
        }
    }

    pub fn start_run(&mut self, target: &str, round: u8) {
        (self.target, self.round) = (target.to_owned(), round);
        self.summary.start_run(target);
    }

    pub fn print_summary(&self, targets: &[&str]) {
        let table = self.summary.to_markdown(targets);
        print!("\nMedians and ranges of {} rounds:\n\n{table}", self.round);
    }

    /// Prints the median and range of consecutive measurements of the current target.
    pub fn print_windows(&self, windows: &[Row]) {
        let mut summary = Summary::default();
        for row in windows {
            summary.start_run(&self.target);
            summary.add(&row.name, &row.figures);
        }
        let table = summary.to_markdown(&[self.target.as_str()]);
        println!(
            "\nMedians and ranges of {} windows:\n\n{table}",
            windows.len()
        );
    }

    pub fn add(&mut self, row: Row) {
        let scenario = row.name;
        self.summary.add(&scenario, &row.figures);
        let figures = row.figures.iter();
        let figures = figures.map(|(name, value)| format!("{name}={value}"));
        let errors = row.errors.iter();
        let errors = errors.map(|(cause, count)| format!("**{count} × {cause}**"));
        let text = row
            .time
            .iter()
            .cloned()
            .chain(figures)
            .chain(errors)
            .collect::<Vec<_>>()
            .join(", ");
        println!(
            "| {} | {scenario} | {} |",
            self.target,
            text.replace('\n', " ")
        );
        let figures: BTreeMap<String, f64> = row.figures.into_iter().collect();
        self.rows.push(json!({
            "target": self.target,
            "round": self.round,
            "time": row.time,
            "scenario": scenario,
            "figures": figures,
            "errors": row.errors,
        }));
        if let Some(path) = &self.json
            && let Err(error) = std::fs::write(path, format!("{:#}\n", json!(self.rows)))
        {
            eprintln!("cannot write {}: {error}", path.display());
        }
    }

    /// Records the failure of a scenario, so that the run can continue with the next.
    pub fn conclude(&mut self, scenario: Scenario, outcome: Result<()>) {
        if let Err(error) = outcome {
            self.failures += 1;
            let mut row = Row::new(scenario);
            row.errors.insert(format!("FAILED: {error:#}"), 1);
            self.add(row);
        }
    }
}
