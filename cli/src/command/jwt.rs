//! `mintmark jwt`: JWT-SVIDs.

mod token_file;

use std::path::PathBuf;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::output::OutputFormat;
use mintmark_cli_common::record;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::Failure;
use mintmark_client::workload_api;
use mintmark_client::workload_api::workload_api_failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::spire::svid as wire;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_workload_api::client::jwt::JwtToken;
use mintmark_workload_api::error::ClientError;

use self::token_file::{TokenFile, TokenRequest};

/// Subcommands of `mintmark jwt`.
#[derive(Debug, Subcommand)]
pub enum JwtCommand {
    /// Fetch JWT-SVIDs for this process from the agent.
    #[command(after_help = "\
Examples:
  mintmark jwt fetch --audience billing
  TOKEN=$(mintmark jwt fetch --audience billing -o json | jq -r .[0].token)
  curl -H \"authorization: Bearer $TOKEN\" …
  mintmark jwt fetch --audience sts.amazonaws.com --write /run/web/token --watch
                                                   keep a token file up to date for an SDK
  mintmark jwt fetch --audience vault --write /run/web/token --owner web --mode 0640")]
    Fetch {
        /// Audience of the token. Can be repeated.
        #[arg(long, required = true)]
        audience: Vec<String>,
        /// Identity to fetch if the process has several, or the identity of a user who has delegated to the process.
        #[arg(long)]
        spiffe_id: Option<SpiffeId>,
        /// Write the token to this file instead of printing it.
        #[arg(long, value_name = "FILE")]
        write: Option<PathBuf>,
        /// Owner of the file. The group defaults to the user's primary group.
        #[arg(long, value_name = "USER[:GROUP]", requires = "write")]
        owner: Option<String>,
        /// Permissions of the file, such as 0640 (default: 0600).
        #[arg(long, requires = "write")]
        mode: Option<String>,
        /// Keep running, and replace the file before the token expires.
        #[arg(long, requires = "write")]
        watch: bool,
    },
    /// Validate a JWT-SVID with the agent.
    #[command(after_help = "Example:\n  mintmark jwt validate --audience billing eyJhbGciOi…")]
    Validate {
        /// Expected audience.
        #[arg(long)]
        audience: String,
        /// JWT-SVID to validate.
        token: String,
    },
    /// Mint a JWT-SVID for any identity in the trust domain. The caller is recorded in the audit log.
    #[command(after_help = "\
Example:
  mintmark jwt mint --spiffe-id spiffe://example.org/ops \\
      --audience billing --ttl 1m")]
    Mint {
        /// SPIFFE ID of the token's subject.
        #[arg(long)]
        spiffe_id: String,
        /// Audience of the token. Can be repeated.
        #[arg(long, required = true)]
        audience: Vec<String>,
        /// Token TTL (default: the cluster setting).
        #[arg(long, value_name = "DURATION")]
        ttl: Option<Seconds>,
    },
}

pub async fn run(command: JwtCommand, context: &Context) -> Result<(), Failure> {
    match command {
        JwtCommand::Fetch {
            audience,
            spiffe_id,
            write,
            owner,
            mode,
            watch,
        } => {
            let wanted = TokenRequest {
                audience: &audience,
                spiffe_id: spiffe_id.as_ref(),
            };
            let Some(path) = write else {
                return fetch(&audience, spiffe_id.as_ref(), context).await;
            };
            let file = TokenFile::new(path, owner.as_deref(), mode.as_deref())?;
            if watch {
                wanted.keep_file_updated(&file, context).await
            } else {
                write_once(wanted, &file, context).await
            }
        }
        JwtCommand::Validate { audience, token } => validate(&audience, &token, context).await,
        JwtCommand::Mint {
            spiffe_id,
            audience,
            ttl,
        } => mint(&spiffe_id, audience, ttl, context).await,
    }
}

