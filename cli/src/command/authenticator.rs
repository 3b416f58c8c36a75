//! `mintmark authenticator`: manages the WebAuthn authenticators used for approvals.
//!
//! The private key never leaves the authenticator. The browser only loads the cluster's page (`mintmark_pages`) and
//! returns the assertion signed for this operator. Approval itself is implemented in `request`.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::resource;
use mintmark_cli_common::short_ids::is_long;
use mintmark_cli_common::{browser, record};
use mintmark_client::approvals::{connect_approvals, send_with_approval};
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::remote::callback::BrowserCallback;
use mintmark_client::remote::session::signed_in_identity;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_governance::webauthn::signature_from_browser;
use mintmark_identity::entropy::draw_bytes;
use mintmark_proto::code;
use mintmark_proto::mintmark::approval::v1 as wire;

use super::login;

/// How long to wait for the user to finish in the browser.
pub const BROWSER_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// Subcommands of `mintmark authenticator`.
#[derive(Debug, Subcommand)]
pub enum AuthenticatorCommand {
    /// Register an authenticator for approvals, using your browser.
    #[command(after_help = "\
An authenticator is a security key, a phone or a computer that verifies a PIN or biometrics. If approvals are enabled,
another operator must approve the registration.

If the browser runs on another machine, forward a port: `ssh -L 8400:127.0.0.1:8400 HOST`, then add --callback-port 8400.

Examples:
  mintmark authenticator create --name 'blue security key'
  mintmark authenticator create --name laptop --no-browser")]
    #[command(name = "create", alias = "add")]
    Add(AddArgs),
    /// List your authenticators, or all authenticators if you have cluster-wide read access.
    #[command(after_help = "Example:\n  mintmark authenticator list")]
    List,
    /// Revoke an authenticator permanently. It cannot be registered again.
    #[command(
        after_help = "Example:\n  mintmark authenticator delete 5b0e6f7a8b9c4d51a8f2660e9d4b1c0d"
    )]
    #[command(name = "delete", alias = "withdraw")]
    Withdraw {
        /// Authenticator ID or name, from `mintmark authenticator list`.
        #[arg(value_name = "AUTHENTICATOR_ID")]
        id: String,
    },
    /// Show an authenticator.
    #[command(after_help = "Example:\n  mintmark authenticator show laptop")]
    Show {
        /// Authenticator ID or name, from `mintmark authenticator list`.
        #[arg(value_name = "AUTHENTICATOR_ID")]
        id: String,
    },
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// Display name for the authenticator.
    #[arg(long, value_name = "NAME")]
    name: String,
    /// Print the URL instead of opening a browser.
    #[arg(long)]
    no_browser: bool,
    /// Local port for the browser callback (default: any free port).
    #[arg(
        long,
        value_name = "PORT",
        default_value_t = 0,
        hide_default_value = true
    )]
    callback_port: u16,
}

fn describe(authenticator: &wire::Authenticator) -> Record {
    let withdrawn_at = format_optional_unix_millis(authenticator.withdrawn_at_ms);
    record! {
        "id": authenticator.id => column("ID"), label("authenticator");
        "name": authenticator.name => column("NAME"), label("name"), lookup_name;
        "operator": authenticator.operator => label("operator"), names;
        "state": if withdrawn_at.is_some() { "withdrawn" } else { "active" } => column("STATE"), label("state");
        "added_at": format_unix_millis(authenticator.added_at_ms) => column("ADDED"), label("added");
        _: authenticator.operator => column("OPERATOR"), names;
        "withdrawn_at": withdrawn_at => optional;
    }
}

pub async fn run(command: AuthenticatorCommand, context: &Context) -> Result<(), Failure> {
    match command {
        AuthenticatorCommand::Add(args) => add(args, context).await,
        AuthenticatorCommand::List => {
            resource::print_list(list(context).await?, "authenticators", context).await
        }
        AuthenticatorCommand::Show { id } => {
            resource::show(list(context).await?, &id, "authenticator", context).await
        }
        AuthenticatorCommand::Withdraw { id } => {
            let id = if is_long(&id) {
                id
            } else {
                resource::resolve_id(&list(context).await?, &id)?
            };
            let mut client = connect_approvals(context).await?;
            let asked = client.withdraw_authenticator(wire::WithdrawAuthenticatorRequest { id });
            let done = send_request("revoke the authenticator", asked).await?;
            resource::print_one(describe(&done.authenticator.unwrap_or_default()), context).await
        }
    }
}

async fn list(context: &Context) -> Result<Vec<Record>, Failure> {
    let mut client = connect_approvals(context).await?;
    let request = client.list_authenticators(wire::ListAuthenticatorsRequest {});
    let listed = send_request("list the authenticators", request).await?;
    Ok(listed.authenticators.iter().map(describe).collect())
}

