//! `mintmark governance`: enables operator roles and configures approvals.

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::{Seconds, with_days};
use mintmark_cli_common::record;
use mintmark_client::approvals::{connect_approvals, send_with_approval};
use mintmark_client::connect::send_request;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_client::grants::parse_grant;
use mintmark_client::time_format::format_optional_unix_millis;
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::scope::Scope;
use mintmark_identity::selector::Selector;
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1::{ApprovalRule, ChangeRuleRequest, GetRuleRequest};
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_records::action::describe_rule;

use super::grant;
use super::grant::EndTime;

/// The command that changes the approval rule.
const CHANGE_RULE: &str = "mintmark governance approvals";

/// Subcommands of `mintmark governance`.
#[derive(Debug, Subcommand)]
pub enum GovernanceCommand {
    /// Create the first admin grant, which enables roles and sign-in.
    #[command(after_help = "\
This works only over a server's admin socket. Workloads with an admin entry keep full access.

Examples:
  mintmark governance enable --who oidc:group:platform-admins
  mintmark governance enable --who spiffe:id:spiffe://example.org/ops")]
    Enable(EnableArgs),
    /// Show or change the approval requirements for critical actions.
    #[command(after_help = "\
Critical actions affect the whole cluster or grant privileges, such as revoking an authority, removing a server, changing
the settings or granting a role. By default, a single admin can perform them. With --require, other operators must approve
them first. If you are the only operator, use --delay, which gives you time to cancel them.

Examples:
  mintmark governance approvals
  mintmark governance approvals --require 1
  mintmark governance approvals --delay 30m
  mintmark governance approvals --page https://approvals.example.org
  mintmark governance approvals --require 1 --authenticators
  mintmark governance approvals --off")]
    Approvals(ApprovalsArgs),
    /// Show whether governance is enabled, and the number of grants.
    #[command(after_help = "Example:\n  mintmark governance status")]
    Status(ConsistencyArgs),
}

#[derive(Debug, Args)]
pub struct EnableArgs {
    /// Selector that the first admin must match, such as oidc:group:platform-admins. Repeat to require several.
    #[arg(long, value_name = "SELECTOR", required = true)]
    who: Vec<Selector>,
    /// Deadline for confirming the grant before it lapses, as a date or a duration such as 90d.
    #[arg(long, value_name = "TIME")]
    review_by: Option<EndTime>,
}

#[derive(Debug, Args)]
pub struct ApprovalsArgs {
    /// Number of other people who must approve a critical action.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..=5))]
    require: Option<u32>,
    /// Instead of requiring approval, delay critical actions by this long so that they can be cancelled.
    #[arg(long, value_name = "DURATION", conflicts_with = "require")]
    delay: Option<Seconds>,
    /// Disallow --emergency, which runs an action immediately with after-the-fact approval.
    #[arg(long)]
    no_emergencies: bool,
    /// Accept approvals only from WebAuthn authenticators that verify the user with a PIN or biometrics.
    #[arg(long, requires = "require")]
    authenticators: bool,
    /// Browser-facing URL of the approval page. Authenticators are bound to its host name and must all be re-registered
    /// if the host name changes.
    #[arg(long, value_name = "URL")]
    page: Option<String>,
    /// Disable approvals.
    #[arg(long, conflicts_with_all = ["require", "delay", "no_emergencies"])]
    off: bool,
}

pub async fn run(command: GovernanceCommand, context: &Context) -> Result<(), Failure> {
    match command {
        GovernanceCommand::Enable(args) => enable(args, context).await,
        GovernanceCommand::Approvals(args) => approvals(&args, context).await,
        GovernanceCommand::Status(freshness) => status(freshness, context).await,
    }
}

async fn enable(args: EnableArgs, context: &Context) -> Result<(), Failure> {
    let now = context.now();
    let first = Grant {
        id: GrantId::draw(&*context.host.entropy),
        who: args.who.into_iter().collect(),
        role: OperatorRole::Admin,
        scope: Scope::whole_trust_domain(),
        until: None,
        review_by: args.review_by.map(|end| end.resolve(now)),
        basis: "governance enable".to_owned(),
        created_at: now,
    };
    first.validate().map_err(|error| {
        Failure::new(code::GRANT_INVALID, "invalid admin grant").with_cause(&error)
    })?;
    grant::warn_about_unknown_selectors(&first);
    let mut client = grant::connect_governance(context).await?;
    let asked = wire::EnableRequest {
        first: Some((&first).into()),
    };
    let enabled = send_request("enable governance", client.enable(asked)).await;
    let enabled = enabled.map_err(|failure| match failure.daemon_code() {
        Some(code::CONFLICT) => failure.with_next_step(
            "to add an admin, run `mintmark grant create --who SELECTOR --role admin`",
        ),
        _ => failure,
    })?;
    let granted = grant::describe(&parse_grant(enabled.first.as_ref())?, context.now());
    let next = record! { _: "grant roles to others with `mintmark grant create`" => label("next") };
    context.output.print_record(&granted.and(next))
}

