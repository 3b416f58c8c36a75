//! `mintmark grant`: manages role grants, with their scopes and expiry.

mod create_args;
mod end_time;
mod unknown_selectors;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_cli_common::short_ids::is_partial_id;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::Failure;
use mintmark_client::grants::{list_grants, parse_grant};
use mintmark_client::notice::print_note;
use mintmark_governance::grant::{Grant, GrantId};
use mintmark_identity::clock::Timestamp;
use mintmark_proto::code;
use mintmark_proto::mintmark::governance::v1 as wire;
use mintmark_proto::mintmark::governance::v1::governance_client::GovernanceClient;
use tonic::transport::Channel;

use self::create_args::CreateArgs;
pub use self::create_args::GrantFileEntry;
pub use self::end_time::EndTime;
use self::end_time::OptionalEndTime;
pub use self::unknown_selectors::warn_about_unknown_selectors;

/// Subcommands of `mintmark grant`.
#[derive(Debug, Subcommand)]
pub enum GrantCommand {
    /// Grant a role to everyone who matches the given selectors, or confirm an existing grant.
    #[command(after_help = "\
If a grant with the same selectors, role and scope exists, it is updated, which also confirms it after a review.

Grants require role-based access control, so run `governance enable` first. For read-only access, use the auditor role.

Use --reason to record a justification, such as a ticket number, as the basis of the grant. It is stored unencrypted, so do
not include personal names.

Selectors:
  oidc:group:NAME    a group reported by the identity provider at sign-in
  oidc:sub:HASH      one user; `operator show NAME` prints it after their first sign-in
  key:id:ID          an API key
  spiffe:id:ID       the SPIFFE ID of a workload or an operator

Examples:
  mintmark grant create --who oidc:group:acme-leads --role tenant --scope /acme --review-by 90d
  mintmark grant create --who spiffe:id:spiffe://example.org/ci --role developer --scope /lab
  mintmark grant create --who oidc:group:oncall --role security --expires-at 8h --reason OPS-512
  mintmark grant create --who oidc:sub:HASH --role auditor
  mintmark grant create --file grants.toml

A file has one table for each grant:
  [[grant]]
  who = [\"oidc:group:acme-leads\"]
  role = \"tenant\"
  scope = \"/acme\"
  review_by = \"90d\"")]
    Create(CreateArgs),
    /// List grants.
    #[command(after_help = "Examples:\n  mintmark grant list\n  mintmark grant list -o json")]
    List(ConsistencyArgs),
    /// Show a grant.
    #[command(after_help = "Example:\n  mintmark grant show 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d")]
    Show {
        /// Grant ID from `mintmark grant list`, or a prefix or suffix of it.
        #[arg(value_name = "GRANT_ID", value_parser = whole_or_partial_id)]
        id: String,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
    /// Delete grants, revoking their roles immediately.
    #[command(after_help = "Example:\n  mintmark grant delete 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d")]
    Delete {
        /// Grant IDs from `mintmark grant list`, or a prefix or suffix of each.
        #[arg(value_name = "GRANT_ID", required = true, value_parser = whole_or_partial_id)]
        ids: Vec<String>,
    },
    /// Change the expiry or the review date of a grant.
    #[command(after_help = "\
Unspecified fields are left unchanged, and --reason replaces the stored justification. The selectors, role and scope identify
a grant. To change them, create another grant and delete this one.

Example:
  mintmark grant update 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d --expires-at 30d --reason OPS-512")]
    Update(UpdateArgs),
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Grant ID from `mintmark grant list`, or a prefix or suffix of it.
    #[arg(value_name = "GRANT_ID", value_parser = whole_or_partial_id)]
    id: String,
    /// When the grant expires: a duration such as 8h or 90d, a date, or `never`.
    #[arg(long, value_name = "TIME")]
    expires_at: Option<OptionalEndTime>,
    /// When the grant lapses unless it is confirmed: a duration such as 90d, a date, or `never`.
    #[arg(long, value_name = "TIME")]
    review_by: Option<OptionalEndTime>,
}

fn whole_or_partial_id(text: &str) -> Result<String, String> {
    match text.parse::<GrantId>() {
        Err(error) if !is_partial_id(text) => Err(error.to_string()),
        _ => Ok(text.to_owned()),
    }
}

/// Expands a partial ID. A whole ID is used without a lookup, so that deleting a grant depends on nothing else.
async fn resolve(
    client: &mut GovernanceClient<Channel>,
    input: &str,
    consistency: Consistency,
) -> Result<GrantId, Failure> {
    if let Ok(id) = input.parse() {
        return Ok(id);
    }
    let grants = list_grants(client, consistency).await?;
    let records = Vec::from_iter(grants.iter().map(|one| describe(one, one.created_at)));
    let id = resource::resolve_id(&records, input)?.parse();
    id.map_err(|_| resource::invalid_id(input, "grant"))
}

