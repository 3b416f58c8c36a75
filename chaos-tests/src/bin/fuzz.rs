//! Runs simulations, seed after seed, on all cores, for as long as one likes.
//!
//!     cargo run --profile simulation -p chaos-tests --bin fuzz -- --seeds 1000
//!     cargo run --profile simulation -p chaos-tests --bin fuzz -- --minutes 60
//!     cargo run --profile simulation -p chaos-tests --bin fuzz -- --seed 4711 --trace
//!     cargo run --profile simulation -p chaos-tests --bin fuzz -- --power-cuts 1000
//!
//! With `--power-cuts` it runs one script instead of seeds, and in each run the power of a machine goes at another of
//! its effects.
//!
//! Each seed runs in a process of its own, so that one that aborts takes nothing along. Exits with 1
//! if a seed violates a property, if undecided runs outnumber the passed ones, or if a hundred seeds or more
//! never activate some fault or never reach some required situation.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    clippy::exit,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    clippy::unwrap_used,
    clippy::expect_used,
    reason = "a test tool stands outside the product"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use chaos_tests::panics::EXIT_UNDECIDED;
use chaos_tests::sim::archive::bucket::CREDENTIALS;
use chaos_tests::sim::history::{Feature, History, Step};
use chaos_tests::sim::plan::scripts::Script;
use chaos_tests::sim::plan::{FAULT_KINDS, SimulationPlan};
use chaos_tests::sim::power_cuts::{self, PowerCut};
use chaos_tests::sim::run::compromise::{compromise_plan, run_compromise};
use chaos_tests::sim::run::run;
use chaos_tests::sim::situations::{RELEASE, SITUATIONS};
use clap::{Parser, ValueEnum as _};
use nix::time::ClockId;
use serde::{Deserialize, Serialize};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The CPU time that one run may use. Wall time would depend on the machine's load.
const CPU_LIMIT: Duration = Duration::from_secs(600);
/// A run is deadlocked if it uses less CPU time than `PROGRESS_MIN` in this period.
const WATCHDOG_PERIOD: Duration = Duration::from_secs(300);
const PROGRESS_MIN: Duration = Duration::from_millis(5);

/// Seeded simulations of whole trust domains.
#[derive(Debug, Parser)]
struct Arguments {
    /// Run this one seed, here, and print what came of it.
    #[arg(long, group = "one")]
    seed: Option<u64>,
    /// Run the script, here, and let the power of a machine go at this effect: `server-1:400`.
    #[arg(long, group = "one", value_name = "MACHINE:NUMBER")]
    power_cut: Option<PowerCut>,
    /// Of one run: print everything that happened.
    #[arg(long, requires = "one")]
    trace: bool,
    /// Of one run: print the daemons' log messages too (RUST_LOG filters them).
    #[arg(long, requires = "one")]
    log: bool,
    /// With --seed: use these features instead of the drawn ones.
    #[arg(
        long,
        requires = "seed",
        conflicts_with = "script",
        value_delimiter = ','
    )]
    features: Option<Vec<Feature>>,
    /// With --seed: take these steps instead of the drawn ones.
    #[arg(
        long,
        requires = "seed",
        conflicts_with = "script",
        value_delimiter = ','
    )]
    steps: Option<Vec<Step>>,
    /// Run just enough seeds to cover every allowed pair of features and steps.
    #[arg(long, conflicts_with_all = ["one", "seeds", "script", "power_cuts"])]
    all_pairs: bool,
    /// With --seed and --script: without faults.
    #[arg(long, requires = "seed", requires = "script")]
    calm: bool,
    /// With --seed: remove a compromised server while a node is offline.
    #[arg(long, requires = "seed", conflicts_with = "calm")]
    compromise: bool,
    /// Run this script instead of the seed's history.
    #[arg(long, conflicts_with = "compromise")]
    script: Option<Script>,
    /// Of one run: print one line of JSON.
    #[arg(long, requires = "one", hide = true)]
    json: bool,
    /// Run the script so often, with the power going somewhere else each time.
    #[arg(long, conflicts_with_all = ["one", "seeds", "from"])]
    power_cuts: Option<usize>,
    /// How many seeds.
    #[arg(long, default_value_t = u64::MAX)]
    seeds: u64,
    /// The first seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// How many minutes.
    #[arg(long)]
    minutes: Option<u64>,
    /// How many at a time; all cores when not said.
    #[arg(long)]
    jobs: Option<usize>,
    /// Run each seed twice and compare the traces.
    #[arg(long)]
    twice: bool,
    /// Begin no other seed once one is bad.
    #[arg(long)]
    until_bad: bool,
}