async fn approvals(args: &ApprovalsArgs, context: &Context) -> Result<(), Failure> {
    let mut client = connect_approvals(context).await?;
    let rule = ApprovalRule {
        approvals: args.require.unwrap_or_default(),
        delay_seconds: args.delay.map_or(0, |delay| delay.0.into()),
        forbids_emergencies: args.no_emergencies,
        demands_authenticators: args.authenticators,
    };
    let is_changed = args.off || rule != ApprovalRule::default();
    if is_changed || args.page.is_some() {
        let rule = if is_changed {
            (!args.off).then_some(rule)
        } else {
            // If only the page URL is given, keep the current rule.
            let asked = client.get_rule(GetRuleRequest {});
            send_request("read the approval rule", asked).await?.rule
        };
        let page = args.page.clone().unwrap_or_default();
        let asked = ChangeRuleRequest { rule, page };
        let call = async |asked| client.change_rule(asked).await;
        send_with_approval(context, "update the approval rule", asked, call).await?;
    }
    let asked = client.get_rule(GetRuleRequest {});
    let stands = send_request("read the approval rule", asked).await?;
    let rule = stands.rule.unwrap_or_default();
    let needs = match stands.rule {
        None => "nothing: one admin is enough. Change that with --require or --delay".to_owned(),
        Some(rule) => with_days(&describe_rule(&rule)),
    };
    let approvers = stands.possible_approvers;
    let record = record! {
        _: needs => label("critical actions need");
        "approvals": rule.approvals;
        "delay_seconds": rule.delay_seconds;
        "emergencies": !rule.forbids_emergencies;
        "authenticators": rule.demands_authenticators;
        "page": stands.page => omit_empty;
        "open_requests": stands.open_requests => label("open requests");
        "unconfirmed_emergencies": stands.unconfirmed => label("to be confirmed");
        "possible_approvers": approvers => label("can approve now"), text(format!("{approvers} people"));
        _: stands.page => optional_label("page for authenticators");
    };
    let advice = missing_approvers(&rule, approvers);
    context.output.print_record(&record.and_lines(advice))
}

/// Returns a hint if there are too few eligible approvers, not counting the requester.
fn missing_approvers(
    rule: &ApprovalRule,
    possible_approvers: u32,
) -> Option<(&'static str, String)> {
    let needed = rule.approvals;
    if needed == 0 || needed < possible_approvers {
        return None;
    }
    if !rule.demands_authenticators {
        let next = "too few users with the admin or security role are signed in to approve requests. Ask them to \
             run `mintmark login`";
        return Some(("next", next.to_owned()));
    }
    if needed == possible_approvers {
        let next = "too few users with the admin or security role are signed in and have an authenticator. Ask \
             them to run `mintmark login`, then `mintmark authenticator create --name NAME`";
        return Some(("next", next.to_owned()));
    }
    // Adding an authenticator also needs approval, so this state cannot be fixed remotely.
    let emergencies = if rule.forbids_emergencies {
        " --no-emergencies"
    } else {
        ""
    };
    let warning = format!(
        "no request can be approved, not even to add an authenticator: too few users with an authenticator are \
         signed in. Ask those who have one to run `mintmark login`. Otherwise run `{CHANGE_RULE} --require \
         {needed}{emergencies}` on a server, so that approvals need no authenticator and users can add theirs"
    );
    Some(("warning", warning))
}

async fn status(consistency: ConsistencyArgs, context: &Context) -> Result<(), Failure> {
    let mut client = grant::connect_governance(context).await?;
    let asked = wire::GetStatusRequest {};
    let status = consistency
        .consistency
        .send_request("read the status", asked, |asked| client.get_status(asked))
        .await?;
    let enabled_at = format_optional_unix_millis(status.governed_since_ms);
    let governance = match &enabled_at {
        Some(time) => format!("enabled at {time}"),
        None => "not enabled: run `mintmark governance enable` to start".to_owned(),
    };
    context.output.print_record(&record! {
        "enabled": enabled_at.is_some() => label("governance"), text(governance);
        "enabled_at": enabled_at => optional;
        "grants": status.grants;
        "lapsed_grants": status.lapsed_grants;
        _: format!("{} active, {} lapsed", status.grants, status.lapsed_grants) => label("grants");
        "operators": status.operators;
        "suspended_operators": status.suspended_operators;
        _: format!("{} signed in, {} suspended", status.operators, status.suspended_operators) => label("operators");
        "admin_entries": status.admin_entries => label("admin by entry");
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_that_nobody_can_fulfil_comes_with_the_way_out() {
        let rule = |approvals, demands_authenticators| ApprovalRule {
            approvals,
            demands_authenticators,
            ..ApprovalRule::default()
        };
        let advice = |rule, people| missing_approvers(&rule, people).unwrap_or_default();
        let (title, text) = advice(rule(2, true), 0);
        assert_eq!(title, "warning");
        assert!(
            text.contains("approvals --require 2` on a server"),
            "{text}"
        );
        assert_eq!(advice(rule(1, true), 1).0, "next");
        assert_eq!(advice(rule(1, false), 0).0, "next");
        assert_eq!(missing_approvers(&rule(1, true), 2), None);
        assert_eq!(missing_approvers(&rule(0, false), 0), None);
    }
}
