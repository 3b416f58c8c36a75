//! `mintmark authority csr` and `import`: the two steps of a signing ceremony with an offline CA.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::certificates::read_certificates;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_unix_millis;
use mintmark_doctor::checks::entry_names::check_constraints;
use mintmark_identity::pem;
use mintmark_proto::convert::name_rules::name_rules;
use mintmark_proto::mintmark::offlineca::v1 as wire;
use mintmark_proto::mintmark::offlineca::v1::offline_ca_client::OfflineCaClient;
use tonic::transport::Channel;

/// Arguments of `mintmark authority csr`.
#[derive(Debug, Args)]
pub struct CsrArgs {
    /// Discard the pending key and generate a new one. Certificates issued for the old CSR can no longer be imported.
    #[arg(long)]
    new_key: bool,
}

/// Arguments of `mintmark authority import`.
#[derive(Debug, Args)]
pub struct ImportArgs {
    /// The certificate and any intermediate CA certificates, in any order: PEM, DER or a PKCS#7 chain (.p7b).
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Import even if a server was removed or a backup was restored after the CSR was created, except after a compromise.
    #[arg(long)]
    allow_exposed_key: bool,
}

pub async fn print_csr(channel: Channel, args: &CsrArgs, context: &Context) -> Result<(), Failure> {
    let mut client = OfflineCaClient::new(channel);
    let new_key = args.new_key;
    let call = client.create_csr(wire::CreateCsrRequest { new_key });
    let pending = send_request("create the CSR", call).await?;
    if pending.key_exposed {
        print_note(
            "warning: a server was removed or a backup restored after this key was created. Unless the CSR has \
             already been signed, run `mintmark authority csr --new-key`",
        );
    }
    let csr = pem::encode("CERTIFICATE REQUEST", &pending.csr);
    if !context.output.is_machine_readable() {
        return context.output.print_raw(&csr);
    }
    context.output.print_record(&record! {
        "csr": csr;
        "created_at": format_unix_millis(pending.created_at_ms);
        "key_exposed": pending.key_exposed;
    })
}

pub async fn import(channel: Channel, args: &ImportArgs, context: &Context) -> Result<(), Failure> {
    let mut certificates = Vec::new();
    for file in &args.files {
        for der in read_certificates(file, context)? {
            // A chain usually repeats the certificate, and servers limit their number.
            let der = der.to_vec();
            if !certificates.contains(&der) {
                certificates.push(der);
            }
        }
    }
    let asked = wire::ImportChainRequest {
        certificates,
        allow_exposed_key: args.allow_exposed_key,
    };
    let mut client = OfflineCaClient::new(channel.clone());
    let call = async |asked| client.import_chain(asked).await;
    let done = send_with_approval(context, "import the certificate", asked, call).await?;
    let rules = name_rules(done.authority.as_ref());
    for finding in check_constraints(channel, &rules).await {
        print_note(&finding.text());
    }
    let next = |_: &_| {
        "it becomes active when all agents trust it: see `mintmark authority list`. Take a backup now, because\n\
         only the cluster has its key"
            .to_owned()
    };
    super::show(done.authority, next, &[], context)
}
