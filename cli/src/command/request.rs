//! `mintmark request`: reviews and approves requests for critical actions.
//!
//! The description shown to an approver is derived locally from the bytes that they sign, so a server cannot show one
//! action and obtain approval for another. The requester's side is in `approvals`.

mod description;
mod evidence;
mod requester;

use std::io::IsTerminal as _;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::resource;
use mintmark_client::approvals::{
    APPROVAL_POLL_INTERVAL, connect_approvals, fetch_obstacles, get_request, wait_for_approval,
    warn_about_obstacle,
};
use mintmark_client::connect::send_request;
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_client::pagination::fetch_all;
use mintmark_client::remote::session::signed_in_identity;
use mintmark_governance::approval::{ActionStatement, RequestId, sign_approval};
use mintmark_governance::role::OperatorRole;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::scope::Scope;
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1 as wire;
use mintmark_proto::mintmark::approval::v1::ActionRequest;
use mintmark_proto::mintmark::approval::v1::action_request::State as RequestState;
use mintmark_proto::mintmark::state::v1::Role;

use self::description::{describe, describe_checked, state_name, words};
use super::authenticator::{BROWSER_TIMEOUT, no_signing_page_error, open_or_print_url};
use super::grant::EndTime;
use super::login;

/// Subcommands of `mintmark request`.
#[derive(Debug, Subcommand)]
pub enum RequestCommand {
    /// List requests awaiting approval.
    #[command(
        after_help = "Examples:\n  mintmark request list\n  mintmark request list --all -o json"
    )]
    List {
        /// Include closed requests.
        #[arg(long)]
        all: bool,
    },
    /// Show a request and its approvals.
    #[command(after_help = "Example:\n  mintmark request show 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d")]
    Show(RequestArg),
    /// Approve another operator's request. The action runs once it has all required approvals.
    #[command(after_help = "\
You must have held the admin or security role since before the request was made. If you signed in more than ten minutes
ago, a browser opens so that you can sign in again. If the cluster requires authenticators, the browser opens the approval
page. Use the same command to confirm an emergency action.

Examples:
  mintmark request approve 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d
  mintmark request approve 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d --yes")]
    Approve(ApproveArgs),
    /// Deny a request, or withdraw your own.
    #[command(after_help = "Example:\n  mintmark request deny 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d")]
    Deny(RequestArg),
    /// Request a temporary role, for at most a day, and wait for an admin to approve it.
    #[command(after_help = "\
Examples:
  mintmark request elevate --role security --expires-at 8h --reason OPS-512
  mintmark request elevate --role tenant --scope /acme --expires-at 1h")]
    Elevate(ElevateArgs),
    /// Export a request with its approvals and audit log inclusion proofs, for independent verification.
    #[command(after_help = "\
Example:
  mintmark request export 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d > approval.json")]
    Export(RequestArg),
    /// Verify an exported request offline.
    #[command(after_help = "\
Example:
  mintmark request verify approval.json --vkey 'example.org/audit/1+1a2b3c4d+AT…'")]
    Verify(VerifyArgs),
}

#[derive(Debug, Args)]
pub struct RequestArg {
    /// Request ID, from `mintmark request list`.
    #[arg(value_name = "REQUEST_ID")]
    id: String,
}

#[derive(Debug, Args)]
pub struct ApproveArgs {
    #[command(flatten)]
    request: RequestArg,
    /// Skip the confirmation prompt.
    #[arg(long)]
    yes: bool,
    /// Approve with an authenticator in a browser. Some clusters require this.
    #[arg(long, conflicts_with = "yes")]
    authenticator: bool,
    /// Print the URL instead of opening a browser.
    #[arg(long, conflicts_with = "yes")]
    no_browser: bool,
}

#[derive(Debug, Args)]
pub struct ElevateArgs {
    /// Role to request.
    #[arg(long, value_name = "ROLE")]
    role: OperatorRole,
    /// Scope of a tenant or developer role, as a SPIFFE ID path prefix.
    #[arg(long, value_name = "PATH", default_value = "/")]
    scope: Scope,
    /// When the role expires, at most a day from now.
    #[arg(
        long = "expires-at",
        alias = "until",
        value_name = "TIME",
        default_value = "8h"
    )]
    until: EndTime,
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// Exported request file, or - for standard input.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Public key of the cluster's audit log, as printed by `mintmark audit verify` on a server.
    #[arg(long, value_name = "KEY")]
    vkey: Option<String>,
}

