//! Flags that select the log to read and its public key.
//!
//! When reading a copy of the log, the user must supply the public key. A reported key is trusted only if it comes from
//! one of the cluster's servers.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_client::consistency::ConsistencyArgs;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_tlog::note::NoteVerifier;
use mintmark_verifier::log_key::{fetch_verifier_key, parse_verifier_key};
use mintmark_verifier::log_source::LogSource;
use mintmark_verifier::server::{Client, audit_client};

/// Flags of commands that read an audit log, by default the cluster's.
#[derive(Debug, Default, Args)]
pub struct LogArgs {
    /// Directory or URL of a copy or an archive of the log (default: the server's log).
    #[arg(long, value_name = "DIR|URL")]
    source: Option<String>,
    #[command(flatten)]
    key: LogKeyArgs,
    #[command(flatten)]
    consistency: ConsistencyArgs,
}

/// Flags that specify the trusted keys.
#[derive(Debug, Default, Args)]
pub struct LogKeyArgs {
    /// Public key of the log, as printed by `mintmark audit verify` on a server.
    #[arg(long, value_name = "KEY")]
    pub vkey: Option<String>,
    /// PEM file of CA certificates for verifying the web server (default: the system trust store).
    #[arg(long, value_name = "FILE")]
    pub ca: Option<PathBuf>,
}

impl LogKeyArgs {
    /// Parses `--vkey`, if given.
    pub fn verifier(&self) -> Result<Option<NoteVerifier>, Failure> {
        self.vkey.as_deref().map(parse_verifier_key).transpose()
    }

    /// Opens a copy or an archive of the log in a directory or at a URL.
    pub async fn open_copy(
        &self,
        url_or_path: &str,
        verifier: &NoteVerifier,
        context: &Context,
    ) -> Result<LogSource, Failure> {
        let ca_file = self
            .ca
            .as_deref()
            .filter(|_| url_or_path.starts_with("https://"));
        let roots = ca_file.map(|file| read_certificates(file, context));
        LogSource::open(
            url_or_path,
            verifier.name(),
            roots.transpose()?,
            &context.host,
        )
        .await
    }

    /// Parses `--vkey`, which is required when there is no other trusted source for the key.
    pub fn required_verifier(&self) -> Result<NoteVerifier, Failure> {
        self.verifier()?.ok_or_else(|| {
            let what = "verification requires the log's public key";
            Failure::new(code::LOG_KEY_UNREADABLE, what).with_next_step(
                "pass it with --vkey KEY; the cluster's operator can get it from `mintmark audit verify`",
            )
        })
    }
}

impl LogArgs {
    pub fn is_server_log(&self) -> bool {
        self.source.is_none()
    }

    /// Opens the log and returns it with its verifier key.
    pub async fn open_log(&self, context: &Context) -> Result<(LogSource, NoteVerifier), Failure> {
        let given = self.key.verifier()?;
        if let Some(place) = &self.source {
            let verifier = self.key.required_verifier()?;
            return Ok((
                self.key.open_copy(place, &verifier, context).await?,
                verifier,
            ));
        }
        let mut client = connect(context).await?;
        let verifier = match given {
            Some(verifier) => verifier,
            None => fetch_verifier_key(&mut client).await?,
        };
        Ok((
            LogSource::Server(client, self.consistency.consistency),
            verifier,
        ))
    }
}

/// Connects to a server's audit service.
pub async fn connect(context: &Context) -> Result<Client, Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    Ok(audit_client(&channel))
}
