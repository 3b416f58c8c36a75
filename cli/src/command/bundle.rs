//! `mintmark bundle`: the trust bundle.

use clap::{Subcommand, ValueEnum};
use mintmark_cli_common::bundle::{fetch_bundle, fetch_foreign_bundle, to_pem, unreadable_bundle};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{OutputFormat, Record};
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_governance::openid::OpenIdKeySet;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::pem;
use mintmark_identity::trust_domain::TrustDomain;

use super::federation::suggest_if_unknown;

/// PEM label of a SubjectPublicKeyInfo (RFC 7468 section 13).
const PUBLIC_KEY: &str = "PUBLIC KEY";

/// Subcommands of `mintmark bundle`.
#[derive(Debug, Subcommand)]
pub enum BundleCommand {
    /// Print the bundle of this trust domain or of a federated one.
    #[command(after_help = "\
Examples:
  mintmark bundle show > bundle.pem
  mintmark bundle show --format spiffe > bundle.json
  mintmark bundle show --format jwks > keys.json  for a service that verifies JWT-SVIDs
  mintmark bundle show -o json                    include all metadata
  mintmark bundle show --trust-domain partner.example")]
    Show {
        /// Bundle format. With -o json or yaml, the PEM text is printed as a field.
        #[arg(long, value_enum, default_value_t)]
        format: BundleFormat,
        /// Federated trust domain whose bundle to print.
        #[arg(long, value_name = "NAME")]
        trust_domain: Option<TrustDomain>,
        /// Include the ML-DSA roots. SPIRE 1.15, Istio and Mintmark 0.4 cannot import them.
        #[arg(long)]
        post_quantum: bool,
    },
}

/// The encoding of a bundle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum BundleFormat {
    /// The X.509 authorities as PEM.
    #[default]
    Pem,
    /// The SPIFFE bundle document (JSON): X.509 and JWT authorities, sequence, refresh hint.
    Spiffe,
    /// The JWT-SVID verification keys as a plain JWK Set, for external services.
    Jwks,
}

pub async fn run(command: BundleCommand, context: &Context) -> Result<(), Failure> {
    let BundleCommand::Show {
        format,
        trust_domain,
        post_quantum,
    } = command;
    let channel = context.args.connect_server(&context.host).await?;
    let mut bundle = match trust_domain {
        None => fetch_bundle(channel).await?,
        Some(other) => {
            let fetched = fetch_foreign_bundle(channel.clone(), &other).await;
            suggest_if_unknown(fetched, &other, channel).await?
        }
    };
    if !post_quantum {
        bundle.post_quantum.clear();
    }
    match (format, context.output.format()) {
        (BundleFormat::Pem, OutputFormat::Json | OutputFormat::Yaml) => {
            context.output.print_record(&describe(&bundle))
        }
        (BundleFormat::Pem, _) => context.output.print_raw(&to_pem(&bundle)),
        (BundleFormat::Spiffe, OutputFormat::Yaml) => {
            let document: serde_json::Value =
                serde_json::from_slice(&bundle.to_post_quantum_document())
                    .map_err(|e| unreadable_bundle(&e))?;
            context.output.print_structured(&document)
        }
        (BundleFormat::Jwks, OutputFormat::Yaml) => context
            .output
            .print_structured(&OpenIdKeySet::from(&bundle)),
        (BundleFormat::Jwks, _) => {
            let keys = serde_json::to_string(&OpenIdKeySet::from(&bundle));
            context
                .output
                .print_raw(&keys.map_err(|e| unreadable_bundle(&e))?)
        }
        // The document is already JSON.
        (BundleFormat::Spiffe, _) => context
            .output
            .print_raw(&String::from_utf8_lossy(&bundle.to_post_quantum_document())),
    }
}

fn describe(bundle: &Bundle) -> Record {
    let x509 = bundle.all_x509_authorities().map(|anchor| {
        record! {
            "pem": pem::encode_certificates([&anchor.certificate]);
            "tainted": anchor.tainted;
        }
    });
    let jwt = bundle.jwt.iter().map(|authority| {
        record! {
            "key_id": authority.kid();
            "public_key_pem": pem::encode(PUBLIC_KEY, authority.public_key_spki());
            "expires_at": authority.expires_at.map(Timestamp::unix_secs);
            "tainted": authority.tainted;
        }
    });
    record! {
        "trust_domain": bundle.trust_domain;
        "sequence": bundle.sequence;
        "refresh_hint_seconds": bundle.refresh_hint.map(|hint| hint.as_secs());
        "x509_authorities": Vec::from_iter(x509);
        "jwt_authorities": Vec::from_iter(jwt);
        "pem": to_pem(bundle);
    }
}