/// The case that one process runs.
#[derive(Debug, Clone)]
enum Case {
    Seed(u64, Option<Script>),
    PowerCut(PowerCut, Option<Script>),
}

impl Case {
    /// How its process is told.
    fn arguments(&self) -> String {
        let (case, script) = match self {
            Self::Seed(seed, script) => (format!("--seed {seed}"), script),
            Self::PowerCut(cut, script) => (format!("--power-cut {cut}"), script),
        };
        match script.and_then(|one| one.to_possible_value()) {
            Some(script) => format!("{case} --script {}", script.get_name()),
            None => case,
        }
    }

    fn plan(&self) -> SimulationPlan {
        match self {
            Self::Seed(seed, None) => History::from_seed(*seed).plan(*seed),
            Self::Seed(seed, Some(script)) => script.plan(*seed),
            Self::PowerCut(cut, script) => SimulationPlan {
                power_cut: Some(cut.clone()),
                ..power_cut_plan(*script)
            },
        }
    }
}

fn power_cut_plan(script: Option<Script>) -> SimulationPlan {
    let default = power_cuts::power_cut_script();
    script
        .map(|script| script.plan(default.shape.seed))
        .unwrap_or(default)
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Seed(seed, _) => write!(f, "seed {seed}"),
            Self::PowerCut(cut, _) => write!(f, "power cut {cut}"),
        }
    }
}

/// The report from one run's process.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Report {
    /// Nothing is known of its history ([`EXIT_UNDECIDED`]).
    is_undecided: bool,
    violation: Option<String>,
    /// The property that it broke.
    property: Option<String>,
    digest: String,
    coverage: BTreeMap<String, u64>,
    situations: BTreeMap<String, u64>,
    /// The pairs of features and steps in histories that passed.
    pairs: BTreeSet<String>,
    virtual_seconds: f64,
    svids: usize,
    leaves: usize,
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    for (name, value) in CREDENTIALS {
        // SAFETY: no other thread has started.
        #[expect(
            unsafe_code,
            reason = "commands read the bucket's credentials from the environment"
        )]
        unsafe {
            std::env::set_var(name, value)
        };
    }
    let seed_case = |seed| Case::Seed(seed, arguments.script);
    let cut = arguments.power_cut.clone();
    let cut = cut.map(|cut| Case::PowerCut(cut, arguments.script));
    match cut.or(arguments.seed.map(seed_case)) {
        Some(case) => one(&case, &arguments),
        None => match arguments.power_cuts {
            Some(most) => lose_power(most, &arguments),
            None if arguments.all_pairs => many(
                History::covering_seeds(arguments.from)
                    .into_iter()
                    .map(seed_case),
                &arguments,
            ),
            None => {
                let seeds = (0..arguments.seeds).map(|n| seed_case(arguments.from + n));
                many(seeds, &arguments)
            }
        },
    }
}