pub async fn run(command: RequestCommand, context: &Context) -> Result<(), Failure> {
    match command {
        RequestCommand::List { all } => list(all, context).await,
        RequestCommand::Show(RequestArg { id }) => {
            let found = get_request(&id, context).await?;
            let (request, obstacles) = (
                found.request.unwrap_or_default(),
                fetch_obstacles(&id, context).await,
            );
            resource::print_one(describe_checked(&request, &obstacles), context).await
        }
        RequestCommand::Approve(args) => approve(&args, context).await,
        RequestCommand::Deny(RequestArg { id }) => {
            let mut client = connect_approvals(context).await?;
            let asked = client.deny(wire::DenyRequest { id });
            let denied = send_request("deny the request", asked).await?;
            show(&denied.request.unwrap_or_default(), context).await
        }
        RequestCommand::Elevate(args) => elevate(args, context).await,
        RequestCommand::Export(RequestArg { id }) => evidence::export(&id, context).await,
        RequestCommand::Verify(args) => evidence::verify(&args.file, args.vkey.as_deref(), context),
    }
}

async fn show(request: &ActionRequest, context: &Context) -> Result<(), Failure> {
    resource::print_one(describe(request), context).await
}

/// Returns the open requests, or all of them, oldest first.
pub async fn fetch_requests(all: bool, context: &Context) -> Result<Vec<ActionRequest>, Failure> {
    let mut client = connect_approvals(context).await?;
    let mut requests = fetch_all(async |page_token| {
        let call = client.list_requests(wire::ListRequestsRequest {
            page_size: 0,
            page_token,
            all,
        });
        let page = send_request("list the requests", call).await?;
        Ok((page.requests, page.next_page_token))
    })
    .await?;
    requests.sort_by_key(|one| one.opened_at_ms);
    Ok(requests)
}

async fn list(all: bool, context: &Context) -> Result<(), Failure> {
    let requests = fetch_requests(all, context).await?;
    let obstacles = fetch_obstacles("", context).await;
    let records = requests.iter().map(|one| describe_checked(one, &obstacles));
    resource::print_list(records.collect(), "requests", context).await?;
    if !context.output.is_machine_readable() {
        obstacles.iter().for_each(warn_about_obstacle);
    }
    Ok(())
}

async fn approve(args: &ApproveArgs, context: &Context) -> Result<(), Failure> {
    let found = get_request(&args.request.id, context).await?;
    let request = found.request.unwrap_or_default();
    let cluster = found.context.unwrap_or_default();
    let action = words(&request)?;
    fetch_obstacles(&request.id, context)
        .await
        .iter()
        .for_each(warn_about_obstacle);
    if args.authenticator || found.demands_authenticators {
        return approve_in_browser(&found.page, &request, &action, args, context).await;
    }
    let action_sha256 = statement(&request, &cluster)?.sha256();
    if !args.yes {
        let requester = requester::describe_requester(&request, context).await;
        let summary = summary(&requester, &request, &action);
        print_note(&format!("{summary}\n\nDo you approve it? [y/N]"));
        check_consent()?;
    }
    let mut answer = send_approval(&request.id, &action_sha256, context).await;
    let is_too_old = |failure: &Failure| failure.daemon_code() == Some(code::SIGN_IN_TOO_OLD);
    if answer.as_ref().is_err_and(is_too_old) {
        print_note("To approve this, sign in again.");
        login::reauthenticate(context).await?;
        answer = send_approval(&request.id, &action_sha256, context).await;
    }
    let answer = answer.map_err(|failure| {
        let own = signed_in_identity(context);
        if own.is_ok_and(|own| own.svid.spiffe_id().to_string() == request.requester) {
            requester::add_self_approval_hint(failure, &request)
        } else {
            failure
        }
    });
    show(&answer?, context).await
}

/// Waits for the user to approve the request with an authenticator on the cluster's approval page.
async fn approve_in_browser(
    page: &str,
    request: &ActionRequest,
    action: &[String],
    args: &ApproveArgs,
    context: &Context,
) -> Result<(), Failure> {
    if page.is_empty() {
        return Err(no_signing_page_error());
    }
    let requester = requester::describe_requester(request, context).await;
    let summary = summary(&requester, request, action);
    print_note(&format!(
        "{summary}\n\nTo approve it, use your authenticator on the page below."
    ));
    open_or_print_url(&format!("{page}/approve/{}", request.id), !args.no_browser);
    let own = signed_in_identity(context)?.svid.spiffe_id().to_string();
    let signed = async {
        loop {
            tokio::time::sleep(APPROVAL_POLL_INTERVAL).await;
            let now = get_request(&request.id, context).await?.request;
            let now = now.unwrap_or_default();
            let is_approved = now.approvals.iter().any(|one| one.operator == own);
            let is_over = now.state() != RequestState::Open && now.confirm_by_ms == 0;
            if is_approved || is_over {
                return show(&now, context).await;
            }
        }
    };
    let signed = tokio::time::timeout(BROWSER_TIMEOUT, signed).await;
    signed.unwrap_or_else(|_| {
        let why = "no authenticator signed the approval within 10 minutes";
        Err(Failure::new(code::NOT_APPROVED, "nothing was approved").with_reason(why))
    })
}

