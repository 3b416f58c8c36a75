//! `mintmark backup`: backs up and restores the cluster.

mod entries;

use std::path::PathBuf;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::Failure;
use mintmark_daemon_commands::backup::{self, BackupFileArgs, NewPassphraseArgs, RestoreArgs};

use self::entries::EntriesArgs;

/// Subcommands of `mintmark backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Generate a backup encryption key pair and print the public key.
    #[command(after_help = "\
Keep the file away from the servers: whoever has it and a backup has every key of the cluster. `age-keygen` makes the
same kind of key.

Examples:
  mintmark backup keygen backup-key.txt
  mintmark backup keygen backup-key.age --passphrase")]
    Keygen {
        /// Output file for the private key.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        #[command(flatten)]
        passphrase: NewPassphraseArgs,
    },
    /// Back up the state, keys and audit log of the running cluster to a file.
    #[command(after_help = "\
Run this on a server. The servers keep working. `mintmark backup keygen FILE`, on another machine, prints the key.

Example:
  mintmark backup create cluster.age --recipient age1…")]
    Create {
        /// Output file.
        #[arg(value_name = "FILE")]
        file: PathBuf,
        /// Public key to encrypt the backup to. Can be repeated.
        #[arg(long = "recipient", value_name = "KEY", required = true)]
        recipients: Vec<String>,
    },
    /// Verify a backup and summarize its contents.
    #[command(after_help = "\
Anybody who knows the public key can make a backup of another cluster. --pin proves that this one is of yours. The key can
come from a password store: --identity <(pass show backup-key).

Example:
  mintmark backup verify cluster.age --identity backup-key.txt --pin PIN")]
    Verify(BackupFileArgs),
    /// Print the registration entries in a backup as input for `mintmark entry apply`.
    #[command(after_help = "\
This brings back entries that were deleted by mistake, while the cluster keeps running. Entries that still exist are left
out with --except, so that they keep their present version.

Examples:
  mintmark entry export > present.yaml
  mintmark backup entries cluster.age --identity backup-key.txt --except present.yaml > missing.yaml
  mintmark entry apply -f missing.yaml")]
    Entries(EntriesArgs),
    /// Restore the cluster from a backup, on a machine with no existing server.
    #[command(after_help = "\
The configuration is one for the first server of a cluster, with an empty data directory. What was banned, deleted or
revoked after the backup is forgotten, unless you name a copy of the audit log. --dry-run shows what it has. If something
was deleted by mistake, --skip leaves that out.

Examples:
  mintmark backup restore cluster.age --identity backup-key.txt --pin PIN \\
      --config /etc/mintmark/server.toml --audit audit.jsonl --dry-run
  mintmark backup restore cluster.age --identity backup-key.txt --pin PIN \\
      --config /etc/mintmark/server.toml --audit audit.jsonl --skip deletions
  mintmark backup restore cluster.age --identity backup-key.txt --pin PIN \\
      --config /etc/mintmark/server.toml --accept-lost-denials")]
    Restore(RestoreArgs),
}

pub async fn run(command: BackupCommand, context: &Context) -> Result<(), Failure> {
    match command {
        BackupCommand::Keygen { file, passphrase } => backup::keygen(&file, &passphrase, context),
        BackupCommand::Create { file, recipients } => {
            backup::create(&file, &recipients, context).await
        }
        BackupCommand::Verify(args) => backup::verify(args, context).await,
        BackupCommand::Entries(args) => entries::run(args, context).await,
        BackupCommand::Restore(args) => backup::restore(args, context).await,
    }
}