/// Runs the script without faults to record the machines' effects, and then with power cuts.
fn lose_power(most: usize, arguments: &Arguments) -> ExitCode {
    let plan = power_cut_plan(arguments.script);
    let has_archive = plan.shape.archive.is_some();
    let outcome = run(&plan);
    if let Some(violation) = &outcome.violation {
        println!("the script breaks without a power cut: {violation}");
        return ExitCode::FAILURE;
    }
    let wanted: &[&str] = match arguments.script {
        None => &power_cuts::SITUATIONS,
        Some(_) if has_archive => &[RELEASE],
        Some(_) => &[],
    };
    let missing: Vec<_> = wanted
        .iter()
        .filter(|wanted| !outcome.situations.contains_key(**wanted))
        .collect();
    if !missing.is_empty() {
        println!("the script does not come to: {missing:?}");
        return ExitCode::FAILURE;
    }
    // The default script covers all other effects.
    let is_wanted = |kind: &str| !has_archive || power_cuts::affects_audit_storage(kind);
    let cuts = power_cuts::plan_power_cuts(&outcome.effects, most, is_wanted).into_iter();
    many(
        cuts.map(|cut| Case::PowerCut(cut, arguments.script)),
        arguments,
    )
}

fn one(case: &Case, arguments: &Arguments) -> ExitCode {
    if arguments.log {
        let filter = std::env::var("RUST_LOG").unwrap_or_default();
        let filter: Targets = filter.parse().unwrap();
        tracing_subscriber::fmt()
            .with_max_level(LevelFilter::TRACE)
            // Standard error is redirected while a simulated operator runs a command.
            .with_writer(std::fs::File::from(
                nix::unistd::dup(std::io::stderr()).unwrap(),
            ))
            .with_timer(SimulatedTime)
            .with_ansi(false)
            .finish()
            .with(filter)
            .init();
    }
    start_watchdog();
    let plan = case.plan();
    let plan = if arguments.calm {
        plan.without_faults()
    } else if arguments.compromise {
        compromise_plan(plan.shape.seed)
    } else if let Some(drawn) = plan.shape.history {
        let features = arguments
            .features
            .clone()
            .map_or(drawn.features, BTreeSet::from_iter);
        let steps = arguments.steps.clone().unwrap_or(drawn.steps);
        History { features, steps }.plan(plan.shape.seed)
    } else {
        plan
    };
    let outcome = if arguments.compromise {
        run_compromise(&plan)
    } else {
        run(&plan)
    };
    let report = Report {
        is_undecided: false,
        violation: outcome.violation.as_ref().map(ToString::to_string),
        property: outcome
            .violation
            .as_ref()
            .map(|violation| violation.property.to_owned()),
        pairs: plan
            .shape
            .history
            .iter()
            .filter(|_| outcome.violation.is_none())
            .flat_map(History::pairs)
            .collect(),
        digest: outcome.digest,
        coverage: named(&outcome.coverage),
        situations: named(&outcome.situations),
        virtual_seconds: outcome.elapsed.as_secs_f64(),
        svids: outcome.svids,
        leaves: outcome.leaves,
    };
    if arguments.trace {
        println!("{:#?}", plan.shape);
        for line in &outcome.trace {
            println!("{line}");
        }
    }
    if arguments.json {
        println!(
            "{}",
            serde_json::to_string(&report).expect("a report is JSON")
        );
    } else {
        println!("{}", format_report(case, &report));
    }
    ExitCode::from(u8::from(report.violation.is_some()))
}

/// Ends the process if its run loops or deadlocks.
fn start_watchdog() {
    let cpu_time = || Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now().unwrap());
    std::thread::spawn(move || {
        loop {
            let before = cpu_time();
            std::thread::sleep(WATCHDOG_PERIOD);
            let used = cpu_time();
            if used > CPU_LIMIT || used < before + PROGRESS_MIN {
                eprintln!("the run is stuck after {used:?} of CPU time");
                std::process::exit(1);
            }
        }
    });
}

fn named(counts: &BTreeMap<&'static str, u64>) -> BTreeMap<String, u64> {
    let counts = counts.iter();
    counts
        .map(|(kind, count)| ((*kind).to_owned(), *count))
        .collect()
}

fn format_report(case: &Case, report: &Report) -> String {
    let Report {
        virtual_seconds,
        svids,
        leaves,
        digest,
        ..
    } = report;
    let size = format!("{virtual_seconds:.1} s, {svids} SVIDs, {leaves} leaves");
    match &report.violation {
        None => format!("{case}: good ({size}, trace {})", &digest[..16]),
        Some(violation) => {
            let again = again(case);
            format!("{case}: {violation}\n  ({size})\n  {again}")
        }
    }
}

