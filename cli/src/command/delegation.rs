//! `mintmark delegation`: manages the workloads that may act on behalf of the signed-in user.

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::shell::quote;
use mintmark_client::time_format::format_unix_millis;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use tonic::transport::Channel;

use super::grant::EndTime;

/// Subcommands of `mintmark delegation`.
#[derive(Debug, Subcommand)]
pub enum DelegationCommand {
    /// Allow a workload to obtain tokens to act on your behalf.
    #[command(after_help = "\
The delegation ends with your session: when you sign out or sign in again, or after 12 hours. It requires the tenant,
developer or admin role for the workload.

Example:
  mintmark delegation create spiffe://example.org/assistant --audience https://mail.example.org --expires-at 2h")]
    Create {
        /// SPIFFE ID of the workload.
        #[arg(value_name = "SPIFFE_ID")]
        program: SpiffeId,
        /// Service at which the workload may act on your behalf.
        #[arg(long)]
        audience: String,
        /// When the delegation expires, such as 2h (default: when your session ends).
        #[arg(long = "expires-at", alias = "until", value_name = "TIME")]
        until: Option<EndTime>,
        /// Delegate only to this entry of the workload. Can be repeated (default: all of its current entries, excluding
        /// temporary entries unless it has no others).
        #[arg(long = "entry-id", alias = "entry", value_name = "ENTRY_ID")]
        entry_ids: Vec<String>,
    },
    /// List the workloads that may act on your behalf.
    #[command(after_help = "Example:\n  mintmark delegation list")]
    List,
    /// Revoke a delegation. Tokens already issued expire within five minutes.
    #[command(after_help = "Example:\n  mintmark delegation delete spiffe://example.org/assistant")]
    #[command(name = "delete", alias = "end")]
    End {
        /// SPIFFE ID of the workload.
        #[arg(value_name = "SPIFFE_ID")]
        program: SpiffeId,
        /// Revoke the delegation for this service only (default: all services).
        #[arg(long)]
        audience: Option<String>,
    },
    /// Show a delegation.
    #[command(after_help = "Example:\n  mintmark delegation show spiffe://example.org/assistant")]
    Show(DelegationArg),
    /// Change the expiry or the entries of a delegation.
    #[command(
        after_help = "Example:\n  mintmark delegation update spiffe://example.org/assistant --expires-at 4h"
    )]
    Update {
        #[command(flatten)]
        delegation: DelegationArg,
        /// When the delegation expires, such as 2h. It ends with your session at the latest.
        #[arg(long, value_name = "TIME")]
        expires_at: Option<EndTime>,
        /// Delegate only to this entry of the workload. Can be repeated, and replaces the current entries.
        #[arg(long = "entry-id", value_name = "ENTRY_ID")]
        entry_ids: Vec<String>,
    },
}

/// Selects one of the user's delegations.
#[derive(Debug, Args)]
pub struct DelegationArg {
    /// SPIFFE ID of the workload.
    #[arg(value_name = "SPIFFE_ID")]
    program: SpiffeId,
    /// Service of the delegation, if the workload has several.
    #[arg(long)]
    audience: Option<String>,
}

impl DelegationArg {
    async fn find(
        &self,
        client: &mut ExchangeClient<Channel>,
    ) -> Result<wire::Delegation, Failure> {
        let mut found = list(client).await?;
        found.retain(|one| {
            one.program == self.program.as_str()
                && self
                    .audience
                    .as_ref()
                    .is_none_or(|audience| *audience == one.audience)
        });
        if found.len() > 1 {
            let audiences = Vec::from_iter(found.iter().map(|one| one.audience.as_str()));
            let message = format!("{} has {} delegations", self.program, found.len());
            return Err(Failure::new(code::AMBIGUOUS_ID, message)
                .with_reason(audiences.join("\n"))
                .with_next_step("select one with --audience"));
        }
        found
            .pop()
            .ok_or_else(|| resource::not_found(self.program.as_str(), "delegation"))
    }
}

async fn list(client: &mut ExchangeClient<Channel>) -> Result<Vec<wire::Delegation>, Failure> {
    let request = client.list_delegations(wire::ListDelegationsRequest {});
    let listed = send_request("list your delegations", request).await;
    Ok(listed.map_err(name_sign_in)?.delegations)
}

