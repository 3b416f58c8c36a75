//! `x509 mint`: mints an SVID as an administrator. The private key is generated locally and never sent to the server.

use std::path::Path;
use std::time::Duration;

use mintmark_cli_common::bundle;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::key_manager::{KeyAlgorithm, SigningKey};
use mintmark_identity::pem;
use mintmark_proto::spire::svid as wire;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, SanType};
use serde::Serialize;

use crate::command::entry::lifetimes;

/// How much shorter than requested a TTL may be without a warning, to allow for request latency.
const TTL_TOLERANCE: Duration = Duration::from_secs(60);

#[derive(Debug, Serialize)]
struct MintedDocument {
    spiffe_id: String,
    expires_at: i64,
    certificate_pem: String,
    private_key_pem: String,
    bundle_pem: String,
}

pub async fn run(
    id: &str,
    dns_names: Vec<String>,
    ttl: Option<Seconds>,
    output_dir: Option<&Path>,
    context: &Context,
) -> Result<(), Failure> {
    // Parse only to report errors early. As in SPIRE, the request carries the ID in the CSR.
    spiffe_id_to_wire("--spiffe-id", id)?;
    let unusable = |e: &dyn std::error::Error| {
        Failure::new("MM-3425", Exit::Usage, "cannot make the signing request").with_cause(e)
    };
    let key = SigningKey::generate(KeyAlgorithm::EcP256).map_err(|e| unusable(&e))?;
    let pkcs8 = key.to_pkcs8().map_err(|e| unusable(&e))?;
    let csr = signing_request(&pkcs8, id, dns_names).map_err(|e| unusable(&e))?;
    let channel = context.args.connect_server(&context.host).await?;
    let asked = wire::MintX509svidRequest {
        csr,
        ttl: ttl.map_or(0, |ttl| i32::try_from(ttl.0).unwrap_or(i32::MAX)),
    };
    let mut client = SvidClient::new(channel.clone());
    let call = async |asked| client.mint_x509svid(asked).await;
    let minted = send_with_approval(context, "mint an X.509-SVID", asked, call).await?;
    let svid = minted.svid.ok_or_else(|| {
        Failure::new(
            "MM-3426",
            Exit::Failure,
            "the server's answer holds no SVID",
        )
    })?;
    if let Some(ttl) = ttl {
        let wish = ttl.duration();
        let given = Timestamp::from_unix_secs(svid.expires_at).since(context.now());
        // Allow for request latency.
        if given + TTL_TOLERANCE < wish
            && let Some(policy) = lifetimes::fetch_ttl_policy(context).await
            && let Some(text) = lifetimes::shortened_ttl_warning(
                &policy,
                wish,
                policy.x509_svid_ttl_for(Some(wish)),
            )
        {
            print_note(&format!("warning: the SVID {text}"));
        }
    }
    let bundle = bundle::fetch_bundle(channel).await?;
    let minted = MintedDocument {
        spiffe_id: id.to_owned(),
        expires_at: svid.expires_at,
        certificate_pem: pem::encode_certificates(&svid.cert_chain),
        private_key_pem: pem::encode(pem::PRIVATE_KEY_LABEL, &pkcs8),
        bundle_pem: bundle::to_pem(&bundle),
    };
    match output_dir {
        Some(directory) => write_files(directory, &minted, context),
        None => {
            if context.output.is_machine_readable() {
                return context.output.print_structured(&minted);
            }
            // Start each PEM block on its own line, so that other tools find it and skip the rest.
            context.output.print_raw(&format!(
                "spiffe id  {}\nuntil      {}\n\nsvid\n{}\nkey\n{}\nbundle\n{}",
                minted.spiffe_id,
                Timestamp::from_unix_secs(minted.expires_at),
                minted.certificate_pem,
                minted.private_key_pem,
                minted.bundle_pem,
            ))
        }
    }
}

fn signing_request(
    pkcs8: &[u8],
    id: &str,
    dns_names: Vec<String>,
) -> Result<Vec<u8>, rcgen::Error> {
    let key = KeyPair::try_from(pkcs8)?;
    let mut params = CertificateParams::new(dns_names)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .subject_alt_names
        .insert(0, SanType::URI(id.try_into()?));
    Ok(params.serialize_request(&key)?.der().to_vec())
}

fn write_files(
    directory: &Path,
    minted: &MintedDocument,
    context: &Context,
) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Written {
        spiffe_id: String,
        files: Vec<String>,
    }
    context.make_directory(directory, 0o700)?;
    let mut files = Vec::new();
    for (name, text, mode) in [
        ("svid.key", &minted.private_key_pem, 0o600),
        ("svid.pem", &minted.certificate_pem, 0o644),
        ("bundle.pem", &minted.bundle_pem, 0o644),
    ] {
        let path = directory.join(name);
        context.write(&path, text, mode)?;
        files.push(path.display().to_string());
    }
    let fields = [
        ("spiffe id", minted.spiffe_id.clone()),
        ("written", files.join("\n")),
    ];
    context.output.print_item(
        &Written {
            spiffe_id: minted.spiffe_id.clone(),
            files,
        },
        &fields,
    )
}