/// Builds the statement that is signed to approve this request.
fn statement<'a>(
    request: &'a ActionRequest,
    cluster: &'a wire::ActionContext,
) -> Result<ActionStatement<'a>, Failure> {
    let id = request.id.parse::<RequestId>();
    let id = id.map_err(|error| {
        invalid_response_error(format!(
            "the server's response contains no request: {error}"
        ))
    })?;
    Ok(ActionStatement {
        trust_domain: &cluster.trust_domain,
        cluster_id: &cluster.cluster_id,
        epoch: request.epoch,
        request: id,
        requester: &request.requester,
        reason: &request.reason,
        expires_at: Timestamp::from_unix_millis(request.expires_at_ms),
        action: &request.action,
        changes: &request.changes,
    })
}

fn summary(requester: &str, request: &ActionRequest, action: &[String]) -> String {
    let reason = match request.reason.as_str() {
        "" => "no reason given".to_owned(),
        reason => format!("reason: {}", to_one_line(reason)),
    };
    let what = match request.confirm_by_ms {
        0 => "asks you to approve",
        _ => "did this without approval, and asks you to confirm it",
    };
    format!(
        "{requester} {what}:\n\n  {}\n\n{reason}",
        action.join("\n  ")
    )
}

/// Requires interactive confirmation, to prevent accidental approval. Scripts must pass `--yes`.
fn check_consent() -> Result<(), Failure> {
    let not_approved = |why: &str| {
        Failure::new(code::NOT_APPROVED, "nothing was approved")
            .with_reason(why)
            .with_next_step("to approve it without a prompt, add --yes")
    };
    if !std::io::stdin().is_terminal() {
        return Err(not_approved("there is no terminal for the prompt"));
    }
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    let is_yes = ["y", "yes"].contains(&line.trim().to_lowercase().as_str());
    if read.is_ok() && is_yes {
        Ok(())
    } else {
        Err(not_approved("you did not answer yes"))
    }
}

/// Signs the action with the session key and submits the approval.
async fn send_approval(
    id: &str,
    action: &[u8; 32],
    context: &Context,
) -> Result<ActionRequest, Failure> {
    let identity = signed_in_identity(context)?;
    let unusable = |cause: &dyn std::error::Error| {
        let what = "cannot sign with this session's key";
        Failure::new(code::SESSION_EXPIRED, what)
            .with_cause(cause)
            .with_next_step("mintmark login")
    };
    let key = SigningKey::from_any_pkcs8(identity.svid.private_key().expose());
    let key = key.map_err(|e| unusable(&e))?;
    let asked = wire::ApproveRequest {
        id: id.to_owned(),
        public_key: key.spki_der().to_vec(),
        signature: sign_approval(&key, action).map_err(|e| unusable(&e))?,
    };
    let mut client = connect_approvals(context).await?;
    let approved = send_request("approve the request", client.approve(asked)).await?;
    Ok(approved.request.unwrap_or_default())
}

async fn elevate(args: ElevateArgs, context: &Context) -> Result<(), Failure> {
    let approval = &context.args.approval;
    let until = args.until.resolve(context.now());
    let asked = wire::ElevateRequest {
        role: Role::from(args.role).into(),
        scope: args.scope.to_string(),
        until_ms: until.unix_millis(),
        reason: approval.reason.clone().unwrap_or_default(),
    };
    let mut client = connect_approvals(context).await?;
    let opened = send_request("request the role", client.elevate(asked)).await?;
    let request = opened.request.unwrap_or_default();
    let id = request.id;
    let waited = tokio::time::timeout(until.since(context.now()), wait_for_approval(&id, context));
    let Ok(ended) = waited.await else {
        // Spare the approvers a request that can no longer succeed. If this fails, `request list` flags it.
        let withdrawal = client.deny(wire::DenyRequest { id });
        let _ = send_request("withdraw the request", withdrawal).await;
        return Err(Failure::new(code::ROLE_NOT_GRANTED, "the role was not granted in time")
            .with_reason(format!("the requested period expired at {until}"))
            .with_next_step("request the role again with a later --until, which includes the wait for approval"));
    };
    let ended = ended?;
    if ended.state() == RequestState::Done {
        return show(&ended, context).await;
    }
    let what = format!(
        "the role was not granted: the request is {}",
        state_name(&ended)
    );
    let why = description::failure_reason(&ended).unwrap_or_default();
    Err(Failure::new(code::ROLE_NOT_GRANTED, what).with_reason(why))
}
