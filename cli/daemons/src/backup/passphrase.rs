//! Reads the passphrase of a backup key from a file, or from the terminal with echo disabled.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use clap::Args;
use mintmark_backup::age::passphrase::decrypt;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::hidden_input::prompt_hidden;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use zeroize::Zeroizing;

/// Maximum passphrase length in bytes.
const LENGTH_MAX: usize = 1024;

/// The source of a key's passphrase.
#[derive(Debug, Args)]
pub struct PassphraseFileArgs {
    /// Read the key's passphrase from a file (default: prompt if the key is encrypted).
    #[arg(long, value_name = "FILE")]
    passphrase_file: Option<PathBuf>,
}

/// Passphrase options for a new key.
#[derive(Debug, Args)]
pub struct NewPassphraseArgs {
    /// Prompt for a passphrase and encrypt the key with it. The file is compatible with `age`.
    #[arg(long)]
    passphrase: bool,
    /// Encrypt the key with the passphrase in this file.
    #[arg(long, value_name = "FILE", conflicts_with = "passphrase")]
    passphrase_file: Option<PathBuf>,
}

impl PassphraseFileArgs {
    /// Decrypts a passphrase-protected key file.
    pub fn decrypt_key_file(
        &self,
        key_path: &Path,
        content: &[u8],
        context: &Context,
    ) -> Result<Zeroizing<Vec<u8>>, Failure> {
        let passphrase = match &self.passphrase_file {
            Some(file) => read(file, context)?,
            None => ask(&format!("passphrase of {}", key_path.display()))?,
        };
        decrypt(content, &passphrase).map_err(|error| {
            let what = format!("cannot decrypt {}", key_path.display());
            Failure::new(code::WRONG_PASSPHRASE, what)
                .with_cause(&error)
                .with_next_step("rerun the command with the passphrase that protects the key")
        })
    }
}

impl NewPassphraseArgs {
    /// Reads the new passphrase, if one was requested.
    pub fn read(&self, context: &Context) -> Result<Option<Zeroizing<String>>, Failure> {
        if let Some(file) = &self.passphrase_file {
            return read(file, context).map(Some);
        }
        if !self.passphrase {
            return Ok(None);
        }
        let first = ask("passphrase")?;
        if *ask("again")? != *first {
            return Err(unusable("the passphrases do not match"));
        }
        Ok(Some(first))
    }
}

/// Reads the first line of a file.
fn read(file: &Path, context: &Context) -> Result<Zeroizing<String>, Failure> {
    let text = Zeroizing::new(context.read_text(file)?);
    let line = text.lines().next().unwrap_or_default();
    if line.is_empty() {
        return Err(unusable(&format!(
            "{} starts with an empty line",
            file.display()
        )));
    }
    Ok(Zeroizing::new(line.to_owned()))
}

fn unusable(why: &str) -> Failure {
    Failure::new(code::WRONG_PASSPHRASE, "no passphrase was provided")
        .with_reason(why)
        .with_next_step("enter it at a terminal, or use --passphrase-file with a file that has it on the first line")
}

/// Prompts on the terminal.
fn ask(what: &str) -> Result<Zeroizing<String>, Failure> {
    if !io::stdin().is_terminal() {
        return Err(unusable(
            "the key requires a passphrase, and standard input is not a terminal",
        ));
    }
    let line = prompt_hidden(what, LENGTH_MAX).map_err(|error| unusable(&error.to_string()))?;
    if line.is_empty() {
        Err(unusable("the input is empty"))
    } else {
        Ok(line)
    }
}
