//! `audit copy`: mirrors the log as static files.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_verifier::copy::copy_log;
use mintmark_verifier::dropped::describe_drop;
use mintmark_verifier::gaps::warn_of_lost_events;

use super::log_args::LogArgs;

#[derive(Debug, Args)]
pub struct CopyArgs {
    /// Destination directory. Created if it does not exist.
    #[arg(value_name = "DIR")]
    folder: PathBuf,
    /// Also copy the events, which reveal who received each identity. If the directory already contains events, later
    /// runs add new ones without this flag.
    #[arg(long)]
    leaves: bool,
    #[command(flatten)]
    log_args: LogArgs,
}

pub async fn run(args: CopyArgs, context: &Context) -> Result<(), Failure> {
    let (source, verifier) = args.log_args.open_log(context).await?;
    let copy = copy_log(&source, &verifier, &args.folder, args.leaves, context).await?;
    warn_of_lost_events(&copy.skipped);
    let contents = if copy.with_leaves {
        "with events"
    } else {
        "hashes only"
    };
    let dropped = (copy.first_available > 0).then(|| describe_drop(copy.first_available));
    context.output.print_record(&record! {
        "origin": copy.origin => label("log");
        "leaves": copy.leaves;
        "new_leaves": copy.new_leaves;
        "with_leaves": copy.with_leaves;
        _: format!("{} leaves, {} of them new, {contents}", copy.leaves, copy.new_leaves) => label("copied");
        "first_available": copy.first_available;
        "skipped": copy.skipped => omit_empty;
        _: dropped.unwrap_or_default() => optional_label("missing");
        "vkey": verifier.to_string() => label("key");
    })
}