async fn add(args: AddArgs, context: &Context) -> Result<(), Failure> {
    let page = approval_page(context).await?;
    let operator = signed_in_identity(context)?.svid.spiffe_id().to_string();
    let state = URL_SAFE_NO_PAD.encode(draw_bytes::<32>(&*context.host.entropy));
    let callback =
        BrowserCallback::listen(args.callback_port, state.clone(), &context.host).await?;
    let query = |name, value: &str| {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.append_pair(name, value).finish()
    };
    let url = format!(
        "{page}/authenticator?{}#{}&{}",
        query("operator", &operator),
        query("back", &callback.redirect_uri()),
        query("state", &state)
    );
    open_or_print_url(&url, !args.no_browser);
    let nothing_came = |why: &str| {
        let what = "no authenticator was added";
        Failure::new(code::AUTHENTICATOR_NOT_ADDED, what).with_reason(why)
    };
    let answer = tokio::time::timeout(BROWSER_TIMEOUT, callback.wait_for_code()).await;
    let answer =
        answer.map_err(|_| nothing_came("the browser did not respond within 10 minutes"))?;
    let answer = answer.map_err(|refusal| nothing_came(&refusal.to_string()))?;
    let authenticator = parse_answer(args.name, &answer);
    let authenticator =
        authenticator.ok_or_else(|| nothing_came("the browser returned an invalid response"))?;
    let mut added = send_authenticator(&authenticator, context).await;
    if added
        .as_ref()
        .is_err_and(|failure| failure.daemon_code() == Some(code::SIGN_IN_TOO_OLD))
    {
        print_note("To add this authenticator, sign in again.");
        login::reauthenticate(context).await?;
        added = send_authenticator(&authenticator, context).await;
    }
    context.output.print_record(&describe(&added?))
}

async fn send_authenticator(
    authenticator: &wire::NewAuthenticator,
    context: &Context,
) -> Result<wire::Authenticator, Failure> {
    let mut client = connect_approvals(context).await?;
    let asked = wire::AddAuthenticatorRequest {
        authenticator: Some(authenticator.clone()),
    };
    let call = async |asked| client.add_authenticator(asked).await;
    let added = send_with_approval(context, "add the authenticator", asked, call).await?;
    Ok(added.authenticator.unwrap_or_default())
}

/// Fetches the URL of the approval page.
async fn approval_page(context: &Context) -> Result<String, Failure> {
    let mut client = connect_approvals(context).await?;
    let asked = client.get_rule(wire::GetRuleRequest {});
    let page = send_request("get the URL of the approval page", asked)
        .await?
        .page;
    if page.is_empty() {
        Err(no_signing_page_error())
    } else {
        Ok(page)
    }
}

/// Builds the error returned when the cluster has no approval page, which is required to use authenticators.
pub fn no_signing_page_error() -> Failure {
    let what = "this cluster has no approval page for authenticators";
    Failure::new(code::NO_APPROVAL_PAGE, what).with_next_step(
        "ask an admin to set its URL: `mintmark governance approvals --page https://approvals.example.org`",
    )
}

/// Opens a URL in the browser if requested, and prints it so that it can be opened manually.
pub fn open_or_print_url(url: &str, should_open_browser: bool) {
    let how = if should_open_browser && browser::open(url) {
        "Opening a browser. If it does not open, go to"
    } else {
        "Go to"
    };
    print_note(&format!("{how}\n\n  {url}\n"));
}

/// Parses the page's response: the credential ID, the public key and the assertion.
fn parse_answer(name: String, answer: &str) -> Option<wire::NewAuthenticator> {
    let parts = answer.split('.').map(|part| URL_SAFE_NO_PAD.decode(part));
    let parts: Vec<Vec<u8>> = parts.collect::<Result<_, _>>().ok()?;
    let [
        credential_id,
        public_key,
        authenticator_data,
        client_data,
        signature,
    ] = <[Vec<u8>; 5]>::try_from(parts).ok()?;
    Some(wire::NewAuthenticator {
        name,
        public_key,
        assertion: Some(wire::Assertion {
            credential_id,
            authenticator_data,
            client_data,
            signature: signature_from_browser(&signature)?,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_browser_brings_back_is_read_whole_or_not_at_all() {
        let signature = [0x30, 6, 2, 1, 1, 2, 1, 2];
        let parts = [&[1][..], &[2], &[3], &[4], &signature];
        let answer = parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        let read = parse_answer("key".to_owned(), &answer).unwrap();
        assert_eq!(read.assertion.unwrap().signature.len(), 64);
        let rsa = [&[1][..], &[2], &[3], &[4], &[5; 256]];
        let rsa = rsa.map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
        let read = parse_answer("laptop".to_owned(), &rsa).unwrap();
        assert_eq!(read.assertion.unwrap().signature, [5; 256]);
        for bad in [
            "",
            "AQ.Ag.Aw",
            &format!("{answer}.AQ"),
            &answer.replace("AQ", "%"),
        ] {
            assert!(parse_answer("key".to_owned(), bad).is_none(), "{bad}");
        }
    }
}
