//! `mintmark exchange`: exchanges a platform's token for an SVID, for jobs that run without an agent.
//!
//! The server is authenticated before the token is sent. The private key is generated locally and stored with the other
//! files, which are deleted on exit if they were created for a command. `token_source` obtains the tokens, and the
//! servers validate them.

mod svid_folder;
mod token_source;

use std::convert::Infallible;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mintmark_cli_common::bundle::fetch_bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::print_error;
use mintmark_cli_common::record;
use mintmark_client::LocalBoxFuture;
use mintmark_client::connect::{parse_address_flag, send_request};
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::remote::RemoteCluster;
use mintmark_client::remote::session::SessionKey;
use mintmark_client::remote::trust::{BundleStatementRequest, parse_pin};
use mintmark_identity::entry::KeyType;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::header::{DEFAULT_API_PORT, KEY_TYPE_HEADER};
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use mintmark_runtime::renewal_timer::sleep_until_renewal;
use tonic::transport::Channel;

use self::svid_folder::{ExchangedSvid, SvidFolder};
use self::token_source::TokenSource;
use crate::child::{self, Outcome, Supervisor};

/// Delays between retries of the same request. The servers cache the request that used a token for one minute.
const RETRY_DELAYS: [Duration; 3] = [
    Duration::from_secs(1),
    Duration::from_secs(4),
    Duration::from_secs(10),
];

#[derive(Debug, Args)]
#[command(after_help = "\
The token is taken from --token-file, from MINTMARK_ID_TOKEN (GitLab), from GitHub Actions (the job needs
`permissions: id-token: write`), or from /var/run/secrets/mintmark/token (Kubernetes). No secret is needed: the pin is public.

The command receives these environment variables:
  MINTMARK_SVID_DIR     a directory with svid.pem, svid.key and bundle.pem
  MINTMARK_SPIFFE_ID    the identity
  MINTMARK_TOKEN_FILE   a JWT-SVID for the first --audience
The directory is removed when the command exits. While it runs, the files are renewed if the platform issues new tokens.
Signals are forwarded, and the exit code is the command's: 127 if it is not found, 126 if it cannot be executed.

Examples:
  mintmark exchange --server ca1.example.org --trust-domain example.org --pin PIN --spiffe-id spiffe://example.org/ci -- ./deploy.sh
  mintmark exchange --spiffe-id spiffe://example.org/ci --audience sts.amazonaws.com -- sh -c 'AWS_WEB_IDENTITY_TOKEN_FILE=$MINTMARK_TOKEN_FILE aws s3 ls'
  mintmark exchange --spiffe-id spiffe://example.org/ci --write tls    for later steps of a job; delete the directory afterwards")]
pub struct ExchangeArgs {
    /// Read the token from a file, or - for standard input.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Audience of the token to request from GitHub, as shown by `mintmark issuer list` (default:
    /// mintmark:TRUST-DOMAIN).
    #[arg(long, value_name = "AUDIENCE")]
    token_audience: Option<String>,
    /// Identity to request, if the token matches several.
    #[arg(long, value_name = "SPIFFE_ID")]
    spiffe_id: Option<SpiffeId>,
    /// Also fetch a JWT-SVID for this audience. Can be repeated.
    #[arg(long)]
    audience: Vec<String>,
    /// Trust domain name. Combine with --pin and --server to connect without a context.
    #[arg(
        long,
        value_name = "NAME",
        requires = "pin",
        env = "MINTMARK_TRUST_DOMAIN"
    )]
    trust_domain: Option<TrustDomain>,
    /// Hash of the trust domain key, from `mintmark context invite`.
    #[arg(long, value_name = "PIN", value_parser = parse_pin, requires = "trust_domain", env = "MINTMARK_PIN")]
    pin: Option<TrustDomainKeyPin>,
    /// Write the files to this directory and keep them after exit.
    #[arg(long, value_name = "DIR", required_unless_present = "command")]
    write: Option<PathBuf>,
    /// Command to run, given after --.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

pub fn run(args: ExchangeArgs, context: &Context) -> LocalBoxFuture<'_, Result<u8, Failure>> {
    Box::pin(async move {
        let channel = args.connect(context).await?;
        let bundle = fetch_bundle(channel.clone()).await?;
        let audience = args.token_audience.clone();
        let audience = audience.unwrap_or_else(|| format!("mintmark:{}", bundle.trust_domain));
        let source = TokenSource::find(args.token_file.as_deref(), &audience, context)?;
        let exchange = TokenExchange {
            args: &args,
            source: &source,
            channel,
            context,
        };
        let svid = exchange.run().await?;
        if args.command.is_empty() {
            let directory = args.write.clone().unwrap_or_default();
            let folder = SvidFolder::at(directory, context);
            return print(&svid, &folder.write(&svid)?, context);
        }
        let mut command = child::command(&args.command)?;
        let mut supervisor = Supervisor::new()?;
        let folder = match &args.write {
            Some(directory) => SvidFolder::at(directory.clone(), context),
            None => SvidFolder::temporary(context)?,
        };
        folder.set_variables(&mut command, &svid);
        let outcome = match folder.write(&svid) {
            Ok(_) => tokio::select! {
                outcome = supervisor.run(command, &*context.host.disk) => outcome,
                never = exchange.keep_renewed(&folder, &svid) => match never {},
            },
            Err(failure) => Err(failure),
        };
        if let Err(failure) = folder.remove_if_temporary() {
            print_error(&failure.to_string());
        }
        outcome.map(Outcome::finish)
    })
}

