//! `mintmark apply` and `mintmark diff`: reconcile the cluster with a set of YAML files.
//!
//! `files` reads the configuration. Each object kind has a module that validates its section and adds changes to a
//! `plan`. Once the plan is complete, `execute` sends the changes through the same RPCs as the imperative commands, so
//! roles, the policy and approvals all apply.

pub mod dump;
mod entries;
mod execute;
mod federations;
mod files;
mod grants;
mod issuers;
mod matching;
mod notices;
mod ownership;
mod pending;
pub mod plan;
mod policy;
pub mod report;
mod secrets;
mod settings;
mod verdicts;

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::scope::Scope;
use mintmark_proto::code;
use mintmark_proto::mintmark::signin::v1::WhoAmIRequest;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;

use self::files::Files;
use self::plan::{Change, Kind, Plan, Status, Target, Verb};
use self::secrets::Readers;
use super::entry::document::EntryDocument;
use super::entry::dry_run::DryRun;
use super::entry::warnings::{Outlook, print_warnings, print_warnings_with};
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

/// The parameters of a run.
pub struct Options {
    pub paths: Vec<PathBuf>,
    pub prune: bool,
    pub prune_max: Option<usize>,
    pub prune_scope: Option<Scope>,
    pub dry_run: bool,
    /// Whether the command is `entry apply` or `entry diff`.
    pub is_entries_only: bool,
}

pub async fn apply(args: ApplyArgs, context: &Context) -> Result<(), Failure> {
    let ApplyArgs { files, dry_run } = args;
    let options = Options {
        paths: [files.files, files.unflagged_files].concat(),
        prune: files.prune,
        prune_max: files.prune_max,
        prune_scope: None,
        dry_run,
        is_entries_only: false,
    };
    // A change that is pending approval must not stall a CI job.
    let mut context = context.clone();
    context.client.args.approval.no_wait = true;
    let mut plan = Box::pin(reconcile(&options, &context)).await?;
    report::print(&plan, dry_run, &context)?;
    let refusal = plan.refusal.take();
    refusal.map_or_else(|| report::outcome(&plan), Err)
}

pub async fn diff(DiffArgs { files }: DiffArgs, context: &Context) -> Result<(), Failure> {
    apply(
        ApplyArgs {
            files,
            dry_run: true,
        },
        context,
    )
    .await
}

/// Plans the changes, executes them, and prints warnings. A dry run returns even a refused plan, because the
/// user needs to review it.
pub async fn reconcile(options: &Options, context: &Context) -> Result<Plan, Failure> {
    let mut files = files::read(options, context)?;
    let channel = context.args.connect_server(&context.host).await?;
    let mut sign_in = SignInClient::new(channel.clone());
    let target = Target {
        caller: send_request("identify the caller", sign_in.who_am_i(WhoAmIRequest {})).await?,
        trust_domain: fetch_bundle(channel.clone()).await?.trust_domain,
        ownership: std::mem::take(&mut files.ownership),
        is_entries_only: options.is_entries_only,
        channel,
        context,
    };
    let mut plan = Plan::new(options.prune, options.prune_max);
    Box::pin(make_plan(files, &target, &mut plan)).await?;
    if let Some(refusal) = plan.refusal.take_if(|_| !options.dry_run) {
        return Err(refusal);
    }
    notices::print(&plan);
    if plan.refusal.is_some() {
        return Ok(plan);
    }
    let progress = execute::execute(&mut plan.changes, options.dry_run, &target).await?;
    if let Some(forecast) = progress.forecast {
        Box::pin(warn_about_forecast(&plan.changes, forecast, context)).await;
    } else if progress.outages == 0 {
        Box::pin(warn_about_effects(&plan.changes, &target)).await;
    }
    Ok(plan)
}