pub(super) fn describe(grant: &Grant, now: Timestamp) -> Record {
    let state = if grant.is_live(now) {
        "active"
    } else if grant.until.is_some_and(|end| end <= now) {
        "ended"
    } else {
        "lapsed"
    };
    record! {
        "id": grant.id.to_string() => column("ID"), label("grant");
        "role": grant.role.name() => column("ROLE"), label("role");
        "scope": grant.scope => column("SCOPE"), label("scope");
        "who": grant.who => column("WHO"), label("who"), names;
        "state": state => column("STATE"), label("state");
        "until": grant.until => optional, column("UNTIL"), label("until");
        "review_by": grant.review_by => optional, wide("REVIEW BY"), label("review by");
        "basis": grant.basis => omit_empty, wide("BASIS"), label("basis");
        "created_at": grant.created_at => wide("CREATED"), label("created");
    }
}

/// Connects to the governance service of the server selected by the flags.
pub(super) async fn connect_governance(
    context: &Context,
) -> Result<GovernanceClient<Channel>, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    Ok(GovernanceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
}

pub async fn run(command: GrantCommand, context: &Context) -> Result<(), Failure> {
    match command {
        GrantCommand::Create(args) => create(args, context).await,
        GrantCommand::List(freshness) => {
            let mut client = connect_governance(context).await?;
            let grants = list_grants(&mut client, freshness.consistency).await?;
            let records = grants.iter().map(|grant| describe(grant, context.now()));
            resource::print_list(records.collect(), "grants", context).await
        }
        GrantCommand::Show { id, freshness } => {
            let mut client = connect_governance(context).await?;
            let grant = find(&mut client, &id, freshness.consistency).await?;
            resource::print_one(describe(&grant, context.now()), context).await
        }
        GrantCommand::Update(args) => update(args, context).await,
        GrantCommand::Delete { ids } => delete(&ids, context).await,
    }
}

async fn find(
    client: &mut GovernanceClient<Channel>,
    input: &str,
    consistency: Consistency,
) -> Result<Grant, Failure> {
    let id = resolve(client, input, consistency).await?;
    let mut grants = list_grants(client, consistency).await?.into_iter();
    grants.find(|grant| grant.id == id).ok_or_else(|| {
        let what = format!("grant {id} not found");
        Failure::new(code::GRANT_NOT_FOUND, what)
    })
}

async fn update(args: UpdateArgs, context: &Context) -> Result<(), Failure> {
    let mut client = connect_governance(context).await?;
    let old = find(&mut client, &args.id, Consistency::Linearizable).await?;
    let resolve = |end: OptionalEndTime| end.0.map(|end| end.resolve(context.now()));
    let reason = context.args.approval.reason.as_ref();
    let grant = Grant {
        until: args.expires_at.map_or(old.until, resolve),
        review_by: args.review_by.map_or(old.review_by, resolve),
        basis: reason.unwrap_or(&old.basis).clone(),
        ..old.clone()
    };
    if grant == old {
        print_note("nothing to change: specify a field, such as --expires-at 30d");
        return print_grants(&[old], context);
    }
    let request = wire::PutGrantRequest {
        grant: Some((&grant).into()),
    };
    let call = async |request| client.put_grant(request).await;
    let updated = send_with_approval(context, "update the grant", request, call).await?;
    print_grants(&[parse_grant(updated.grant.as_ref())?], context)
}

async fn create(args: CreateArgs, context: &Context) -> Result<(), Failure> {
    let wanted = args.into_grants(context)?;
    wanted.iter().for_each(warn_about_unknown_selectors);
    let mut client = connect_governance(context).await?;
    let existing = list_grants(&mut client, Consistency::Linearizable).await?;
    let mut grants = Vec::new();
    for mut grant in wanted {
        let is_same = |one: &&Grant| {
            (&one.who, one.role, &one.scope) == (&grant.who, grant.role, &grant.scope)
        };
        if let Some(same) = existing.iter().find(is_same) {
            grant.id = same.id;
        }
        let asked = wire::PutGrantRequest {
            grant: Some((&grant).into()),
        };
        let call = async |asked| client.put_grant(asked).await;
        let made = send_with_approval(context, "create the grant", asked, call).await?;
        grants.push(parse_grant(made.grant.as_ref())?);
    }
    print_grants(&grants, context)
}

/// Prints a single grant in full, or several as a list.
pub(super) fn print_grants(grants: &[Grant], context: &Context) -> Result<(), Failure> {
    let describe = |grant| describe(grant, context.now());
    match grants {
        [only] => context.output.print_record(&describe(only)),
        all => context
            .output
            .print_records(all.iter().map(describe), "grants"),
    }
}

async fn delete(inputs: &[String], context: &Context) -> Result<(), Failure> {
    let mut client = connect_governance(context).await?;
    let mut ids = Vec::new();
    for input in inputs {
        ids.push(resolve(&mut client, input, Consistency::Linearizable).await?);
    }
    let mut deleted = Vec::new();
    for id in ids {
        let asked = wire::EndGrantRequest { id: id.to_string() };
        send_request("delete the grant", client.end_grant(asked)).await?;
        deleted.push(id.to_string());
    }
    context
        .output
        .print_record(&record! { "deleted": deleted => label("deleted") })
}
