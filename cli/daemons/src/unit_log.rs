//! Reads from the journal why a unit has failed or is not ready.

use std::process::Command;

/// Returns the last error or warning since the unit was last started, not counting automatic restarts.
pub fn last_problem(unit: &str) -> Option<String> {
    // The journal may not have stored the last lines yet. Only root can request this.
    let _ = Command::new("journalctl").arg("--sync").output();
    let output = Command::new("journalctl")
        .args(["--output=cat", "--lines=50", "--unit", unit])
        .output()
        .ok()?;
    find_last_problem(&String::from_utf8_lossy(&output.stdout))
}

/// Splits a problem into its description and its next step.
pub fn split_next_step(problem: &str) -> (&str, Option<&str>) {
    match problem.split_once(" next: ") {
        Some((what, next)) => (what.trim_end_matches(';'), Some(next)),
        None => (problem, None),
    }
}

fn find_last_problem(log: &str) -> Option<String> {
    let mut runs = log.rsplit("\nStarting ");
    problem_of_run(runs.next()?).or_else(|| {
        // A unit that keeps failing may just have been started again.
        runs.next()
            .filter(|run| run.contains("Scheduled restart job"))
            .and_then(problem_of_run)
    })
}

fn problem_of_run(log: &str) -> Option<String> {
    let lines: Vec<&str> = log.lines().collect();
    let start = lines
        .iter()
        .rposition(|line| line.starts_with("error["))
        .or_else(|| lines.iter().rposition(|line| line.contains(" WARN ")))?;
    let (first, rest) = lines.get(start..)?.split_first()?;
    // Messages from systemd can appear between the indented lines of an error.
    let details = rest.iter().filter_map(|line| line.strip_prefix("  "));
    let parts: Vec<&str> = std::iter::once(*first)
        .chain(details.map(|line| line.trim_start_matches("why:").trim()))
        .collect();
    Some(parts.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_problem_of_the_latest_start_is_reported() {
        let failed = "Starting Mintmark server...\nT WARN slow\nerror[X]: a\n  why:  b\nFailed.\n  next: c\n";
        let problem = find_last_problem(failed).unwrap();
        assert_eq!(split_next_step(&problem), ("error[X]: a; b", Some("c")));
        for start in [
            "Starting Mintmark server...",
            "Starting a.service - Mintmark server...",
        ] {
            assert_eq!(find_last_problem(&format!("{failed}{start}\n")), None);
            let restarted = format!("{failed}a.service: Scheduled restart job\n{start}\n");
            assert_eq!(find_last_problem(&restarted).unwrap(), problem);
            let waiting = format!("{failed}{start}\nT WARN refused\nT INFO other\n");
            assert_eq!(find_last_problem(&waiting).unwrap(), "T WARN refused");
        }
    }
}
