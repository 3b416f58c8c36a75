//! `mintmark login`, `logout` and `whoami`: manage the operator SVID used for remote administration.
//!
//! The private key is generated locally and never leaves this machine. The ID token is bound to the key, so a stolen
//! token cannot be used. [`SignInSession`] renews the SVID.

use std::path::PathBuf;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use clap::Args;
use mintmark_cli_common::browser;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::{print_note, to_one_line};
use mintmark_client::remote::callback::BrowserCallback;
use mintmark_client::remote::openid::{
    ProviderRefusal, ProviderTokens, TokenError, request_tokens,
};
use mintmark_client::remote::session::{
    RefreshCredentials, SessionKey, SignInSession, provider_unreachable_error,
};
use mintmark_client::remote::trust::load_or_fetch_trust;
use mintmark_client::remote::{RemoteCluster, StoredContext, no_context_error};
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_governance::id_token::nonce_for_key;
use mintmark_identity::entropy::draw_bytes;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_proto::code;
use mintmark_proto::mintmark::signin::v1 as wire;
use mintmark_proto::mintmark::signin::v1::sign_in_client::SignInClient;
use mintmark_runtime::host::Host;
use sha2::{Digest as _, Sha256};
use tonic::transport::Channel;

/// Makes the provider reauthenticate the user instead of reusing its session.
const PROMPT_LOGIN: &str = "login";
/// Environment variable with the path of the client secret file.
const CLIENT_SECRET_FILE: &str = "MINTMARK_CLIENT_SECRET_FILE";
/// How long the user has to sign in at the provider. Matches the servers' timeout.
const SIGN_IN_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// Sets of scopes to omit, in order, if the provider rejects the request. Many providers require `offline_access` to
/// issue refresh tokens.
const OPTIONAL_SCOPES: [&[&str]; 3] = [
    &["offline_access"],
    &["groups"],
    &["offline_access", "groups"],
];

/// Arguments of `mintmark login`.
#[derive(Debug, Args)]
#[command(after_help = "\
The command opens the cluster's identity provider in a browser. Later commands in this context use the resulting SVID. It
is valid for an hour, and is renewed for up to 12 hours as long as the provider allows.

If the provider requires a client secret, pass it with --client-secret-file.

If the browser runs on another machine, forward a port: `ssh -L 8400:127.0.0.1:8400 HOST`, then add --callback-port 8400.

Examples:
  mintmark login
  mintmark login --context prod
  mintmark login --api-key-file deploy.key       for automation, without a browser")]
pub struct LoginArgs {
    /// Sign in with the API key in this file, or - for standard input.
    #[arg(long, value_name = "FILE")]
    api_key_file: Option<PathBuf>,
    /// Print the URL instead of opening a browser.
    #[arg(long, conflicts_with = "api_key_file")]
    no_browser: bool,
    /// Local port for the identity provider's redirect (default: the cluster setting, otherwise any free port).
    #[arg(long, value_name = "PORT", conflicts_with = "api_key_file")]
    callback_port: Option<u16>,
    /// Read the OIDC client secret from a file, or - for standard input. Most providers do not require one.
    #[arg(long, value_name = "FILE", env = CLIENT_SECRET_FILE)]
    client_secret_file: Option<PathBuf>,
}

pub async fn login(args: LoginArgs, context: &Context) -> Result<(), Failure> {
    let signed_in = sign_in(&args, None, context).await?;
    print_new_session(&signed_in, context)
}

/// The result of signing in.
struct NewSession {
    given: wire::Session,
    /// The user's display name from the provider.
    name: Option<String>,
    cluster: StoredContext,
}

/// Reauthenticates at the provider even if a session exists.
#[expect(
    clippy::disallowed_methods,
    reason = "the variable stands for a flag that this caller does not have"
)]
pub async fn reauthenticate(context: &Context) -> Result<(), Failure> {
    let args = LoginArgs {
        api_key_file: None,
        no_browser: false,
        callback_port: None,
        client_secret_file: std::env::var_os(CLIENT_SECRET_FILE).map(PathBuf::from),
    };
    sign_in(&args, Some(PROMPT_LOGIN), context).await.map(drop)
}

