//! SVG plots of the idle cost against the number of agents, and against the number of shared entries.
//!
//! The background is transparent and all colours are mid-tones, so that one file works on light and dark pages.

use std::path::Path;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::settings::Scenario;
use super::summary::median;

const PANEL_WIDTH: f64 = 360.0;
const HEIGHT: f64 = 280.0;
/// The edges of a panel's plotting area.
const LEFT: f64 = 48.0;
const RIGHT: f64 = 330.0;
const TOP: f64 = 60.0;
const BOTTOM: f64 = 232.0;
const INK: &str = "#7a828c";
/// Colour and dash pattern of each target. The patterns keep lines apart without colour vision.
const STYLES: [(&str, &str); 4] = [
    ("#1a9e77", "none"),
    ("#d9730d", "7 4"),
    ("#7c7fe0", "2 4"),
    ("#d6589f", "10 4 2 4"),
];
const PANELS: [(&str, &str); 2] = [
    ("server_cpu_percent", "Idle server CPU, % of one core"),
    ("server_rss_mib", "Server memory, MiB"),
];

struct Sweep {
    file: &'static str,
    scenario: Scenario,
    /// The figure on the horizontal axis.
    x: &'static str,
    label: &'static str,
    is_logarithmic: bool,
}

const SWEEPS: [Sweep; 2] = [
    Sweep {
        file: "cost-by-agents.svg",
        scenario: Scenario::Idle,
        x: "agents",
        label: "Agents",
        is_logarithmic: false,
    },
    Sweep {
        file: "cost-by-entries.svg",
        scenario: Scenario::SharedEntries,
        x: "entries",
        label: "Entries shared by all agents",
        is_logarithmic: true,
    },
];

/// Writes a file for each sweep that occurs in the rows of a report.
pub fn write(rows: &[Value], directory: &Path) -> Result<()> {
    let mut targets = Vec::new();
    for target in rows.iter().filter_map(|row| row["target"].as_str()) {
        if !targets.contains(&target) {
            targets.push(target);
        }
    }
    ensure!(
        targets.len() <= STYLES.len(),
        "too many targets: {targets:?}"
    );
    std::fs::create_dir_all(directory)?;
    for sweep in &SWEEPS {
        match render(sweep, rows, &targets) {
            Some(svg) => std::fs::write(directory.join(sweep.file), svg)?,
            None => eprintln!("no data for {}", sweep.file),
        }
    }
    Ok(())
}

type Points = Vec<(f64, f64)>;

fn points(sweep: &Sweep, rows: &[Value], target: &str, y: &str) -> Points {
    let scenario = sweep.scenario.name();
    let point = |row: &Value| {
        Some((
            row["figures"][sweep.x].as_f64()?,
            row["figures"][y].as_f64()?,
        ))
    };
    let rows = rows
        .iter()
        .filter(|row| row["target"] == target && row["scenario"] == scenario);
    let mut points: Points = rows.filter_map(point).collect();
    points.retain(|(x, _)| *x > 0.0 || !sweep.is_logarithmic);
    points.sort_by(|a, b| a.0.total_cmp(&b.0));
    let rounds = points.chunk_by(|a, b| a.0 == b.0);
    rounds
        .map(|same| {
            (
                same[0].0,
                median(&Vec::from_iter(same.iter().map(|one| one.1))),
            )
        })
        .collect()
}

fn render(sweep: &Sweep, rows: &[Value], targets: &[&str]) -> Option<String> {
    let mut body = String::new();
    for (position, (figure, title)) in PANELS.into_iter().enumerate() {
        let series = targets
            .iter()
            .map(|target| points(sweep, rows, target, figure));
        let series: Vec<Points> = series.collect();
        let (offset, panel) = (position as f64 * PANEL_WIDTH, panel(sweep, title, &series)?);
        body += &format!("<g transform=\"translate({offset})\">\n{panel}</g>\n");
    }
    let mut x = LEFT;
    for (target, style) in targets.iter().zip(STYLES) {
        if !points(sweep, rows, target, PANELS[0].0).is_empty() {
            body += &line(&[(x, 14.0), (x + 28.0, 14.0)], style);
            body += &text(x + 34.0, 18.0, "start", target);
            x += 60.0 + 7.0 * target.len() as f64;
        }
    }
    let (width, label) = (2.0 * PANEL_WIDTH, sweep.label.to_lowercase());
    Some(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{HEIGHT}\" viewBox=\"0 0 {width} {HEIGHT}\" \
         font-family=\"sans-serif\" font-size=\"12\" fill=\"{INK}\" role=\"img\">\n\
         <title>Idle server CPU and memory against the number of {label}</title>\n{body}</svg>\n"
    ))
}

