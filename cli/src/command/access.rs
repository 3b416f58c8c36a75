//! `mintmark access`: periodic reviews of role grants.
//!
//! Confirming never restores a deleted grant. The servers decide when a grant lapses (`state::grants`).

use std::time::Duration;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::grants::{list_grants, parse_grant};
use mintmark_client::notice::print_note;
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::mintmark::compliance::v1 as wire;
use mintmark_proto::mintmark::compliance::v1::compliance_client::ComplianceClient;
use mintmark_runtime::config::DurationText;

use super::grant;
use super::grant::EndTime;

/// Subcommands of `mintmark access`.
#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// List grants that need review: those due soon, already lapsed, or with neither an expiry nor a review date.
    #[command(after_help = "\
Examples:
  mintmark access review
  mintmark access review --within 90d
  mintmark access review --all -o json

A grant lapses on its review date unless it is confirmed.")]
    Review(ReviewArgs),
    /// Confirm grants so that they remain valid until their next review.
    #[command(after_help = "\
Examples:
  mintmark access confirm 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d
  mintmark access confirm 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d --review-by 180d
  mintmark grant delete 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d        revoke the grant instead")]
    Confirm(ConfirmArgs),
}

#[derive(Debug, Args)]
pub struct ReviewArgs {
    /// List grants that are due for review within this period.
    #[arg(long, value_name = "DURATION", default_value = "30d")]
    within: DurationText,
    /// List all grants.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    freshness: ConsistencyArgs,
}

#[derive(Debug, Args)]
pub struct ConfirmArgs {
    /// Grant IDs, from `mintmark access review`.
    #[arg(value_name = "GRANT_ID", required = true)]
    ids: Vec<GrantId>,
    /// When the next review is due, as a duration such as 90d or a date.
    #[arg(long, value_name = "TIME", default_value = "90d")]
    review_by: EndTime,
}

pub async fn run(command: AccessCommand, context: &Context) -> Result<(), Failure> {
    match command {
        AccessCommand::Review(args) => review(&args, context).await,
        AccessCommand::Confirm(args) => confirm(&args, context).await,
    }
}

async fn review(args: &ReviewArgs, context: &Context) -> Result<(), Failure> {
    let mut client = grant::connect_governance(context).await?;
    let mut grants = list_grants(&mut client, args.freshness.consistency).await?;
    let now = context.now();
    grants.retain(|grant| {
        let has_ended = grant.until.is_some_and(|end| end <= now);
        let state = review_state(grant, now, args.within.0);
        !has_ended && (args.all || ![CONFIRMED, ENDS].contains(&state))
    });
    // Grants without a review date sort last.
    grants.sort_by_key(|grant| grant.review_by.map_or(i64::MAX, Timestamp::unix_millis));
    let records = grants.iter().map(|grant| {
        record! {
            "id": grant.id.to_string() => column("ID");
            "role": grant.role.name() => column("ROLE");
            "scope": grant.scope => column("SCOPE");
            "who": grant.who => column("WHO"), names;
            "review": review_state(grant, now, args.within.0) => column("REVIEW");
            "review_by": grant.review_by => optional, column("REVIEW BY");
            "basis": grant.basis => omit_empty, wide("BASIS");
        }
    });
    resource::print_list(records.collect(), "grants to review", context).await?;
    if !grants.is_empty() && !context.output.is_machine_readable() {
        print_note(
            "Confirm them with `mintmark access confirm`, or remove them with `mintmark grant delete`.",
        );
    }
    Ok(())
}

const CONFIRMED: &str = "confirmed";
/// Review state of a grant that has an expiry and therefore does not need to be reviewed.
const ENDS: &str = "ends";

fn review_state(grant: &Grant, now: Timestamp, within: Duration) -> &'static str {
    match grant.review_by {
        None if grant.until.is_some() => ENDS,
        None => "no date",
        Some(due) if due <= now => "lapsed",
        Some(due) if due <= now.saturating_add(within) => "due",
        Some(_) => CONFIRMED,
    }
}

async fn confirm(args: &ConfirmArgs, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ComplianceClient::new(channel);
    let review_by = args.review_by.resolve(context.now());
    let mut grants = Vec::new();
    for id in &args.ids {
        let asked = wire::ConfirmGrantRequest {
            id: id.to_string(),
            review_by_ms: review_by.unix_millis(),
        };
        let call = async |asked| client.confirm_grant(asked).await;
        let confirmed = send_with_approval(context, "confirm the grant", asked, call).await;
        let confirmed = confirmed.map_err(|failure| match failure.exit() {
            Exit::NotFound => {
                failure.with_next_step("list the grants with `mintmark access review --all`")
            }
            _ => failure,
        })?;
        grants.push(parse_grant(confirmed.grant.as_ref())?);
    }
    grant::print_grants(&grants, context)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use mintmark_governance::role::OperatorRole;

    use super::*;

    #[test]
    fn what_nobody_has_confirmed_for_long_enough_is_to_be_reviewed() {
        let at = Timestamp::from_unix_secs;
        let state = |review_by: Option<i64>| {
            let grant = Grant {
                id: GrantId::from_bytes([1; 16]),
                who: ["key:id:1".parse().unwrap()].into(),
                role: OperatorRole::Tenant,
                scope: "/acme".parse().unwrap(),
                until: None,
                review_by: review_by.map(at),
                basis: String::new(),
                created_at: at(0),
            };
            review_state(&grant, at(1_000), Duration::from_secs(100))
        };
        assert_eq!(state(None), "no date");
        assert_eq!(state(Some(1_000)), "lapsed");
        assert_eq!(state(Some(1_001)), "due");
        assert_eq!(state(Some(1_100)), "due");
        assert_eq!(state(Some(1_101)), "confirmed");
    }
}