async fn write_once(
    wanted: TokenRequest<'_>,
    file: &TokenFile,
    context: &Context,
) -> Result<(), Failure> {
    let (token, until) = wanted.write(file, context).await?;
    context.output.print_record(&record! {
        "spiffe_id": token.spiffe_id => label("spiffe id");
        "file": file.path.display().to_string() => label("file");
        "expires_at": until.unix_secs() => label("expires"), text(until.to_string());
    })
}

async fn fetch(
    audience: &[String],
    spiffe_id: Option<&SpiffeId>,
    context: &Context,
) -> Result<(), Failure> {
    let mut client = workload_api::client(&context.args, &context.host).await?;
    let tokens = client
        .fetch_jwt(audience, spiffe_id)
        .await
        .map_err(|error| token_file::token_fetch_failure(spiffe_id, &error))?;
    print(&tokens, context)
}

fn print(tokens: &[JwtToken], context: &Context) -> Result<(), Failure> {
    if context.output.format() == OutputFormat::Name {
        let ids: Vec<String> = tokens.iter().map(|one| one.spiffe_id.to_string()).collect();
        return context.output.print_raw(&ids.join("\n"));
    }
    if !context.output.is_machine_readable() {
        for token in tokens {
            context
                .output
                .print_raw(&format!("{}\n{}", token.spiffe_id, token.token))?;
        }
        return Ok(());
    }
    let records = tokens.iter().map(|token| {
        record! { "spiffe_id": token.spiffe_id; "token": token.token; "hint": token.hint => omit_empty }
    });
    context.output.print_records(records, "tokens")
}

async fn validate(audience: &str, token: &str, context: &Context) -> Result<(), Failure> {
    let mut client = workload_api::client(&context.args, &context.host).await?;
    let valid = match client.validate_jwt(audience, token).await {
        Ok(valid) => valid,
        Err(ClientError::Invalid(why)) => {
            return Err(Failure::new(code::JWT_INVALID, "the token is not valid").with_reason(why));
        }
        Err(e) => return Err(workload_api_failure("validate the token", &e)),
    };
    let record = record! {
        "valid": true => label("valid"), text("yes");
        "spiffe_id": valid.spiffe_id => label("spiffe id");
        "claims": valid.claims;
    };
    let claims = valid
        .claims
        .iter()
        .map(|(name, value)| (name.clone(), claim(name, value)));
    context.output.print_record(&record.and_lines(claims))
}

/// Formats a claim for display.
fn claim(name: &str, value: &serde_json::Value) -> String {
    match value
        .as_i64()
        .filter(|_| ["exp", "iat", "nbf"].contains(&name))
    {
        Some(time) => Timestamp::from_unix_secs(time).to_string(),
        None => value.to_string(),
    }
}

async fn mint(
    id: &str,
    audience: Vec<String>,
    ttl: Option<Seconds>,
    context: &Context,
) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let asked = wire::MintJwtsvidRequest {
        id: Some(spiffe_id_to_wire("--spiffe-id", id)?),
        audience,
        ttl: ttl.map_or(0, |ttl| i32::try_from(ttl.0).unwrap_or(i32::MAX)),
    };
    let mut client = SvidClient::new(channel);
    let call = async |asked| client.mint_jwtsvid(asked).await;
    let response = send_with_approval(context, "mint a JWT-SVID", asked, call).await?;
    let svid = response.svid.ok_or_else(|| {
        Failure::new(
            code::NO_JWT_RETURNED,
            "the server's response contains no token",
        )
    })?;
    let warnings = super::x509::minted_ttl::warn_if_shortened(ttl, svid.expires_at, context).await;
    context.output.print_record(&record! {
        "spiffe_id": id => label("spiffe id");
        _: Timestamp::from_unix_secs(svid.expires_at) => label("expires");
        "token": svid.token => label("token");
        "expires_at": svid.expires_at;
        "warnings": warnings => omit_empty;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_in_a_token_are_shown_as_dates() {
        assert_eq!(claim("exp", &60.into()), "1970-01-01T00:01:00Z");
        assert_eq!(claim("level", &60.into()), "60");
        assert_eq!(claim("aud", &serde_json::json!(["a"])), "[\"a\"]");
    }
}
