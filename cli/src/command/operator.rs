//! `mintmark operator`: lists, suspends and resumes operators.

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::Failure;
use mintmark_client::operators::{list_operators, parse_operator};
use mintmark_governance::operator::{Operator, OperatorId};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_proto::mintmark::signin::v1::{EraseNameRequest, ListNamesRequest};
use mintmark_proto::mintmark::state::v1 as state;

use super::grant;

/// Subcommands of `mintmark operator`.
#[derive(Debug, Subcommand)]
pub enum OperatorCommand {
    /// List the operators who have signed in.
    #[command(after_help = "Examples:\n  mintmark operator list\n  mintmark operator list -o wide")]
    List(ConsistencyArgs),
    /// Suspend an operator. All further calls are denied, and open streams are closed within a second.
    #[command(after_help = "\
A suspended operator cannot sign in.

Example:
  mintmark operator suspend 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d")]
    Suspend {
        /// Operator ID, SPIFFE ID or name, from `mintmark operator list`.
        #[arg(value_name = "OPERATOR_ID")]
        id: String,
    },
    /// Erase an operator's name, as supplied by the identity provider, leaving only their ID in the audit log.
    #[command(
        after_help = "Example:\n  mintmark operator erase-name 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d"
    )]
    EraseName {
        /// Operator ID, SPIFFE ID or name, from `mintmark operator list`.
        #[arg(value_name = "OPERATOR_ID")]
        id: String,
    },
    /// Reinstate a suspended operator.
    #[command(after_help = "Example:\n  mintmark operator resume 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d")]
    Resume {
        /// Operator ID, SPIFFE ID or name, from `mintmark operator list`.
        #[arg(value_name = "OPERATOR_ID")]
        id: String,
    },
    /// Show an operator.
    #[command(after_help = "Example:\n  mintmark operator show grace@example.org")]
    Show {
        /// Operator ID, SPIFFE ID or name, from `mintmark operator list`.
        #[arg(value_name = "OPERATOR_ID")]
        id: String,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
}

/// Parses an ID from the list or a SPIFFE ID from the audit log.
fn parse_id(text: &str) -> Option<OperatorId> {
    let of_spiffe_id = SpiffeId::parse(text).ok().and_then(|id| id.operator());
    of_spiffe_id.or_else(|| text.parse().ok())
}

/// Resolves a name to an ID. An ID is used without a lookup, so that suspending an operator depends on nothing else.
async fn resolve(input: &str, context: &Context) -> Result<String, Failure> {
    if let Some(id) = parse_id(input) {
        return Ok(id.to_string());
    }
    let records = list(Consistency::Linearizable, context).await?;
    let id = parse_id(&resource::resolve_id(&records, input)?).map(|id| id.to_string());
    id.ok_or_else(|| resource::invalid_id(input, "operator"))
}

fn describe(operator: &Operator, name: &str, now: Timestamp) -> Record {
    let state = if operator.suspended {
        "suspended"
    } else if operator.is_active(now) {
        "active"
    } else {
        "expired"
    };
    record! {
        "id": operator.id.to_string() => column("ID"), label("operator");
        "name": name => omit_empty, column("NAME"), lookup_name;
        "state": state => column("STATE"), label("state");
        "signed_in_at": operator.signed_in_at => column("SIGNED IN"), label("signed in");
        "session_until": operator.session_until => column("SESSION UNTIL"), label("session until");
        "selectors": operator.selectors => wide("SELECTORS"), label("selectors");
    }
}

fn print(wire: Option<&state::Operator>, context: &Context) -> Result<(), Failure> {
    let record = describe(&parse_operator(wire)?, "", context.now());
    context.output.print_record(&record)
}

pub async fn run(command: OperatorCommand, context: &Context) -> Result<(), Failure> {
    match command {
        OperatorCommand::List(freshness) => {
            let records = list(freshness.consistency, context).await?;
            context.output.print_records(records, "operators")
        }
        OperatorCommand::Show { id, freshness } => {
            let id = parse_id(&id).map_or(id, |id| id.to_string());
            let records = list(freshness.consistency, context).await?;
            resource::show(records, &id, "operator", context).await
        }
        OperatorCommand::Suspend { id } => {
            let id = resolve(&id, context).await?;
            let mut client = grant::connect_governance(context).await?;
            let asked = wire::SuspendOperatorRequest { id };
            let done = send_request("suspend the operator", client.suspend_operator(asked)).await?;
            print(done.operator.as_ref(), context)
        }
        OperatorCommand::EraseName { id } => {
            let operator_id = resolve(&id, context).await?;
            let mut client = SignInClient::new(context.args.connect_server(&context.host).await?);
            let asked = EraseNameRequest {
                operator_id: operator_id.clone(),
            };
            send_request("erase the name", client.erase_name(asked)).await?;
            let erased = record! { "erased_name_of": operator_id => label("erased the name of") };
            context.output.print_record(&erased)
        }
        OperatorCommand::Resume { id } => {
            let id = resolve(&id, context).await?;
            let mut client = grant::connect_governance(context).await?;
            let asked = wire::ResumeOperatorRequest { id };
            let call = async |asked| client.resume_operator(asked).await;
            let done = send_with_approval(context, "resume the operator", asked, call).await?;
            print(done.operator.as_ref(), context)
        }
    }
}

async fn list(consistency: Consistency, context: &Context) -> Result<Vec<Record>, Failure> {
    let mut client = grant::connect_governance(context).await?;
    let operators = list_operators(&mut client, consistency).await?;
    let mut client = SignInClient::new(context.args.connect_server(&context.host).await?);
    let asked = client.list_names(ListNamesRequest {});
    let mut names = send_request("list operator names", asked).await?.names;
    let records = operators.iter().map(|operator| {
        let name = names.remove(&operator.id.to_string()).unwrap_or_default();
        describe(operator, &name, context.now())
    });
    Ok(records.collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_operator_is_named_by_its_id_or_its_spiffe_id() {
        let id = "5b0e6f7a8b9c4d51a8f2660e9d4b1c0d";
        let long = format!("spiffe://example.org/mintmark/operator/{id}");
        assert_eq!(parse_id(id), parse_id(&long));
        assert!(parse_id(id).is_some());
        assert!(parse_id("alice").is_none());
        assert!(parse_id("spiffe://example.org/alice").is_none());
    }
}