async fn make_plan(mut files: Files, target: &Target<'_>, plan: &mut Plan) -> Result<(), Failure> {
    // Read the requests before the objects, so that a request approved between the two reads is visible in at least one
    // of them.
    let requests = pending::open_requests(target).await?;
    plan_entries_and_secrets(&mut files, target, plan).await?;
    if !target.is_entries_only {
        let sections = [
            (
                Kind::Settings,
                settings::plan(files.settings, target, plan).await,
            ),
            (
                Kind::Issuers,
                issuers::plan(files.issuers, target, plan).await,
            ),
            (
                Kind::Federations,
                federations::plan(files.federations, target, plan).await,
            ),
            (Kind::Grants, grants::plan(files.grants, target, plan).await),
            (
                Kind::Policy,
                policy::plan(files.policies, target, plan).await,
            ),
        ];
        for (kind, planned) in sections {
            match planned {
                // A section that the caller or the cluster cannot use does not hold back the others.
                Err(failure)
                    if failure.exit() == Exit::Denied
                        || failure.code() == code::CHANGES_REJECTED =>
                {
                    plan.reject(kind, Verb::Update, "", failure)
                }
                other => other?,
            }
        }
    }
    plan.sort();
    pending::mark(&mut plan.changes, &requests);
    pending::warn_about_obstacles(&plan.changes, target.context).await;
    Ok(())
}

async fn plan_entries_and_secrets(
    files: &mut Files,
    target: &Target<'_>,
    plan: &mut Plan,
) -> Result<(), Failure> {
    let ownership = &target.ownership;
    let existing = entries::fetch(target.channel.clone()).await?;
    let secrets = secrets::fetch(target.channel.clone()).await?;
    let mut declared = entries::parse(std::mem::take(&mut files.entries), target)?;
    let pinned = secrets::pinned_ids(
        &files.secrets,
        &secrets,
        &Readers::new(&declared, &existing, ownership),
        plan.prunes,
    );
    let is_own = |entry: &EntryDocument| ownership.is_source_of(entries::owner(entry));
    matching::match_entries(
        &mut declared,
        &existing,
        &is_own,
        &pinned,
        !target.is_scoped(),
    );
    entries::plan(&declared, &existing, target, plan)?;
    if target.is_entries_only {
        return Ok(());
    }
    secrets::plan(
        &files.secrets,
        &secrets,
        &Readers::new(&declared, &existing, ownership),
        plan,
    )
}

/// Returns the entries that were created or updated, or would be in a dry run.
fn stored_entries(changes: &[Change]) -> Vec<EntryDocument> {
    let stored = changes.iter().filter(|one| {
        !one.is_deletion() && matches!(one.status, Status::Planned | Status::Applied)
    });
    stored.filter_map(Change::entry).cloned().collect()
}

async fn warn_about_forecast(changes: &[Change], forecast: DryRun, context: &Context) {
    let federations = |verb| {
        let is_wanted = |one: &&Change| (one.kind, one.verb) == (Kind::Federations, verb);
        Vec::from_iter(changes.iter().filter(is_wanted).map(|one| one.name.clone()))
    };
    forecast.print_warnings();
    let outlook = Outlook {
        added_federations: federations(Verb::Create),
        removed_federations: federations(Verb::Delete),
        agents: forecast.agents,
    };
    print_warnings_with(&stored_entries(changes), &outlook, context).await;
}

async fn warn_about_effects(changes: &[Change], target: &Target<'_>) {
    Box::pin(print_warnings(&stored_entries(changes), target.context)).await;
    for (kind, withdrawn) in [
        (Kind::Entries, Withdrawn::Entry),
        (Kind::Federations, Withdrawn::Federation),
    ] {
        let is_deleted =
            |one: &Change| one.kind == kind && one.is_deletion() && one.status == Status::Applied;
        if changes.iter().any(is_deleted) {
            Box::pin(print_delays(
                withdrawn,
                target.channel.clone(),
                target.context,
            ))
            .await;
        }
    }
}

/// Builds the error for a file that cannot be applied.
fn invalid(file: &str, reason: impl Into<String>) -> Failure {
    let what = format!("{file} is invalid, so nothing was applied");
    Failure::new(code::APPLY_FILE_INVALID, what).with_reason(reason)
}
