//! The median and the range of each figure over all rounds, with a column for each target.

use std::collections::BTreeMap;

pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

/// A scenario, and the position among its rows in one run. Every run reports its sizes and loads in the same order.
type RowKey = (String, usize);

#[derive(Debug, Default)]
pub struct Summary {
    /// The target of each run so far.
    runs: Vec<String>,
    /// Rows of the current run, by scenario.
    positions: BTreeMap<String, usize>,
    /// In the order in which they were first reported.
    figures: Vec<(RowKey, String)>,
    /// By index into `figures`, and by target.
    values: BTreeMap<(usize, String), Vec<f64>>,
}

impl Summary {
    pub fn start_run(&mut self, target: &str) {
        self.runs.push(target.to_owned());
        self.positions.clear();
    }

    pub fn add(&mut self, scenario: &str, figures: &[(String, f64)]) {
        let target = self.runs.last().expect("a run has started");
        let position = self.positions.entry(scenario.to_owned()).or_default();
        *position += 1;
        for (name, value) in figures {
            let figure = ((scenario.to_owned(), *position), name.clone());
            let index = self.figures.iter().position(|known| *known == figure);
            let index = index.unwrap_or_else(|| {
                self.figures.push(figure);
                self.figures.len() - 1
            });
            self.values
                .entry((index, target.clone()))
                .or_default()
                .push(*value);
        }
    }

    pub fn to_markdown(&self, targets: &[&str]) -> String {
        let mut table = format!(
            "| Scenario | Figure | {} |\n|--|--|{}\n",
            targets.join(" | "),
            "--|".repeat(targets.len())
        );
        for (index, ((scenario, position), name)) in self.figures.iter().enumerate() {
            let cells = Vec::from_iter(targets.iter().map(|target| self.cell(index, target)));
            table += &format!(
                "| {scenario} {position} | {name} | {} |\n",
                cells.join(" | ")
            );
        }
        table
    }

    fn cell(&self, figure: usize, target: &str) -> String {
        let Some(values) = self.values.get(&(figure, target.to_owned())) else {
            return "–".to_owned();
        };
        let mut cell = ((median(values) * 100.0).round() / 100.0).to_string();
        let [low, high] =
            [f64::min, f64::max].map(|pick| values.iter().copied().fold(values[0], pick));
        if low < high {
            cell += &format!(" ({low} to {high})");
        }
        // A round that timed out has no figure, so the median of the others is too good.
        let rounds = self.runs.iter().filter(|run| *run == target).count();
        if values.len() < rounds {
            cell += &format!(" **in only {} of {rounds} rounds**", values.len());
        }
        cell
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_and_sizes_stay_apart_and_a_missing_round_is_marked() {
        let mut summary = Summary::default();
        for (target, rows) in [
            ("new", &[9.0, 20.0][..]),
            ("old", &[5.0]),
            ("new", &[1.0]),
            ("old", &[5.0]),
            ("new", &[2.0, 30.0]),
        ] {
            summary.start_run(target);
            for value in rows {
                summary.add("idle", &[("cpu".to_owned(), *value)]);
            }
        }
        assert_eq!(
            summary.to_markdown(&["new", "old"]),
            "| Scenario | Figure | new | old |\n|--|--|--|--|\n\
             | idle 1 | cpu | 2 (1 to 9) | 5 |\n\
             | idle 2 | cpu | 25 (20 to 30) **in only 2 of 3 rounds** | – |\n"
        );
    }
}
