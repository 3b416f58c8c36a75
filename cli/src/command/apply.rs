//! `mintmark apply` and `mintmark diff`: reconcile the cluster with a set of YAML files.
//!
//! `files` reads the configuration. Each object kind has a module that validates its section and adds changes to a
//! `plan`. Once the plan is complete, `execute` sends the changes through the same RPCs as the imperative commands, so
//! roles, the policy and approvals all apply.

pub mod dump;
mod entries;
mod execute;
mod federations;
pub mod files;
mod grants;
mod issuers;
mod pending;
mod plan;
mod policy;
mod rehearse;
mod report;
mod secrets;
mod settings;

use std::cmp::Reverse;
use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_proto::mintmark::signin::v1::WhoAmIRequest;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;

use self::plan::{Change, Kind, Plan, Status, Target};
use super::withdrawal::{Withdrawn, print_delays};

/// Flags that select the desired configuration.
#[derive(Debug, Args)]
struct FilesArgs {
    /// YAML or JSON file, directory to read recursively, or - for standard input. Can be repeated.
    #[arg(
        short,
        long = "file",
        value_name = "FILE|DIR",
        required_unless_present = "unflagged_files"
    )]
    files: Vec<PathBuf>,
    /// Positional form of --file.
    #[arg(value_name = "FILE|DIR", hide = true)]
    unflagged_files: Vec<PathBuf>,
    /// Also delete objects that were created under the same owner but are no longer in the files.
    #[arg(long)]
    prune: bool,
    /// Maximum number of objects of each kind that --prune may delete (default: 10 or a quarter of the objects owned by
    /// the files, whichever is greater).
    #[arg(long, value_name = "COUNT", requires = "prune")]
    prune_max: Option<usize>,
}

/// Arguments of `mintmark apply`.
#[derive(Debug, Args)]
#[command(after_help = "\
Nothing is changed unless all files are valid. A change that needs approval opens a request, and the command continues
without it. `mintmark help guides/configuration-as-code` describes the format, and `mintmark dump` prints an example.

Exit codes:
  0 the cluster matches the files      8 changes await approval, or a dry run found differences
  1 some changes failed or would fail  2 the files are invalid, and nothing was changed

Examples:
  mintmark apply -f config --dry-run
  mintmark apply -f config --prune")]
pub struct ApplyArgs {
    #[command(flatten)]
    files: FilesArgs,
    /// Show the changes without applying them, as `mintmark diff` does.
    #[arg(long)]
    dry_run: bool,
}

/// Arguments of `mintmark diff`.
#[derive(Debug, Args)]
#[command(after_help = "\
The exit code is 0 if the cluster matches the files, 8 if it differs, and 1 if the cluster would reject a change.

Example:
  mintmark diff -f config --prune")]
pub struct DiffArgs {
    #[command(flatten)]
    files: FilesArgs,
}

pub async fn apply(args: ApplyArgs, context: &Context) -> Result<(), Failure> {
    if args.dry_run {
        return diff(DiffArgs { files: args.files }, context).await;
    }
    // A change that is pending approval must not block the other changes or stall a CI job.
    let mut context = context.clone();
    context.client.args.approval.no_wait = true;
    let (mut plan, target) = Box::pin(make_plan(&args.files, &context)).await?;
    if let Some(refusal) = plan.refusal.take() {
        return Err(refusal);
    }
    Box::pin(execute::execute(&mut plan.changes, &target)).await;
    report::print(&plan, false, &context)?;
    for (kind, withdrawn) in [
        (Kind::Entries, Withdrawn::Entry),
        (Kind::Federations, Withdrawn::Federation),
    ] {
        let is_deleted =
            |one: &Change| one.kind == kind && one.is_deletion() && one.status == Status::Applied;
        if plan.changes.iter().any(is_deleted) {
            Box::pin(print_delays(withdrawn, target.channel.clone(), &context)).await;
        }
    }
    report::outcome(&plan)
}

pub async fn diff(args: DiffArgs, context: &Context) -> Result<(), Failure> {
    let (mut plan, target) = Box::pin(make_plan(&args.files, context)).await?;
    if plan.refusal.is_none() {
        Box::pin(rehearse::rehearse(&mut plan.changes, &target)).await?;
    }
    report::print(&plan, true, context)?;
    let refusal = plan.refusal.take();
    refusal.map_or_else(|| report::outcome(&plan), Err)
}

async fn make_plan<'a>(
    args: &FilesArgs,
    context: &'a Context,
) -> Result<(Plan, Target<'a>), Failure> {
    let paths = [&*args.files, &*args.unflagged_files].concat();
    let files = files::read(&paths, context)?;
    if args.prune {
        files.check_prunable()?;
    }
    let channel = context.args.connect_server(&context.host).await?;
    let mut sign_in = SignInClient::new(channel.clone());
    let caller = send_request("identify the caller", sign_in.who_am_i(WhoAmIRequest {})).await?;
    let target = Target {
        trust_domain: fetch_bundle(channel.clone()).await?.trust_domain,
        ownership: files.ownership(&paths),
        caller,
        channel,
        context,
    };
    // Read the requests before the objects, so that a request approved between the two reads is visible in at least one
    // of them.
    let requests = pending::open_requests(&target).await?;
    let mut plan = Plan::new(args.prune, args.prune_max);
    settings::plan(files.settings, &target, &mut plan).await?;
    issuers::plan(files.issuers, &target, &mut plan).await?;
    federations::plan(files.federations, &target, &mut plan).await?;
    let entries =
        entries::plan(files.entries, !files.secrets.is_empty(), &target, &mut plan).await?;
    grants::plan(files.grants, &target, &mut plan).await?;
    secrets::plan(files.secrets, &entries, &target, &mut plan).await?;
    // Plan the policy last, so that a new policy cannot deny other changes in the same run.
    policy::plan(files.policies, &target, &mut plan).await?;
    // Deletions come last and in reverse order, so that nothing is deleted before the objects that refer to it.
    plan.changes
        .sort_by_key(|one| one.is_deletion().then_some(Reverse(one.kind)));
    pending::mark(&mut plan.changes, &requests);
    pending::warn_about_obstacles(&plan.changes, context).await;
    if plan.unpruned > 0 {
        print_note(&format!(
            "warning: objects that are no longer in the files remain in the cluster ({}). Add --prune to delete them",
            plan.unpruned
        ));
    }
    Ok((plan, target))
}

/// Builds the error for a file that cannot be applied.
fn invalid(file: &str, reason: impl Into<String>) -> Failure {
    let what = format!("{file} is invalid, so nothing was applied");
    Failure::new("MM-3830", Exit::Usage, what).with_reason(reason)
}