/// How to see it once more.
fn again(case: &Case) -> String {
    let arguments = case.arguments();
    format!(
        "again: cargo run --profile simulation -p chaos-tests --bin fuzz -- {arguments} --trace"
    )
}

struct SimulatedTime;

impl tracing_subscriber::fmt::time::FormatTime for SimulatedTime {
    fn format_time(&self, writer: &mut tracing_subscriber::fmt::format::Writer<'_>) -> fmt::Result {
        let elapsed = turmoil::in_simulation()
            .then(turmoil::sim_elapsed)
            .flatten();
        write!(writer, "{:9.3}", elapsed.unwrap_or_default().as_secs_f64())
    }
}

/// The aggregated results of many runs.
#[derive(Debug, Default)]
struct Tally {
    good: u64,
    bad: Vec<String>,
    undecided: Vec<String>,
    coverage: BTreeMap<String, u64>,
    situations: BTreeMap<String, u64>,
    /// The pairs of features and steps in histories that passed.
    pairs: BTreeSet<String>,
    svids: usize,
    leaves: usize,
    virtual_seconds: f64,
}

impl Tally {
    /// How many were run.
    fn runs(&self) -> u64 {
        self.good + (self.bad.len() + self.undecided.len()) as u64
    }

    fn is_bad(&self) -> bool {
        !self.bad.is_empty()
    }
}

fn many(cases: impl Iterator<Item = Case> + Send, arguments: &Arguments) -> ExitCode {
    let began = Instant::now();
    let limit = arguments
        .minutes
        .map(|minutes| Duration::from_secs(minutes * 60));
    let jobs = arguments
        .jobs
        .or_else(|| std::thread::available_parallelism().ok().map(Into::into))
        .unwrap_or(1);
    let cases = Mutex::new(cases);
    let tally = Mutex::new(Tally::default());
    let work = || {
        loop {
            let found = arguments.until_bad && tally.lock().unwrap().is_bad();
            let over = limit.is_some_and(|limit| began.elapsed() > limit);
            if over || found {
                return;
            }
            let next = cases.lock().unwrap().next();
            let Some(case) = next else { return };
            note(&tally, &case, verdict(&case, arguments));
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs {
            scope.spawn(work);
        }
    });
    let tally = tally.into_inner().expect("no thread panicked");
    conclude(&tally, began.elapsed(), arguments)
}

fn same(case: &Case, report: &Report, again: &Report) -> Result<(), String> {
    if report.digest == again.digest {
        return Ok(());
    }
    Err(format!(
        "{case}: two runs differ ({} and {})",
        &report.digest[..16],
        &again.digest[..16]
    ))
}

fn verdict(case: &Case, arguments: &Arguments) -> Result<Report, String> {
    let run = || {
        let report = child(case)?;
        if arguments.twice {
            same(case, &report, &child(case)?)?;
        }
        Ok(report)
    };
    run().map_err(|problem: String| format!("{problem}\n  {}", again(case)))
}

