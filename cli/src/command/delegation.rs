//! `mintmark delegation`: manages the workloads that may act on behalf of the signed-in user.

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::TableRow;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::shell::quote;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use serde::Serialize;

use super::grant::EndTime;

/// Subcommands of `mintmark delegation`.
#[derive(Debug, Subcommand)]
pub enum DelegationCommand {
    /// Allow a workload to obtain tokens to act on your behalf.
    #[command(after_help = "\
This ends with your session: when you sign out, sign in again, or after twelve hours. You need the role tenant, developer or
admin for the program.

Example:
  mintmark delegation create spiffe://example.org/assistant --audience https://mail.example.org --until 2h")]
    Create {
        /// SPIFFE ID of the workload.
        #[arg(value_name = "SPIFFE_ID")]
        program: SpiffeId,
        /// Service at which the workload may act on your behalf.
        #[arg(long)]
        audience: String,
        /// When the delegation expires, such as 2h (default: when your session ends).
        #[arg(long, value_name = "TIME")]
        until: Option<EndTime>,
        /// Delegate only to this entry of the workload; repeatable (default: its current entries, without temporary
        /// ones if it has others).
        #[arg(long = "entry", value_name = "ENTRY_ID")]
        entry_ids: Vec<String>,
    },
    /// List the workloads that may act on your behalf.
    #[command(after_help = "Example:\n  mintmark delegation list")]
    List,
    /// Revoke a delegation. Tokens already issued expire within five minutes.
    #[command(after_help = "Example:\n  mintmark delegation end spiffe://example.org/assistant")]
    End {
        /// SPIFFE ID of the workload.
        #[arg(value_name = "SPIFFE_ID")]
        program: SpiffeId,
        /// Revoke the delegation for this service only (default: all services).
        #[arg(long)]
        audience: Option<String>,
    },
}

#[derive(Serialize)]
struct DelegationDocument {
    program: String,
    audience: String,
    until: String,
    entry_ids: Vec<String>,
}

impl From<wire::Delegation> for DelegationDocument {
    fn from(wire: wire::Delegation) -> Self {
        Self {
            program: wire.program,
            audience: wire.audience,
            until: Timestamp::from_unix_millis(wire.until_ms).to_string(),
            entry_ids: wire.entry_ids,
        }
    }
}

impl TableRow for DelegationDocument {
    fn column_titles(_wide: bool) -> Vec<&'static str> {
        vec!["PROGRAM", "AUDIENCE", "UNTIL", "ENTRIES"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![
            self.program.clone(),
            self.audience.clone(),
            self.until.clone(),
            self.entry_ids.join(", "),
        ]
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
            print_created(made, context)
        }
        DelegationCommand::List => {
            let asked = client.list_delegations(wire::ListDelegationsRequest {});
            let listed = send_request("list your delegations", asked).await;
            let listed = listed.map_err(name_sign_in)?;
            let documents = listed.delegations.into_iter().map(Into::into);
            let documents: Vec<DelegationDocument> = documents.collect();
            context.output.print_list(&documents, "delegations")
        }
        DelegationCommand::End { program, audience } => {
            #[derive(Serialize)]
            struct Ended {
                ended: String,
            }
            let ended = program.to_string();
            let asked = wire::EndDelegationRequest {
                program: ended.clone(),
                audience: audience.unwrap_or_default(),
            };
            let ending = send_request("end the delegation", client.end_delegation(asked));
            ending.await.map_err(name_sign_in)?;
            let fields = [("ended", ended.clone())];
            context.output.print_item(&Ended { ended }, &fields)
        }
    }
}

/// Suggests signing in, because a caller on the admin socket is not a signed-in user.
fn name_sign_in(failure: Failure) -> Failure {
    match failure.reason().starts_with("MM-1102") {
        true => failure
            .with_next_step("sign in with `mintmark login`, and name that cluster with --context if you have several"),
        false => failure,
    }
}

fn print_created(made: wire::CreateDelegationResponse, context: &Context) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Created {
        #[serde(flatten)]
        delegation: DelegationDocument,
        /// SPIFFE ID of the delegating user.
        spiffe_id: String,
    }
    let delegation: DelegationDocument = made.delegation.unwrap_or_default().into();
    let audience = quote(&delegation.audience);
    let fetch = format!("mintmark jwt fetch --audience {audience}");
    let fetch = format!("{fetch} --spiffe-id {}", made.spiffe_id);
    let fields = [
        ("program", delegation.program.clone()),
        ("audience", delegation.audience.clone()),
        ("until", delegation.until.clone()),
        ("entries", delegation.entry_ids.join(", ")),
        ("it gets a token by", fetch),
    ];
    let document = Created {
        delegation,
        spiffe_id: made.spiffe_id.clone(),
    };
    context.output.print_item(&document, &fields)
}