/// Signs in and saves the session.
async fn sign_in(
    args: &LoginArgs,
    prompt: Option<&'static str>,
    context: &Context,
) -> Result<NewSession, Failure> {
    let host = &context.host;
    let remote =
        RemoteCluster::from_args_or_context(&context.args, host)?.ok_or_else(no_context_error)?;
    let named = remote.cluster.as_ref().ok_or_else(no_context_error)?;
    // The key lasts for the whole session, so its algorithm must not depend on a cached setting.
    let trust = load_or_fetch_trust(named, &remote.servers, true, host).await?;
    let algorithm = if trust.authorities.is_post_quantum() {
        KeyAlgorithm::MlDsa65
    } else {
        KeyAlgorithm::EcP256
    };
    let channel = remote.connect_as(None, host).await?;
    let named = remote.cluster.ok_or_else(no_context_error)?;
    let mut client = SignInClient::new(channel);
    let key = SessionKey::generate(algorithm)?;
    let (given, renewal, name) = match &args.api_key_file {
        Some(file) => {
            let text = context.read_text(file)?.trim().to_owned();
            let csr = key.csr.clone();
            let asked = client.sign_in_by_key(wire::SignInByKeyRequest { key: text, csr });
            (send_request("sign in", asked).await?, None, None)
        }
        None => by_browser(args, prompt, &mut client, &key, context).await?,
    };
    let session = key.build_session(&given, renewal)?;
    session.write(&named)?;
    Ok(NewSession {
        given,
        name,
        cluster: named,
    })
}

fn print_new_session(signed_in: &NewSession, context: &Context) -> Result<(), Failure> {
    let (given, name) = (&signed_in.given, signed_in.name.as_deref());
    context.output.print_record(&record! {
        "context": signed_in.cluster.name.as_str() => label("signed in to");
        "spiffe_id": given.spiffe_id => label("as");
        // Show the name, since the browser may be signed in to a different account.
        "name": name => optional, text(to_one_line(name.unwrap_or_default())), optional_label("name");
        "session_until": format_unix_millis(given.session_until_ms) => label("until");
    })
}

/// Authenticates the user at the identity provider through a browser.
async fn by_browser(
    args: &LoginArgs,
    prompt: Option<&'static str>,
    client: &mut SignInClient<Channel>,
    key: &SessionKey,
    context: &Context,
) -> Result<(wire::Session, Option<RefreshCredentials>, Option<String>), Failure> {
    let asked = client.get_nonce(wire::GetNonceRequest {});
    let start = send_request("start signing in", asked).await?;
    let client_secret = match &args.client_secret_file {
        Some(file) => Some(context.read_text(file)?.trim().to_owned()),
        None => None,
    };
    let application = OidcClient {
        start: &start,
        secret: client_secret.as_deref(),
        port: args.callback_port,
        opens_browser: !args.no_browser,
        prompt,
    };
    let given = application.sign_in(key, &context.host).await?;
    let given = given.map_err(|refusal| {
        let what = "the identity provider did not sign you in";
        Failure::new(code::SIGN_IN_FAILED, what).with_reason(refusal.to_string())
    })?;
    let name = given.unverified_user_name();
    let id_token = given.id_token.ok_or_else(|| {
        let what = "the identity provider did not return your identity";
        Failure::new(code::SIGN_IN_FAILED, what).with_reason(
            "it returned no ID token: this client may not be registered for OpenID Connect",
        )
    })?;
    let asked = client.sign_in_by_token(wire::SignInByTokenRequest {
        nonce: start.nonce,
        id_token,
        csr: key.csr.clone(),
    });
    let session = send_request("sign in", asked).await?;
    let renewal = given.refresh_token.map(|refresh_token| RefreshCredentials {
        token_endpoint: start.token_endpoint,
        client_id: start.client_id,
        refresh_token,
        client_secret,
    });
    if renewal.is_none() {
        print_note(
            "The provider did not issue a refresh token, so you must sign in again in an hour.",
        );
    }
    Ok((session, renewal, name))
}

/// The CLI's OIDC client settings.
struct OidcClient<'a> {
    start: &'a wire::GetNonceResponse,
    secret: Option<&'a str>,
    port: Option<u16>,
    opens_browser: bool,
    /// The OIDC `prompt` parameter, which applies even if the provider has a session.
    prompt: Option<&'static str>,
}