/// Runs it in a process of its own.
fn child(case: &Case) -> Result<Report, String> {
    let own = std::env::current_exe().map_err(|error| error.to_string())?;
    let output = Command::new(own)
        .arg("--json")
        .args(case.arguments().split(' '))
        .stdin(Stdio::null())
        .output()
        .map_err(|error| error.to_string())?;
    if output.status.code() == Some(EXIT_UNDECIDED) {
        return Ok(Report {
            is_undecided: true,
            ..Report::default()
        });
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let report = text
        .lines()
        .last()
        .and_then(|line| serde_json::from_str(line).ok());
    report.ok_or_else(|| {
        let errors = String::from_utf8_lossy(&output.stderr);
        format!("{case}: the process ended with {}: {errors}", output.status)
    })
}

fn note(tally: &Mutex<Tally>, case: &Case, result: Result<Report, String>) {
    let mut tally = tally.lock().expect("no thread panicked");
    match result {
        Ok(report) if report.is_undecided => tally.undecided.push(case.to_string()),
        Ok(report) => {
            add(&mut tally.coverage, &report.coverage);
            add(&mut tally.situations, &report.situations);
            tally.pairs.extend(report.pairs.iter().cloned());
            tally.svids += report.svids;
            tally.leaves += report.leaves;
            tally.virtual_seconds += report.virtual_seconds;
            if report.violation.is_some() {
                eprintln!("{}", format_report(case, &report));
                tally.bad.push(case.to_string());
            } else {
                tally.good += 1;
            }
        }
        Err(problem) => {
            eprintln!("{problem}");
            tally.bad.push(case.to_string());
        }
    }
    let done = tally.runs();
    if done.is_multiple_of(50) {
        eprintln!("{done} runs, {} bad", tally.bad.len());
    }
}

fn add(sums: &mut BTreeMap<String, u64>, counts: &BTreeMap<String, u64>) {
    for (kind, count) in counts {
        *sums.entry(kind.clone()).or_default() += count;
    }
}

/// Prints the covered pairs or the missing ones, whichever are fewer. Returns true if none is missing.
fn report_pairs(seen: &BTreeSet<String>) -> bool {
    let allowed = History::allowed_pairs();
    let (covered, missing): (Vec<_>, Vec<_>) =
        allowed.iter().partition(|pair| seen.contains(*pair));
    println!(
        "pairs of features and steps: {} of {} covered",
        covered.len(),
        allowed.len()
    );
    let (label, pairs) = if covered.len() < missing.len() {
        ("covered", &covered)
    } else {
        ("missing", &missing)
    };
    for pair in pairs {
        println!("  {label}: {pair}");
    }
    missing.is_empty()
}

fn conclude(tally: &Tally, took: Duration, arguments: &Arguments) -> ExitCode {
    let runs = tally.runs();
    println!(
        "{runs} runs in {:.0} s: {} good, {} bad; {:.1} virtual hours, {} SVIDs, {} leaves",
        took.as_secs_f64(),
        tally.good,
        tally.bad.len(),
        tally.virtual_seconds / 3600.0,
        tally.svids,
        tally.leaves
    );
    println!("faults that were active:");
    for (kind, count) in &tally.coverage {
        println!("  {count:>8}  {kind}");
    }
    println!("situations it came to:");
    for (kind, count) in &tally.situations {
        println!("  {count:>8}  {kind}");
    }
    let seen = tally.coverage.keys().chain(tally.situations.keys());
    let seen: BTreeSet<&str> = seen.map(String::as_str).collect();
    let wanted = FAULT_KINDS.iter().chain(&SITUATIONS);
    let untried: Vec<&&str> = wanted
        .filter(|kind| arguments.script == Some(Script::Faults) && !seen.contains(**kind))
        .collect();
    let lacks_pairs = !tally.pairs.is_empty() && !report_pairs(&tally.pairs);
    // Few seeds need not have everything.
    let demanded = runs >= 100;
    if !untried.is_empty() {
        println!("never seen: {untried:?}");
    }
    if !tally.undecided.is_empty() {
        println!(
            "undecided, cut off by an assertion that is wrong: {:?}",
            tally.undecided
        );
    }
    if !tally.bad.is_empty() {
        println!("bad: {}", tally.bad.join(", "));
    }
    let is_inconclusive = tally.undecided.len() as u64 > tally.good;
    if is_inconclusive {
        println!(
            "failed: more runs are undecided ({}) than passed ({})",
            tally.undecided.len(),
            tally.good
        );
    }
    // The line that test runners end with.
    println!("{} passed, {} failed", tally.good, tally.bad.len());
    ExitCode::from(u8::from(
        !tally.bad.is_empty()
            || is_inconclusive
            || (demanded && !untried.is_empty())
            || (arguments.all_pairs && lacks_pairs),
    ))
}