fn describe(delegation: &wire::Delegation) -> Record {
    let entry_ids = &delegation.entry_ids;
    record! {
        "program": delegation.program => column("PROGRAM"), label("program");
        "audience": delegation.audience => column("AUDIENCE"), label("audience");
        "until": format_unix_millis(delegation.until_ms) => column("UNTIL"), label("until");
        "entry_ids": entry_ids => column("ENTRIES"), label("entries"), text(entry_ids.join(", "));
    }
}

pub async fn run(command: DelegationCommand, context: &Context) -> Result<(), Failure> {
    let mut client = ExchangeClient::new(context.args.connect_server(&context.host).await?);
    match command {
        DelegationCommand::Create {
            program,
            audience,
            until,
            entry_ids,
        } => {
            let until = until.map(|end| end.resolve(context.now()));
            let asked = wire::CreateDelegationRequest {
                program: program.to_string(),
                audience,
                until_ms: until.map_or(0, Timestamp::unix_millis),
                entry_ids,
            };
            let made = send_request("delegate", client.create_delegation(asked)).await;
            let made = made.map_err(name_sign_in)?;
            print_created(made, until, context)
        }
        DelegationCommand::List => {
            let listed = list(&mut client).await?;
            context
                .output
                .print_records(listed.iter().map(describe), "delegations")
        }
        DelegationCommand::Show(delegation) => {
            let found = delegation.find(&mut client).await?;
            context.output.print_record(&describe(&found))
        }
        DelegationCommand::Update {
            delegation,
            expires_at,
            entry_ids,
        } => {
            let old = delegation.find(&mut client).await?;
            let until = expires_at.map(|end| end.resolve(context.now()));
            let request = wire::CreateDelegationRequest {
                program: old.program,
                audience: old.audience,
                until_ms: until.map_or(old.until_ms, Timestamp::unix_millis),
                entry_ids: if entry_ids.is_empty() {
                    old.entry_ids
                } else {
                    entry_ids
                },
            };
            let updated = client.create_delegation(request);
            print_created(
                send_request("update the delegation", updated).await?,
                until,
                context,
            )
        }
        DelegationCommand::End { program, audience } => {
            let ended = program.to_string();
            let asked = wire::EndDelegationRequest {
                program: ended.clone(),
                audience: audience.unwrap_or_default(),
            };
            let ending = send_request("end the delegation", client.end_delegation(asked));
            ending.await.map_err(name_sign_in)?;
            context
                .output
                .print_record(&record! { "ended": ended => label("ended") })
        }
    }
}

/// Suggests signing in, because a caller on the admin socket is not a signed-in user.
fn name_sign_in(failure: Failure) -> Failure {
    match failure.daemon_code() {
        Some(code::DENIED) => failure
            .with_next_step("sign in with `mintmark login`; if you have several clusters, select one with --context"),
        _ => failure,
    }
}

fn print_created(
    made: wire::CreateDelegationResponse,
    requested_until: Option<Timestamp>,
    context: &Context,
) -> Result<(), Failure> {
    let delegation = made.delegation.unwrap_or_default();
    let audience = quote(&delegation.audience);
    let fetch = format!("mintmark jwt fetch --audience {audience}");
    let fetch = format!("{fetch} --spiffe-id {}", made.spiffe_id);
    let warnings = Vec::from_iter(shortened_warning(requested_until, delegation.until_ms));
    for warning in &warnings {
        print_note(&format!("warning: {warning}"));
    }
    let usage = record! {
        "spiffe_id": made.spiffe_id => label("it gets a token by"), text(fetch);
        "warnings": warnings => omit_empty;
    };
    context
        .output
        .print_record(&describe(&delegation).and(usage))
}

fn shortened_warning(requested: Option<Timestamp>, granted_ms: i64) -> Option<String> {
    let requested = requested.filter(|until| until.unix_millis() > granted_ms)?;
    Some(format!(
        "the delegation expires with your session at {}, not at {}; sign in again and rerun the command to \
         extend it",
        format_unix_millis(granted_ms),
        format_unix_millis(requested.unix_millis()),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_delegation_that_expires_earlier_than_requested_is_a_warning() {
        let requested = Some(Timestamp::from_unix_secs(7_200));
        assert_eq!(shortened_warning(None, 3_600_000), None);
        assert_eq!(shortened_warning(requested, 7_200_000), None);
        let warning = shortened_warning(requested, 3_600_000).unwrap();
        assert!(warning.contains("T01:00:00Z, not at"), "{warning}");
    }
}