impl OidcClient<'_> {
    /// Requests all scopes, and retries with fewer if the provider rejects them.
    async fn sign_in(
        &self,
        key: &SessionKey,
        host: &Host,
    ) -> Result<Result<ProviderTokens, ProviderRefusal>, Failure> {
        let all = &self.start.scopes;
        let mut scopes = all.clone();
        let mut given = self.consent(&scopes, key, host).await?;
        for omitted in OPTIONAL_SCOPES {
            let fewer = all.iter().filter(|one| !omitted.contains(&one.as_str()));
            let fewer: Vec<String> = fewer.cloned().collect();
            let is_refused = matches!(&given, Err(refusal) if refusal.is_scope_error());
            if is_refused && fewer != *all && fewer != scopes {
                let omitted = omitted.join(" and ");
                print_note(&format!(
                    "The provider does not allow all scopes. Retrying without {omitted}."
                ));
                scopes = fewer;
                given = self.consent(&scopes, key, host).await?;
            }
        }
        Ok(given)
    }

    /// Runs the authorization code flow in a browser, with a loopback redirect (RFC 8252) and PKCE (RFC 7636).
    async fn consent(
        &self,
        scopes: &[String],
        key: &SessionKey,
        host: &Host,
    ) -> Result<Result<ProviderTokens, ProviderRefusal>, Failure> {
        let start = self.start;
        let (state, verifier) = (secret(host), secret(host));
        let usual_port = u16::try_from(start.callback_port).unwrap_or_default();
        let port = self.port.unwrap_or(usual_port);
        let callback = BrowserCallback::listen(port, state.clone(), host).await?;
        let redirect = callback.redirect_uri();
        let mut url = authorization_url(start, scopes, key, &redirect, &state, &verifier);
        if let Some(prompt) = self.prompt {
            // `max_age` makes the provider report when it authenticated the user.
            url.push_str(&format!("&prompt={prompt}&max_age=0"));
        }
        let how = if self.opens_browser && browser::open(&url) {
            "Opening a browser. If it does not open, go to"
        } else {
            "To sign in, go to"
        };
        print_note(&format!("{how}\n\n  {url}\n"));
        let code = tokio::time::timeout(SIGN_IN_TIMEOUT, callback.wait_for_code()).await;
        let code = code.map_err(|_| {
            let what = "sign-in timed out after 10 minutes";
            Failure::new(code::SIGN_IN_FAILED, what)
        })?;
        let code = match code {
            Ok(code) => code,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let mut fields = vec![
            ("grant_type", "authorization_code"),
            ("code", &code),
            ("redirect_uri", &redirect),
            ("client_id", &start.client_id),
            ("code_verifier", &verifier),
        ];
        fields.extend(self.secret.map(|secret| ("client_secret", secret)));
        match request_tokens(host, &start.token_endpoint, &fields).await {
            Ok(tokens) => Ok(Ok(tokens)),
            Err(TokenError::Refused(refusal)) => Ok(Err(refusal)),
            Err(error @ TokenError::Unreachable(_)) => Err(provider_unreachable_error(&error)),
        }
    }
}

/// Builds the authorization URL.
fn authorization_url(
    start: &wire::GetNonceResponse,
    scopes: &[String],
    key: &SessionKey,
    redirect: &str,
    state: &str,
    verifier: &str,
) -> String {
    let challenge = URL_SAFE_NO_PAD.encode(Sha256::digest(verifier));
    let query = form_urlencoded::Serializer::new(String::new())
        .append_pair("response_type", "code")
        .append_pair("client_id", &start.client_id)
        .append_pair("redirect_uri", redirect)
        .append_pair("scope", &scopes.join(" "))
        .append_pair("state", state)
        .append_pair("nonce", &nonce_for_key(&start.nonce, key.spki()))
        .append_pair("code_challenge", &challenge)
        .append_pair("code_challenge_method", "S256")
        .finish();
    let endpoint = &start.authorization_endpoint;
    let joint = if endpoint.contains('?') { '&' } else { '?' };
    format!("{endpoint}{joint}{query}")
}

/// Returns 256 random bits in base64url.
fn secret(host: &Host) -> String {
    URL_SAFE_NO_PAD.encode(draw_bytes::<32>(&*host.entropy))
}

pub async fn logout(context: &Context) -> Result<(), Failure> {
    let host = &context.host;
    let remote =
        RemoteCluster::from_args_or_context(&context.args, host)?.ok_or_else(no_context_error)?;
    let named = remote.cluster.as_ref().ok_or_else(no_context_error)?;
    let Some(session) = SignInSession::read(named)? else {
        print_note("you are not signed in");
        return Ok(());
    };
    // Delete the local session regardless of the servers' response.
    let own = session.identity(named);
    SignInSession::delete(named, host);
    let ended = async {
        let channel = remote.connect_as(Some(&own?), host).await?;
        let mut client = SignInClient::new(channel);
        send_request("sign out", client.sign_out(wire::SignOutRequest {})).await
    };
    if let Err(failure) = ended.await {
        let why = failure.reason();
        print_note(&format!(
            "The local session is deleted, but the servers could not be notified, so it stays valid until it expires: {why}"
        ));
    }
    let signed_out = record! { "signed_out": named.name.as_str() => label("signed out of") };
    context.output.print_record(&signed_out)
}

pub async fn whoami(context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = SignInClient::new(channel);
    let call = client.who_am_i(wire::WhoAmIRequest {});
    let me = send_request("get your identity", call).await?;
    let no_roles = if me.selectors.is_empty() {
        "none: an admin can grant you one with `mintmark grant create`"
    } else {
        // An operator can have only one session at a time, and roles apply only to that session.
        "none. Signing in elsewhere ends this session: if you did, run `mintmark login`. Otherwise an admin can \
         grant you a role with `mintmark grant create`"
    };
    context.output.print_record(&record! {
        "caller": me.caller => label("you are");
        "name": me.name => omit_empty, optional_label("name");
        "roles": me.roles => label("roles"), or(no_roles);
        "shows": me.selectors => omit_empty, optional_label("you showed");
        "session_until": format_optional_unix_millis(me.session_until_ms) => optional, optional_label("signed in until");
    })
}