fn panel(sweep: &Sweep, title: &str, series: &[Points]) -> Option<String> {
    let all = || series.iter().flatten();
    let (x_min, x_max) = (
        all().map(|point| point.0).reduce(f64::min)?,
        all().map(|point| point.0).reduce(f64::max)?,
    );
    let x_ticks = if sweep.is_logarithmic {
        decades(x_min, x_max)
    } else {
        ticks(x_max)
    };
    let y_ticks = ticks(all().map(|point| point.1).reduce(f64::max)?);
    let scale = |x: f64| if sweep.is_logarithmic { x.log10() } else { x };
    let (first, last, top) = (scale(x_ticks[0]), scale(*x_ticks.last()?), *y_ticks.last()?);
    let to_x = |x: f64| LEFT + (scale(x) - first) / (last - first) * (RIGHT - LEFT);
    let to_y = |y: f64| BOTTOM - y / top * (BOTTOM - TOP);
    let mut svg = text(LEFT, TOP - 14.0, "start", title);
    for &tick in &y_ticks {
        let y = to_y(tick);
        svg += &format!(
            "<path d=\"M{LEFT} {y:.1}H{RIGHT}\" stroke=\"{INK}\" stroke-opacity=\"0.3\"/>\n"
        );
        svg += &text(LEFT - 6.0, y + 4.0, "end", &number(tick));
    }
    for &tick in &x_ticks {
        svg += &text(to_x(tick), BOTTOM + 18.0, "middle", &number(tick));
    }
    svg += &text(
        f64::midpoint(LEFT, RIGHT),
        BOTTOM + 38.0,
        "middle",
        sweep.label,
    );
    // In reverse, so that the first target is drawn on top.
    for (points, style) in series.iter().zip(STYLES).rev() {
        let points: Points = points.iter().map(|(x, y)| (to_x(*x), to_y(*y))).collect();
        svg += &line(&points, style);
        for (x, y) in points {
            let colour = style.0;
            svg += &format!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"3\" fill=\"{colour}\"/>\n");
        }
    }
    Some(svg)
}

/// At most six round values from zero to at least `max`.
fn ticks(max: f64) -> Vec<f64> {
    let max = max.max(5.0);
    let magnitude = 10_f64.powf((max / 5.0).log10().floor());
    let steps = [1.0, 2.0, 5.0].map(|factor| factor * magnitude);
    let step = steps.into_iter().find(|step| step * 5.0 >= max);
    let step = step.unwrap_or(10.0 * magnitude);
    (0..=(max / step).ceil() as u32)
        .map(|n| f64::from(n) * step)
        .collect()
}

/// At least two powers of ten that enclose the range.
fn decades(min: f64, max: f64) -> Vec<f64> {
    let first = min.log10().floor() as i32;
    let last = (max.log10().ceil() as i32).max(first + 1);
    (first..=last).map(|power| 10_f64.powi(power)).collect()
}

fn number(value: f64) -> String {
    match value.round() as u64 {
        whole @ ..1000 => whole.to_string(),
        whole => format!("{},{:03}", whole / 1000, whole % 1000),
    }
}

fn text(x: f64, y: f64, anchor: &str, content: &str) -> String {
    let content = content.replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{content}</text>\n")
}

fn line(points: &[(f64, f64)], (colour, dashes): (&str, &str)) -> String {
    let points: Vec<String> = points
        .iter()
        .map(|(x, y)| format!("{x:.1},{y:.1}"))
        .collect();
    format!(
        "<polyline points=\"{}\" fill=\"none\" stroke=\"{colour}\" stroke-width=\"2\" stroke-dasharray=\"{dashes}\"/>\n",
        points.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn axes_have_round_ticks_that_enclose_the_data() {
        assert_eq!(ticks(198.0), [0.0, 50.0, 100.0, 150.0, 200.0]);
        assert_eq!(ticks(0.0), [0.0, 1.0, 2.0, 3.0, 4.0, 5.0]);
        assert_eq!(ticks(10_000.0).last(), Some(&10_000.0));
        assert_eq!(decades(100.0, 3000.0), [100.0, 1000.0, 10_000.0]);
    }

    #[test]
    fn only_complete_rows_of_the_sweep_are_plotted() {
        let row = |scenario, agents| {
            let figures = json!({"agents": agents, "server_cpu_percent": 5, "server_rss_mib": 50});
            json!({"target": "a", "scenario": scenario, "figures": figures})
        };
        let failed = json!({"target": "a", "scenario": "idle", "figures": {}});
        let rows = [row("idle", 20), row("enrol", 15), failed, row("idle", 10)];
        let plotted = points(&SWEEPS[0], &rows, "a", "server_cpu_percent");
        assert_eq!(plotted, [(10.0, 5.0), (20.0, 5.0)]);
        assert!(render(&SWEEPS[0], &rows, &["a"]).is_some());
        assert_eq!(render(&SWEEPS[1], &rows, &["a"]), None);
    }
}
