//! `x509 mint`: mints an SVID as an administrator. The private key is generated locally and never sent to the server.

use std::path::Path;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::duration::Seconds;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_cli_common::{bundle, record};
use mintmark_client::approvals::send_with_approval;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::entry::KeyType;
use mintmark_identity::key_manager::SigningKey;
use mintmark_identity::pem;
use mintmark_identity::svid::x509::names::describe_ip_address;
use mintmark_proto::code;
use mintmark_proto::spire::svid as wire;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_runtime::csr::signing_request;

use super::minted_ttl::warn_if_shortened;
use crate::command::entry::advice::describe_missing_common_name;

pub async fn run(
    id: &str,
    dns_names: Vec<String>,
    ttl: Option<Seconds>,
    key_type: KeyType,
    output_dir: Option<&Path>,
    context: &Context,
) -> Result<(), Failure> {
    // Parse the ID only to report errors early. As in SPIRE, it is sent to the server in the CSR.
    spiffe_id_to_wire("--spiffe-id", id)?;
    let unusable = |e: &dyn std::error::Error| {
        Failure::new(code::CSR_FAILED, "cannot create the CSR").with_cause(e)
    };
    if let Some(problem) = describe_ip_address(&dns_names) {
        let failure = Failure::new(code::CSR_FAILED, "cannot create the CSR");
        return Err(failure
            .with_reason(problem)
            .with_next_step("use a host name"));
    }
    let no_common_name = describe_missing_common_name(&dns_names);
    let key = SigningKey::generate(key_type.algorithm()).map_err(|e| unusable(&e))?;
    let pkcs8 = key.to_pkcs8().map_err(|e| unusable(&e))?;
    let csr = signing_request(&key, Some(id), dns_names).map_err(|e| unusable(&e))?;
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
            code::NO_SVID_RETURNED,
            "the server's response contains no SVID",
        )
    })?;
    let mut warnings = warn_if_shortened(ttl, svid.expires_at, context).await;
    warnings.extend(no_common_name.inspect(|text| print_note(&format!("warning: {text}"))));
    let bundle = bundle::fetch_bundle(channel).await?;
    let chain = pem::encode_certificates(&svid.cert_chain);
    let key = pem::encode(pem::PRIVATE_KEY_LABEL, &pkcs8);
    let bundle = bundle::to_pem(&bundle);
    if let Some(directory) = output_dir {
        context.make_directory(directory, 0o700)?;
        let mut files = Vec::new();
        for (name, text, mode) in [
            ("svid.key", &key, 0o600),
            ("svid.pem", &chain, 0o644),
            ("bundle.pem", &bundle, 0o644),
        ] {
            let path = directory.join(name);
            context.write(&path, text, mode)?;
            files.push(path.display().to_string());
        }
        return context.output.print_record(&record! {
            "spiffe_id": id => label("spiffe id");
            "files": files => label("written");
            "expires_at": svid.expires_at;
            "warnings": warnings => omit_empty;
        });
    }
    if context.output.is_machine_readable() {
        return context.output.print_record(&record! {
            "spiffe_id": id;
            "expires_at": svid.expires_at;
            "certificate_pem": chain;
            "private_key_pem": key;
            "bundle_pem": bundle;
            "warnings": warnings => omit_empty;
        });
    }
    // Start each PEM block on its own line, so that other tools find it and skip the rest.
    let until = Timestamp::from_unix_secs(svid.expires_at);
    context.output.print_raw(&format!(
        "spiffe id  {id}\nuntil      {until}\n\nsvid\n{chain}\nkey\n{key}\nbundle\n{bundle}"
    ))
}
