//! `mintmark backup keygen`: generates a backup encryption key.

use std::path::Path;

use mintmark_backup::age::AgeIdentity;
use mintmark_backup::age::passphrase::encrypt;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_proto::code;
use mintmark_runtime::disk::MODE_SECRET;

use super::passphrase::NewPassphraseArgs;

pub fn keygen(
    file: &Path,
    is_classical: bool,
    passphrase: &NewPassphraseArgs,
    context: &Context,
) -> Result<(), Failure> {
    if context.host.disk.exists(file).unwrap_or(false) {
        let what = format!("{} exists", file.display());
        return Err(Failure::new(code::BACKUP_KEY_EXISTS, what)
            .with_reason("it may be the only key to your backups")
            .with_next_step("choose another name"));
    }
    let failed = |error: &dyn std::error::Error| {
        Failure::new(code::SETUP_FAILED, "cannot generate a key").with_cause(error)
    };
    let identity = if is_classical {
        AgeIdentity::generate_classical(&*context.host.entropy)
    } else {
        AgeIdentity::generate(&*context.host.entropy)
    };
    let identity = identity.map_err(|error| failed(&error))?;
    let recipient = identity.recipient().to_string();
    let text = format!(
        "# public key: {recipient}\n{}\n",
        identity.to_secret_text().as_str()
    );
    let passphrase = passphrase.read(context)?;
    let text = match &passphrase {
        None => text,
        Some(passphrase) => {
            let sealed = encrypt(text.as_bytes(), passphrase);
            sealed.map_err(|error| failed(&error))?
        }
    };
    context.write(file, &text, MODE_SECRET)?;
    print_note(
        "do not store this file on the servers: together with a backup, it exposes all of the cluster's keys",
    );
    print_note(
        "store it with the `join pin` from `mintmark cluster status`: `--pin` then proves that a backup belongs \
         to your cluster",
    );
    if !is_classical {
        let fingerprint = identity.recipient().fingerprint();
        print_note(&format!(
            "audit events and approval requests identify this key as {fingerprint}"
        ));
    }
    let key = record! { "recipient": recipient => label("recipient") };
    context.output.print_record(&key)
}
