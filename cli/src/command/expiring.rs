//! `mintmark expiring`: lists upcoming expirations and their impact.

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::expiring::{ExpiringItem, list_expiring};
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;

#[derive(Debug, Args)]
#[command(after_help = "\
It lists entries, join tokens, grants, API keys and upstream authorities. Agents and the cluster's own authorities renew
what they have, so they are listed only when they are late.

Examples:
  mintmark expiring
  mintmark expiring --limit 5 -o json")]
pub struct ExpiringArgs {
    /// Maximum number of items to list.
    #[arg(long, value_name = "COUNT", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=1000))]
    limit: u32,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

pub async fn run(args: ExpiringArgs, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let consistency = args.consistency.consistency;
    let found = list_expiring(&channel, args.limit, consistency, context.now()).await?;
    context.output.print_records(
        found.items.iter().map(ExpiringItem::describe),
        "things that expire",
    )?;
    if found.is_partial {
        print_note("Your role does not show you authorities, grants and API keys.");
    }
    Ok(())
}
