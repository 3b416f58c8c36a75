//! Opens a backup and prints its contents.

use std::io::Read;
use std::path::PathBuf;

use clap::Args;
use mintmark_backup::age::{AgeIdentity, Decryptor, passphrase};
use mintmark_backup::content::BackupContentError;
use mintmark_backup::restore::{ExaminedBackup, examine_backup};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::context::decode_text;
use mintmark_client::failure::Failure;
use mintmark_client::remote::trust::parse_pin;
use mintmark_client::time_format::format_unix_millis;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_proto::code;
use zeroize::Zeroizing;

use super::passphrase::PassphraseFileArgs;

/// A backup file and its decryption key.
#[derive(Debug, Args)]
pub struct BackupFileArgs {
    /// Backup file, written by `mintmark backup create` or by a server.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// File containing the private key that decrypts the backup (an age identity).
    // This field's name shadows the global --identity flag, so that the flag name can be used as an alias here.
    #[arg(long = "key-file", alias = "identity", value_name = "FILE")]
    identity: PathBuf,
    #[command(flatten)]
    passphrase: PassphraseFileArgs,
    /// Require the backup to be sealed by the trust domain key with this hash, as shown by `mintmark cluster status`.
    #[arg(long, value_name = "PIN", value_parser = parse_pin)]
    pin: Option<TrustDomainKeyPin>,
}

/// A backup and its candidate decryption keys. The key file may be a pipe, so it is read only once.
pub struct EncryptedBackup<'a> {
    file: PathBuf,
    keys: Vec<AgeIdentity>,
    /// If set, the backup must have been sealed by the key with this pin.
    pub pin: Option<TrustDomainKeyPin>,
    context: &'a Context,
}

impl BackupFileArgs {
    pub fn load_keys(self, context: &Context) -> Result<EncryptedBackup<'_>, Failure> {
        let keys = self.keys(context)?;
        Ok(EncryptedBackup {
            file: self.file,
            keys,
            pin: self.pin,
            context,
        })
    }

    fn keys(&self, context: &Context) -> Result<Vec<AgeIdentity>, Failure> {
        let what = || format!("{} contains no backup key", self.identity.display());
        let content = Zeroizing::new(context.read(&self.identity)?);
        let content = if passphrase::is_encrypted(&content) {
            self.passphrase
                .decrypt_key_file(&self.identity, &content, context)?
        } else {
            content
        };
        let text = decode_text(&self.identity, &content)?;
        AgeIdentity::parse_file(&text)
            .map_err(|error| Failure::new(code::BACKUP_KEY_INVALID, what()).with_cause(&error))
    }
}

impl EncryptedBackup<'_> {
    /// Returns a reader positioned at the start of the decrypted content.
    pub fn open(&self) -> Result<Decryptor<Box<dyn Read + Send>>, BackupContentError> {
        let input = self.context.host.disk.open_read(&self.file)?;
        Ok(Decryptor::new(input, &self.keys)?)
    }

    /// Rejects a pipe, which can be read only once.
    pub fn check_rereadable(&self) -> Result<(), Failure> {
        let disk = &self.context.host.disk;
        if disk.is_file(&self.file) || !disk.exists(&self.file).unwrap_or(false) {
            return Ok(());
        }
        let what = format!("{} is not a file", self.file.display());
        Err(Failure::new(code::FILE_UNREADABLE, what)
            .with_reason("a restore reads the backup twice: first to verify it, then to restore it")
            .with_next_step("save the backup to a file, and pass its path"))
    }

    /// Reads and verifies the entire backup.
    pub async fn verify(&self) -> Result<ExaminedBackup, Failure> {
        let failed = |error: &BackupContentError| {
            let what = format!("cannot use {} as a backup", self.file.display());
            Failure::new(code::BACKUP_INVALID, what)
                .with_cause(error)
                .with_next_step("use another copy of the file, or the matching key")
        };
        // Open through the context so that errors name the file.
        let input = self.context.open(&self.file)?;
        let input = Decryptor::new(input, &self.keys);
        let mut input = input.map_err(|error| failed(&error.into()))?;
        let examined = examine_backup(&mut input, self.pin.as_ref()).await;
        examined.map_err(|error| failed(&error))
    }
}

/// Runs `mintmark backup verify`.
pub async fn verify(args: BackupFileArgs, context: &Context) -> Result<(), Failure> {
    let verified = args.load_keys(context)?.verify().await?.verified;
    let (head, state) = (&verified.head, &verified.state);
    context.output.print_record(&record! {
        "trust_domain": head.trust_domain => label("trust domain");
        "epoch": head.epoch;
        "made_at": format_unix_millis(head.made_at_ms) => label("made at");
        "known_until": format_unix_millis(head.known_until_ms);
        "entries": state.entry_count() => label("entries");
        "agents": state.agent_records().len() => label("agents");
        "audit_size": head.audit_size => label("audit log"), text(format!("{} leaves", head.audit_size));
        "audit_first": state.audit_storage().released => label("first leaf"), omit_empty;
        "trust_domain_key_pin": hex::encode(verified.pin) => label("sealed by");
        _: "the entire file is readable and matches its seal" => label("verified");
    })
}
