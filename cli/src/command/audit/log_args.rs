//! Flags that select the log to read and its public key.
//!
//! When reading a copy, the user must supply the key. Only a server of the cluster is trusted to report it.

use std::path::PathBuf;

use clap::Args;
use mintmark_proto::mintmark::audit::v1::GetLogInfoRequest;
use mintmark_tlog::note::NoteVerifier;

use super::log_source::LogSource;
use crate::connect::send_request;
use crate::consistency::ConsistencyArgs;
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// Flags of commands that read an audit log, by default the cluster's.
#[derive(Debug, Default, Args)]
pub struct LogArgs {
    /// Directory or URL of a copy of the log (default: the server's log).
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

    /// Parses `--vkey`, for cases with no other trusted source for the key.
    pub fn required_verifier(&self) -> Result<NoteVerifier, Failure> {
        self.verifier()?.ok_or_else(|| {
            let what = "checking this takes the public key of the log";
            Failure::new("MM-3503", Exit::Usage, what).with_next_step(
                "give it with --vkey KEY; the operator of the cluster gets it from `mintmark audit verify`",
            )
        })
    }
}

pub fn parse_verifier_key(vkey: &str) -> Result<NoteVerifier, Failure> {
    NoteVerifier::parse(vkey.trim()).map_err(|e| {
        Failure::new("MM-3503", Exit::Usage, "the key of the log cannot be read").with_cause(&e)
    })
}

impl LogArgs {
    /// Selects the cluster's log, as served by its server.
    pub fn for_server_log() -> Self {
        Self {
            source: None,
            key: LogKeyArgs {
                vkey: None,
                ca: None,
            },
            consistency: ConsistencyArgs::default(),
        }
    }

    pub fn is_server_log(&self) -> bool {
        self.source.is_none()
    }

    /// Opens the log and returns it with its verifier key.
    pub async fn open_log(&self, context: &Context) -> Result<(LogSource, NoteVerifier), Failure> {
        let given = self.key.verifier()?;
        if let Some(place) = &self.source {
            let source = LogSource::open(place, self.key.ca.as_deref(), context)?;
            return Ok((source, self.key.required_verifier()?));
        }
        let mut client = super::connect(context).await?;
        let verifier = match given {
            Some(verifier) => verifier,
            None => {
                let info = client.get_log_info(GetLogInfoRequest {});
                parse_verifier_key(&send_request("read the log", info).await?.vkey)?
            }
        };
        Ok((
            LogSource::Server(client, self.consistency.consistency),
            verifier,
        ))
    }
}
