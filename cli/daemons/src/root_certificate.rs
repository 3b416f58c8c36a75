//! `mintmark server root-certificate`: creates a certificate for the key configured in `upstream.key_service`.
//!
//! The command does not require a running server. It never overwrites a file, because a second root certificate would
//! leave the servers trusting different roots.

use std::path::{Path, PathBuf};
use std::time::Duration;

use ca_server::StartError;
use ca_server::config::{LoadError, load_raw};
use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::pem;
use mintmark_identity::validity::{CA_TTL_MAX, DEFAULT_CA_TTL, Validity};
use mintmark_proto::code;
use mintmark_runtime::config::DurationText;
use mintmark_signer::authority::upstream::UpstreamError;

use crate::credential_disk::with_credentials;

const MODE_PUBLIC: u32 = 0o644;

/// Arguments of `mintmark server root-certificate`.
#[derive(Debug, Args)]
pub struct RootCertificateArgs {
    /// Server configuration file with an `upstream.key_service` table.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// TTL of the root certificate.
    #[arg(long, value_name = "DURATION", default_value = "3650d", value_parser = parse_ttl)]
    ttl: Duration,
    /// Write a CSR for another CA to this file, instead of a self-signed root.
    #[arg(long, value_name = "FILE", conflicts_with = "ttl")]
    csr: Option<PathBuf>,
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = DurationText::parse(text).map_err(|error| error.to_string())?;
    if (DEFAULT_CA_TTL..=CA_TTL_MAX).contains(&ttl.0) {
        Ok(ttl.0)
    } else {
        Err("must be between 1 day and 100 years".to_owned())
    }
}

pub async fn run(args: &RootCertificateArgs, context: &Context) -> Result<(), Failure> {
    let context = &*with_credentials(context);
    let host = &context.host;
    let invalid = |error: LoadError| {
        Failure::from_daemon_error(code::CONFIG_INVALID, &StartError::from(error))
            .with_exit(Exit::Usage)
    };
    let config = ca_server::app::load_file(host, &args.config).map_err(invalid)?;
    let raw = load_raw(&*host.disk, &args.config);
    let upstream = raw.map_err(invalid)?.upstream;
    let table = upstream.and_then(|upstream| upstream.key_service);
    // Any validation errors were already reported when the file was loaded.
    let checked = table.and_then(|raw| Some((raw.check(&mut |_, _| {})?, raw.certificate)));
    let Some((settings, certificate)) = checked else {
        let what = format!(
            "{} has no `upstream.key_service` section",
            args.config.display()
        );
        return Err(Failure::new(code::ROOT_NOT_CREATED, what)
            .with_exit(Exit::Usage)
            .with_next_step("add it as described in `mintmark help guides/root-in-hsm`"));
    };
    let file = args.csr.as_deref().unwrap_or(&certificate);
    refuse_to_overwrite(file, context)?;
    let failed = |error: UpstreamError| {
        Failure::new(code::ROOT_NOT_CREATED, "cannot certify the root key")
            .with_reason(error.problem)
            .with_next_step("fix the reported problem, then run the command again")
    };
    let authority = settings.open(&config.key_context(host)).map_err(failed)?;
    let trust_domain = &config.trust_domain;
    if args.csr.is_some() {
        let csr = authority.create_csr(trust_domain).await.map_err(failed)?;
        context.write(file, &pem::encode("CERTIFICATE REQUEST", &csr), MODE_PUBLIC)?;
        let next = format!(
            "have it signed as a CA with a path length of at least 1, and save that certificate and its chain as {} on every server",
            certificate.display()
        );
        return context.output.print_record(&record! {
            "csr": file.display().to_string() => label("csr");
            _: next => label("next");
        });
    }
    let validity = Validity::issued_at(context.now(), args.ttl);
    let root = authority.create_root(trust_domain, validity, &*host.entropy);
    let root = root.await.map_err(failed)?;
    context.write(file, &pem::encode_certificates([root]), MODE_PUBLIC)?;
    context.output.print_record(&record! {
        "certificate": file.display().to_string() => label("certificate");
        "expires_at": validity.not_after.to_string() => label("expires");
        _: "copy this file and the `upstream.key_service` section to every server, then restart the servers \
             one at a time" => label("next");
    })
}

fn refuse_to_overwrite(file: &Path, context: &Context) -> Result<(), Failure> {
    if !context.host.disk.exists(file).unwrap_or(false) {
        return Ok(());
    }
    let what = format!("{} exists", file.display());
    Err(Failure::new(code::ROOT_NOT_CREATED, what).with_exit(Exit::Conflict).with_next_step(
        "keep using it, or specify another file: see `mintmark help guides/root-in-hsm` to replace a root",
    ))
}
