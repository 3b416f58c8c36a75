//! `mintmark x509`: X.509-SVIDs.

use std::path::PathBuf;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_client::failure::Failure;
use mintmark_identity::entry::KeyType;

mod fetch;
mod inspect;
mod mint;
pub mod minted_ttl;
mod verify;

/// Subcommands of `mintmark x509`.
#[derive(Debug, Subcommand)]
pub enum X509Command {
    /// Fetch and verify X.509-SVIDs for this process from the agent.
    #[command(after_help = "\
Examples:
  mintmark x509 fetch
  mintmark x509 fetch --write /run/web/tls        svid.0.pem, svid.0.key, bundle.0.pem
  mintmark x509 fetch --watch --write /run/web/tls

To keep the certificate of a service such as nginx up to date, use `mintmark export --dir DIR`.")]
    Fetch(fetch::FetchArgs),
    /// Mint an X.509-SVID for any identity in the trust domain. The caller is recorded in the audit log.
    #[command(after_help = "\
Example:
  mintmark x509 mint --spiffe-id spiffe://example.org/ops --ttl 10m \\
      --write ./ops-tls")]
    Mint {
        /// SPIFFE ID of the SVID.
        #[arg(long)]
        spiffe_id: String,
        /// DNS name to include in the SVID. Can be repeated.
        #[arg(long = "dns-name", value_name = "NAME")]
        dns_names: Vec<String>,
        /// SVID TTL (default: the cluster setting).
        #[arg(long, value_name = "DURATION")]
        ttl: Option<Seconds>,
        /// Key type: ec-p256, ec-p384, rsa-2048 or ml-dsa-65. ML-DSA requires `cluster settings --pq full`.
        #[arg(long, value_name = "TYPE", default_value_t)]
        key_type: KeyType,
        /// Write svid.pem, svid.key and bundle.pem to this directory instead of printing them.
        #[arg(long, value_name = "DIR")]
        write: Option<PathBuf>,
    },
    /// Show the identity, validity period, keys and hybrid signatures of certificates.
    #[command(after_help = "Example:\n  mintmark x509 inspect svid.0.pem")]
    Inspect {
        /// PEM or DER file, or - for standard input.
        file: PathBuf,
    },
    /// Verify an SVID as a peer would, checking the chain, the SPIFFE rules and both signatures of a hybrid
    /// certificate.
    #[command(after_help = "\
Examples:
  mintmark x509 verify svid.0.pem --bundle bundle.0.pem
  mintmark x509 verify svid.0.pem --bundle bundle.0.pem --require-hybrid

The exit code is 8 if the SVID does not verify.")]
    Verify {
        /// PEM certificate chain, leaf first.
        file: PathBuf,
        /// PEM bundle of the SVID's trust domain.
        #[arg(long, value_name = "FILE")]
        bundle: PathBuf,
        /// Require an ML-DSA-65 signature, regardless of the bundle.
        #[arg(long)]
        require_hybrid: bool,
    },
}

pub async fn run(command: X509Command, context: &Context) -> Result<(), Failure> {
    match command {
        X509Command::Fetch(args) => fetch::run(args, context).await,
        X509Command::Mint {
            spiffe_id,
            dns_names,
            ttl,
            key_type,
            write,
        } => {
            mint::run(
                &spiffe_id,
                dns_names,
                ttl,
                key_type,
                write.as_deref(),
                context,
            )
            .await
        }
        X509Command::Inspect { file } => inspect::run(&file, context),
        X509Command::Verify {
            file,
            bundle,
            require_hybrid,
        } => verify::run(&file, &bundle, require_hybrid, context),
    }
}
