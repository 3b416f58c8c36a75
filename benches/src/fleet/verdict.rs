//! The pass criteria of the `counts`, `growth` and `soak` scenarios. A figure that is missing fails.

use anyhow::{Context as _, Result, ensure};

use super::summary::median;

/// How much more than proportional work is accepted. Batching and message sizes vary between runs.
const GROWTH_SLACK: f64 = 1.5;

/// Fails if work grew faster than the load, which grew by `load_ratio`.
pub fn check_growth(small: Option<f64>, large: Option<f64>, load_ratio: f64) -> Result<()> {
    let (small, large) = small.zip(large).context("the counter is missing")?;
    ensure!(large > 0.0, "the counter does not move under load");
    ensure!(
        large <= small * load_ratio * GROWTH_SLACK,
        "grew from {small} to {large} for {load_ratio} times the load"
    );
    Ok(())
}

pub fn check_idle(work: Option<f64>) -> Result<()> {
    let work = work.context("the counter is missing")?;
    ensure!(work == 0.0, "grew by {work} while idle");
    Ok(())
}

/// How far a series may rise: by a fraction of its level, plus a constant for noise.
#[derive(Debug, Clone, Copy)]
pub struct Tolerance {
    pub relative: f64,
    pub absolute: f64,
}

/// Fails if the median of the last third exceeds that of the middle third. The first third is warm-up.
pub fn check_flat(series: &[Option<f64>], tolerance: Tolerance) -> Result<()> {
    let series: Option<Vec<f64>> = series.iter().copied().collect();
    let series = series.context("a sample is missing")?;
    let third = series.len() / 3;
    ensure!(third > 0, "too few samples");
    let (middle, last) = series[series.len() - 2 * third..].split_at(third);
    let (before, after) = (median(middle), median(last));
    ensure!(
        after <= before * (1.0 + tolerance.relative) + tolerance.absolute,
        "rose from {before:.1} to {after:.1}"
    );
    Ok(())
}

/// Also fails if a count has fallen, so that the baseline keeps each gain and a probe cannot die unnoticed.
pub fn check_count(count: f64, baseline: Option<[f64; 2]>) -> Result<()> {
    let [low, high] = baseline.with_context(|| format!("is {count:.2}, but has no baseline"))?;
    ensure!(
        (low..=high).contains(&count),
        "is {count:.2}, expected {low} to {high}"
    );
    Ok(())
}

/// Combines named checks into one result that lists every failure.
pub fn all_pass(checks: Vec<(String, Result<()>)>) -> Result<()> {
    let failure = |(name, result): (String, Result<()>)| Some(format!("{name}: {}", result.err()?));
    let failures: Vec<String> = checks.into_iter().filter_map(failure).collect();
    ensure!(failures.is_empty(), "{}", failures.join("; "));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEN_PERCENT: Tolerance = Tolerance {
        relative: 0.1,
        absolute: 1.0,
    };

    fn is_flat(series: &[u8]) -> bool {
        let series: Vec<_> = series.iter().map(|one| Some(f64::from(*one))).collect();
        check_flat(&series, TEN_PERCENT).is_ok()
    }

    #[test]
    fn linear_work_passes_and_quadratic_work_fails() {
        assert!(check_growth(Some(100.0), Some(100.0), 4.0).is_ok());
        assert!(check_growth(Some(100.0), Some(450.0), 4.0).is_ok());
        assert!(check_growth(Some(100.0), Some(1600.0), 4.0).is_err());
        assert!(check_growth(Some(0.0), Some(1.0), 4.0).is_err());
    }

    #[test]
    fn a_missing_or_dead_counter_fails() {
        assert!(check_growth(None, Some(1.0), 4.0).is_err());
        assert!(check_growth(Some(1.0), None, 4.0).is_err());
        assert!(check_growth(Some(0.0), Some(0.0), 4.0).is_err());
        assert!(check_idle(None).is_err());
    }

    #[test]
    fn a_count_must_stay_in_its_range() {
        let passes = |count| check_count(count, Some([2.0, 3.0])).is_ok();
        assert_eq!([0.0, 2.0, 3.0, 3.1].map(passes), [false, true, true, false]);
        assert!(check_count(1.0, None).is_err());
    }

    #[test]
    fn any_work_while_idle_fails() {
        assert!(check_idle(Some(0.0)).is_ok());
        assert!(check_idle(Some(1.0)).is_err());
    }

    #[test]
    fn a_leak_fails_but_warm_up_and_one_spike_pass() {
        assert!(!is_flat(&[10, 20, 30, 40, 50, 60, 70, 80, 90]));
        assert!(is_flat(&[10, 30, 45, 50, 50, 51, 50, 52, 51]));
        assert!(is_flat(&[50, 50, 50, 50, 50, 50, 50, 200, 50]));
    }

    #[test]
    fn a_series_with_gaps_or_too_few_samples_fails() {
        assert!(!is_flat(&[50, 50]));
        assert!(check_flat(&[Some(1.0), None, Some(1.0)], TEN_PERCENT).is_err());
    }

    #[test]
    fn every_failed_check_is_named() {
        let checks = [("a", Some(1.0)), ("b", Some(0.0)), ("c", None)];
        let checks = checks.map(|(name, work)| (name.to_owned(), check_idle(work)));
        assert_eq!(
            all_pass(checks.into()).unwrap_err().to_string(),
            "a: grew by 1 while idle; c: the counter is missing"
        );
    }
}
