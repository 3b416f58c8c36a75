//! `entry apply` and `entry diff`: `mintmark apply` for entries only, with its own flags, output and exit codes.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::scope::Scope;
use mintmark_proto::code;

use super::requests::record_failure;
use crate::command::apply::plan::{Change, Plan, Status, Verb};
use crate::command::apply::report::{notices, outcome, verb_name};
use crate::command::apply::{Options, reconcile};

/// Flags that specify the desired entries.
#[derive(Debug, Args)]
pub struct EntryFilesArgs {
    /// YAML or JSON file, directory of such files, or - for standard input. Can be repeated.
    #[arg(
        short,
        long = "file",
        value_name = "FILE|DIR",
        required_unless_present = "unflagged_files"
    )]
    files: Vec<PathBuf>,
    /// Positional alternative to --file, for users who omit the flag.
    #[arg(value_name = "FILE|DIR", hide = true)]
    unflagged_files: Vec<PathBuf>,
    /// Also delete entries that are not in the files, except those of another owner, Kubernetes resources, join tokens
    /// and `mintmark dev`.
    #[arg(long)]
    prune: bool,
    /// Limit --prune to entries whose SPIFFE ID is in this scope, such as /acme.
    #[arg(long, value_name = "PATH", requires = "prune")]
    prune_scope: Option<Scope>,
}

/// Arguments of `mintmark entry apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    entry_files_args: EntryFilesArgs,
    /// Maximum number of entries that --prune may delete (default: 10 or a quarter of the eligible entries, whichever
    /// is greater).
    #[arg(long, value_name = "COUNT", requires = "prune")]
    prune_max: Option<usize>,
    /// Preview the changes, warnings and errors without applying anything.
    #[arg(long)]
    dry_run: bool,
}

impl EntryFilesArgs {
    fn options(&self, prune_max: Option<usize>, dry_run: bool) -> Options {
        Options {
            paths: [&*self.files, &*self.unflagged_files].concat(),
            prune: self.prune,
            prune_max,
            prune_scope: self.prune_scope.clone(),
            dry_run,
            is_entries_only: true,
        }
    }
}

pub async fn run(args: &ApplyArgs, context: &Context) -> Result<(), Failure> {
    let options = args.entry_files_args.options(args.prune_max, args.dry_run);
    let mut plan = Box::pin(reconcile(&options, context)).await?;
    print(&plan, args.dry_run, context)?;
    match first_failure(&mut plan) {
        Some(failure) => Err(failure),
        None if args.dry_run => Ok(()),
        None => outcome(&plan),
    }
}

pub async fn diff(args: &EntryFilesArgs, context: &Context) -> Result<(), Failure> {
    let mut plan = Box::pin(reconcile(&args.options(Some(usize::MAX), true), context)).await?;
    let (mut text, mut all) = (String::new(), Vec::new());
    for change in &plan.changes {
        text.push_str(&lines(verb_name(change.verb), change));
        let fields = change.fields.iter().map(|(field, cluster, files)| {
            record! { "field": field; "cluster": cluster; "files": files }
        });
        all.push(record! {
            "change": verb_name(change.verb);
            "id": change.id;
            "spiffe_id": change.name;
            "fields": Vec::from_iter(fields);
        });
    }
    context.output.print_diff(&all, &text)?;
    if let Some(failure) = first_failure(&mut plan) {
        print_note(&failure.to_string());
    }
    let what = match all.len() {
        0 => {
            print_note("no difference");
            return Ok(());
        }
        1 => "one entry differs from the files".to_owned(),
        count => format!("{count} entries differ from the files"),
    };
    Err(Failure::new(code::ENTRIES_DIFFER, what))
}

/// Returns the error that determines the exit code, and prints the others.
fn first_failure(plan: &mut Plan) -> Option<Failure> {
    let mut first = plan.refusal.take();
    for failure in plan.changes.iter_mut().filter_map(|one| one.failure.take()) {
        record_failure(&mut first, failure);
    }
    first
}

fn lines(verb: &str, change: &Change) -> String {
    let line = |(field, old, new): &_| format!("          {field}: {old} → {new}\n");
    let fields: String = change.fields.iter().map(line).collect();
    format!("{verb}  {}  {}\n{fields}", change.name, change.id)
}

fn print(plan: &Plan, dry_run: bool, context: &Context) -> Result<(), Failure> {
    let succeeds = |one: &&Change| matches!(one.status, Status::Planned | Status::Applied);
    let changes = Vec::from_iter(plan.changes.iter().filter(succeeds));
    if context.output.is_machine_readable() {
        let entries = |verb| {
            Vec::from_iter(
                changes
                    .iter()
                    .filter(|one| one.verb == verb)
                    .filter_map(|one| one.entry()),
            )
        };
        return context.output.print_record(&record! {
            "dry_run": dry_run;
            "created": entries(Verb::Create);
            "updated": entries(Verb::Update);
            "deleted": entries(Verb::Delete);
            "kept": Vec::from_iter(&plan.kept);
            "unchanged": plan.unchanged;
            "notices": notices(plan);
        });
    }
    let tense = |verb: &str| {
        if dry_run {
            format!("would {verb}")
        } else {
            format!("{verb}d")
        }
    };
    let summary = match changes.len() {
        // Every change was rejected, which the error reports.
        0 if !plan.changes.is_empty() => return Ok(()),
        0 => "nothing to change".to_owned(),
        count => format!("{count} {}", tense("change")),
    };
    let text: String = changes
        .iter()
        .map(|one| lines(&tense(verb_name(one.verb)), one))
        .collect();
    context
        .output
        .print_lines(&format!("{text}{summary}, {} unchanged", plan.unchanged))
}
