//! `mintmark tpm ek`: reads the endorsement key of the local TPM.

use std::path::PathBuf;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::pem::encode_certificates;
use mintmark_proto::code;
use mintmark_tpm::certificate::EkCertificateError;
use mintmark_tpm::{DEFAULT_DEVICE, KeyType, Tpm, TpmSettings};

/// Arguments of `mintmark tpm ek`.
#[derive(Debug, Args)]
pub struct EkArgs {
    /// TPM device, or the Unix socket of an emulator.
    #[arg(long, value_name = "PATH", default_value = DEFAULT_DEVICE)]
    device: PathBuf,
    /// Endorsement key to read: rsa-2048, ec-p256 or ec-p384. The agent must use the same type.
    #[arg(long, value_name = "TYPE", default_value_t)]
    key_type: KeyType,
    /// File with the TPM's endorsement password, if it has one.
    #[arg(long, value_name = "FILE")]
    endorsement_password_file: Option<PathBuf>,
    /// Print the key's certificate and any intermediates in the TPM as PEM, instead of the hash.
    #[arg(long)]
    certificates: bool,
}

pub async fn run(args: EkArgs, context: &Context) -> Result<(), Failure> {
    let settings = TpmSettings {
        device: args.device,
        key_type: args.key_type,
        endorsement_password_file: args.endorsement_password_file,
        ek_certificate_path: None,
    };
    let evidence = Tpm::new(&context.host, settings).evidence().await;
    let evidence = evidence.map_err(|error| {
        Failure::new(code::EK_UNREADABLE, "cannot read the endorsement key")
            .with_reason(error.to_string())
            .with_next_step(error.next_step())
    })?;
    if args.certificates && evidence.certificates.is_empty() {
        let message = EkCertificateError::Missing(args.key_type).to_string();
        return Err(Failure::new(code::EK_UNREADABLE, message)
            .with_exit(Exit::NotFound)
            .with_next_step("try another --key-type; enrolment needs only the hash"));
    }
    let hash = hex::encode(evidence.endorsement_key.sha256());
    let certificates = encode_certificates(&evidence.certificates);
    if context.output.is_machine_readable() {
        context.output.print_record(&record! {
            "ek_sha256": hash;
            "key_type": args.key_type.name();
            "certificates": certificates => omit_empty;
        })
    } else if args.certificates {
        context.output.print_raw(&certificates)
    } else {
        context.output.print_lines(&hash)
    }
}
