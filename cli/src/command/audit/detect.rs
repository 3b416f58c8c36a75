//! `audit detect`: runs detection rules over the log or a copy of it in a file.
//!
//! It uses the same rules and detector as the servers (`mintmark_events::detection`).

use std::io::BufRead as _;
use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::time_format::DateOrAge;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_events::detection::builtin::read_rules;
use mintmark_events::detection::event::LeafEvent;
use mintmark_events::detection::rule::{DetectionRule, parse_rules};
use mintmark_events::detection::{Finding, SuspiciousActivityDetector};
use mintmark_proto::code;
use mintmark_verifier::gaps::warn_of_gaps;
use mintmark_verifier::search::read_leaves_between;
use serde_json::Value;

#[derive(Debug, Args)]
pub struct DetectArgs {
    /// Scan events since this time, such as 30d, 2027-01-31 or 2027-01-31T18:00:00Z.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    since: DateOrAge,
    /// Scan a JSON Lines copy of the log instead of querying a server. Use - for standard input.
    #[arg(short, long, value_name = "FILE", conflicts_with = "since")]
    file: Option<PathBuf>,
    /// Custom rules: a directory extends the built-in rules, and a file replaces them.
    #[arg(long, value_name = "FILE|DIR")]
    rules: Option<PathBuf>,
}

pub async fn run(args: &DetectArgs, context: &Context) -> Result<(), Failure> {
    let rules = chosen_rules(args.rules.as_deref(), context)?;
    for warning in rules.iter().flat_map(|rule| &rule.warnings) {
        print_note(&format!("warning: {warning}"));
    }
    let mut detector = SuspiciousActivityDetector::new(rules);
    let mut found = Vec::new();
    match &args.file {
        Some(file) => observe_file(file, context, |event| found.extend(detector.observe(event)))?,
        None => {
            let now = context.now();
            let since = args.since.resolve(now);
            let channel = context.args.connect_server(&context.host).await?;
            let gaps = read_leaves_between(since..now, &channel, |leaf| {
                found.extend(detector.observe(&LeafEvent::from(leaf)));
                Ok(())
            })
            .await?;
            warn_of_gaps(&gaps);
        }
    }
    let records = found.iter().map(describe);
    match args.file {
        // A file may come from another cluster, and must be readable without a server.
        Some(_) => context.output.print_records(records, "findings")?,
        None => resource::print_list(records.collect(), "findings", context).await?,
    }
    let is_severe = |one: &&Finding| matches!(one.level, "high" | "critical");
    let severe = found.iter().filter(is_severe).count();
    if severe == 0 {
        return Ok(());
    }
    let what = format!("high or critical findings: {severe}");
    Err(Failure::new(code::DETECTION_FINDINGS, what).with_next_step(
        "view the events with `mintmark audit tail`, and track notes and deadlines with `mintmark incident create`",
    ))
}

fn chosen_rules(place: Option<&Path>, context: &Context) -> Result<Vec<DetectionRule>, Failure> {
    let unusable =
        |why: String| Failure::new(code::RULES_INVALID, "invalid detection rules").with_reason(why);
    if let Some(file) = place.filter(|place| context.host.disk.is_file(place)) {
        let name = file.display().to_string();
        let rules = parse_rules(&name, &context.read(file)?);
        return rules.map_err(|error| unusable(error.to_string()));
    }
    let (rules, problems) = read_rules(&*context.host.disk, place);
    if problems.is_empty() {
        Ok(rules)
    } else {
        Err(unusable(problems.join("\n")))
    }
}

fn observe_file(
    file: &Path,
    context: &Context,
    mut observe: impl FnMut(&Value),
) -> Result<(), Failure> {
    let name = file.display();
    let mut seen = false;
    for (number, line) in (1_u64..).zip(context.open(file)?.lines()) {
        let wrong = |why: &dyn std::error::Error| {
            let what = format!("line {number} of {name} is not an audit event");
            Failure::new(code::FILE_UNREADABLE, what).with_cause(why).with_next_step(
                "use a UTF-8 file written by `mintmark audit tail --from 0 -o json` or by a server's audit sink",
            )
        };
        let line = line.map_err(|error| wrong(&error))?;
        let line = line.trim_start_matches('\u{feff}').trim();
        if line.is_empty() {
            continue;
        }
        let event: Value = serde_json::from_str(line).map_err(|error| wrong(&error))?;
        seen |= event.get("action").is_some();
        observe(&event);
    }
    if !seen {
        print_note(&format!("{name} contains no audit events"));
    }
    Ok(())
}

fn describe(finding: &Finding) -> Record {
    record! {
        _: finding => flatten;
        _: finding.rule => column("RULE");
        _: finding.level => column("LEVEL");
        _: finding.time => column("TIME");
        _: finding.leaf => column("LEAF");
        _: finding.party => column("ABOUT"), names;
        _: finding.title => column("TITLE");
    }
}
