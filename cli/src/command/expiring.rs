//! `mintmark expiring`: lists upcoming expirations and their impact.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::expiring::{ExpiringItem, list_expiring};
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;

/// Maximum number of items of each kind that a server returns.
const LIMIT_MAX: u32 = 1_000;

#[derive(Debug, Args)]
#[command(after_help = "\
The list covers entries, join tokens, grants, API keys and upstream authorities. Agents and the cluster's own authorities
renew automatically, so they appear only when a renewal is overdue.

Examples:
  mintmark expiring
  mintmark expiring --limit 5 -o json")]
pub struct ExpiringArgs {
    /// Maximum number of items to list.
    #[arg(long, value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=i64::from(LIMIT_MAX)))]
    limit: u32,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

pub async fn run(args: ExpiringArgs, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let consistency = args.consistency.consistency;
    // Request one extra item to detect whether the list is truncated.
    let found = list_expiring(&channel, args.limit + 1, consistency, context.now()).await?;
    let limit = args.limit as usize;
    context.output.print_records(
        found.items.iter().take(limit).map(ExpiringItem::describe),
        "upcoming expirations",
    )?;
    if found.items.len() > limit || found.items.len() == LIMIT_MAX as usize {
        print_note(&format!(
            "warning: the list is truncated after item {limit}; --limit accepts up to {LIMIT_MAX}"
        ));
    }
    if found.is_partial {
        print_note("Your role does not allow you to view authorities, grants or API keys.");
    }
    Ok(())
}