impl ExchangeArgs {
    /// Connects to a server and verifies that it belongs to the trust domain.
    async fn connect(&self, context: &Context) -> Result<Channel, Failure> {
        let host = &context.host;
        let (Some(trust_domain), Some(pin)) = (&self.trust_domain, self.pin) else {
            // Use a context or a local cluster.
            return match RemoteCluster::from_args_or_context(&context.args, host)? {
                Some(remote) if remote.cluster.is_some() => remote.connect_as(None, host).await,
                Some(_) => {
                    let what = "the servers cannot be authenticated without a pin";
                    Err(Failure::new(code::EXCHANGE_UNCONFIGURED, what).with_next_step(
                        "add --trust-domain and --pin, as printed by `mintmark context invite` on a server",
                    ))
                }
                None => context.args.connect_server(host).await,
            };
        };
        let servers = context.args.servers.iter().filter(|text| !text.is_empty());
        let servers = servers.map(|text| parse_address_flag("--server", text, DEFAULT_API_PORT));
        let servers = servers.collect::<Result<Vec<_>, _>>()?;
        let Some(remote) = RemoteCluster::from_addresses(&context.args)? else {
            let what = "no server was specified";
            return Err(Failure::new(code::EXCHANGE_UNCONFIGURED, what)
                .with_next_step("pass --server HOST:PORT, or set MINTMARK_SERVER"));
        };
        let asked = BundleStatementRequest {
            servers: &servers,
            trust_domain,
            pin,
            min_position: (0, 0),
        };
        let statement = asked.send(host).await?;
        let channel = remote
            .connect_with_authorities(None, &statement.trust, host)
            .await;
        Ok(channel?)
    }
}

/// Exchanges tokens for SVIDs.
struct TokenExchange<'a> {
    args: &'a ExchangeArgs,
    source: &'a TokenSource,
    channel: Channel,
    context: &'a Context,
}

impl TokenExchange<'_> {
    async fn run(&self) -> Result<ExchangedSvid, Failure> {
        let token = self.source.token(self.context).await?;
        let mut key_type = KeyType::default();
        let mut key = SessionKey::generate(key_type.algorithm())?;
        let id = self.args.spiffe_id.as_ref();
        let mut pauses = RETRY_DELAYS.into_iter();
        let given = loop {
            let request = wire::ExchangeTokenRequest {
                token: token.clone(),
                csr: key.csr.clone(),
                spiffe_id: id.map(ToString::to_string).unwrap_or_default(),
                audiences: self.args.audience.clone(),
            };
            let mut client = ExchangeClient::new(self.channel.clone());
            let mut required = None;
            let sent = async {
                let response = client.exchange_token(request).await;
                response.inspect_err(|status| required = required_key_type(status))
            };
            let failure = match send_request("exchange the token", sent).await {
                Ok(given) => break given,
                Err(failure) => failure,
            };
            // Only the server knows the entry. Change the key at most once, so that the loop ends.
            if let Some(required) = required.filter(|one| *one != key_type)
                && key_type == KeyType::default()
            {
                (key_type, key) = (required, SessionKey::generate(required.algorithm())?);
                continue;
            }
            let may_pass = matches!(failure.exit(), Exit::Unavailable | Exit::Timeout);
            match pauses.next().filter(|_| may_pass) {
                Some(pause) => tokio::time::sleep(pause).await,
                None => return Err(failure),
            }
        };
        let mut bundle = fetch_bundle(self.channel.clone()).await?;
        if given.require_post_quantum {
            bundle = bundle.post_quantum_only();
        }
        ExchangedSvid::new(&given, &key, &bundle)
    }

    /// Renews the files before they expire if the platform supplies fresh tokens, retrying on failure.
    async fn keep_renewed(&self, folder: &SvidFolder<'_>, first: &ExchangedSvid) -> Infallible {
        if !self.source.is_refreshable() {
            return std::future::pending().await;
        }
        let mut until = first.svid_or_token_expiry;
        let mut complaints = mintmark_cli_common::output::RetryWarnings::default();
        loop {
            let left = until.since(self.context.now());
            let delay = (left / 2).max(Duration::from_secs(10));
            sleep_until_renewal(&*self.context.host.clock, delay).await;
            // Reconnect, because the authorities or the post-quantum setting may have changed.
            let renewed = match self.args.connect(self.context).await {
                Ok(channel) => Self { channel, ..*self }.run().await,
                Err(failure) => Err(failure),
            };
            match renewed.and_then(|svid| folder.write(&svid).map(|_| svid)) {
                Ok(svid) => {
                    until = svid.svid_or_token_expiry;
                    complaints.reset();
                }
                Err(failure) => complaints.warn_once(&failure, "retrying; the files are unchanged"),
            }
        }
    }
}

fn required_key_type(refusal: &tonic::Status) -> Option<KeyType> {
    refusal
        .metadata()
        .get(KEY_TYPE_HEADER)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

fn print(svid: &ExchangedSvid, files: &[String], context: &Context) -> Result<u8, Failure> {
    context.output.print_record(&record! {
        "spiffe_id": svid.spiffe_id => label("spiffe id");
        "not_after": svid.not_after.to_string() => label("expires");
        "files": files => label("files");
    })?;
    Ok(0)
}
