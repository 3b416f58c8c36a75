//! `audit prove`: prints an inclusion proof for an SVID.

use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_cli_common::certificates::parse_certificates;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_verifier::logged_svid::LoggedSvid;
use mintmark_verifier::prove::prove_svid;

use super::log_args::LogArgs;

/// The start of every JWT: `{"` in base64.
const JWT_PREFIX: &[u8] = b"eyJ";

#[derive(Debug, Args)]
pub struct ProveArgs {
    /// File containing the SVID: a PEM or DER certificate, or a JWT.
    #[arg(value_name = "SVID")]
    svid: PathBuf,
    #[command(flatten)]
    log_args: LogArgs,
}

pub async fn run(args: ProveArgs, context: &Context) -> Result<(), Failure> {
    let svid = read_svid(&args.svid, context)?;
    let (source, verifier) = args.log_args.open_log(context).await?;
    let proof = prove_svid(&source, &verifier, &svid, context.now()).await?;
    context.output.print_raw(&proof.to_string())?;
    print_note(&format!(
        "Anyone can verify this proof with the log's public key: mintmark audit verify FILE --vkey '{verifier}'"
    ));
    Ok(())
}

/// Reads a JWT or the first certificate of a chain.
pub fn read_svid(file: &Path, context: &Context) -> Result<LoggedSvid, Failure> {
    let content = context.read(file)?;
    if content.starts_with(JWT_PREFIX) {
        return LoggedSvid::from_jwt(file, String::from_utf8_lossy(&content).trim());
    }
    let chain = parse_certificates(file, content)?;
    let leaf: &[u8] = chain.first().map_or(&[], |der| der.as_ref());
    LoggedSvid::from_certificate(file, leaf)
}
