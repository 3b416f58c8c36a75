//! `mintmark run`: runs a command with secrets in its environment or in files.
//!
//! Secret values never appear in arguments, in messages or on disk. The command starts only once all secrets are
//! available, and everything created for it is cleaned up when it exits. If nothing needs updating, the command
//! replaces this process. The servers decide which secrets a process may read.

mod openbao;
mod secret_binding;
mod secret_files;
mod workload_secret;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::process::CommandExt as _;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::secret::SecretBytes;
use tokio::process::Command;

use self::openbao::{OpenBaoArgs, OpenBaoSession};
use self::secret_binding::{SecretBinding, SecretSource};
use self::secret_files::SecretFiles;
use self::workload_secret::WorkloadSecretStream;
use crate::child::{run_child, spawn_error};

#[derive(Debug, Args)]
#[command(after_help = "\
A secret is the name of one that `mintmark secret list` shows, or bao:PATH#FIELD for a field of what OpenBao or Vault has at
that path. This process needs an entry that has the secret, or for which there is a role in OpenBao.

Variables are seen by everything that the command starts, and never change. A file lies in memory, only you can read it, and it is
replaced within 15 seconds when the secret gets another value.

Examples:
  mintmark run --secret PGPASSWORD=db-password -- psql -h db app
  mintmark run --secret-file PASSWORD_FILE=db-password -- ./web
  mintmark run --secret PGUSER=bao:database/creds/app#username \\
      --secret PGPASSWORD=bao:database/creds/app#password -- ./app
                                                   credentials that end with the command")]
pub struct RunArgs {
    /// Pass a secret to the command in an environment variable. Can be repeated.
    #[arg(long = "secret", value_name = "VARIABLE=SECRET")]
    secrets: Vec<SecretBinding>,
    /// Write a secret to a file and pass its path in an environment variable. Can be repeated.
    #[arg(long = "secret-file", value_name = "VARIABLE=SECRET")]
    files: Vec<SecretBinding>,
    #[command(flatten)]
    openbao: OpenBaoArgs,
    /// Command to run, given after --.
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<String>,
}

pub async fn run(args: RunArgs, context: &Context) -> Result<u8, Failure> {
    let mut bindings = args.secrets.iter().chain(&args.files);
    if !bindings.any(|one| matches!(one.source, SecretSource::OpenBao { .. })) {
        return run_with_secrets(&args, None, context).await;
    }
    let mut session = OpenBaoSession::log_in(&args.openbao, context).await?;
    let ended = run_with_secrets(&args, Some(&mut session), context).await;
    session.log_out().await;
    ended
}

async fn run_with_secrets(
    args: &RunArgs,
    mut openbao: Option<&mut OpenBaoSession>,
    context: &Context,
) -> Result<u8, Failure> {
    let Some((program, arguments)) = args.command.split_first() else {
        // Clap already rejects a missing command.
        return Err(Failure::new("MM-3130", Exit::Usage, "no command to run"));
    };
    let mut command = Command::new(program);
    command.args(arguments);
    for binding in &args.secrets {
        let (value, _) = fetch(&binding.source, openbao.as_deref_mut(), context).await?;
        command.env(&binding.variable, environment_value(binding, &value)?);
    }
    if args.files.is_empty() && openbao.is_none() {
        let error = command.as_std_mut().exec();
        return Err(spawn_error(program, &error, &*context.host.disk));
    }
    let mut files = SecretFiles::new(context);
    for binding in &args.files {
        let fetched = fetch(&binding.source, openbao.as_deref_mut(), context).await;
        let added =
            fetched.and_then(|(value, stream)| files.add(&binding.variable, &value, stream));
        match added {
            Ok(path) => command.env(&binding.variable, path),
            Err(failure) => {
                files.remove()?;
                return Err(failure);
            }
        };
    }
    let renewing = async {
        match &openbao {
            Some(session) => session.renew_leases().await,
            None => std::future::pending().await,
        }
    };
    let ended = tokio::select! {
        ended = run_child(command, program, &*context.host.disk) => ended,
        never = files.keep_updated() => match never {},
        never = renewing => match never {},
    };
    files.remove()?;
    ended
}

/// Fetches a secret's value, and a stream of updates if its source provides one.
async fn fetch(
    source: &SecretSource,
    openbao: Option<&mut OpenBaoSession>,
    context: &Context,
) -> Result<(SecretBytes, Option<WorkloadSecretStream>), Failure> {
    match (source, openbao) {
        (SecretSource::OpenBao { path, field }, Some(session)) => {
            Ok((session.read(path, field).await?, None))
        }
        (SecretSource::OpenBao { .. }, None) => {
            let what = "not logged in to OpenBao";
            Err(Failure::new("MM-3752", Exit::Failure, what))
        }
        (SecretSource::Cluster(name), _) => {
            let mut stream = WorkloadSecretStream::open(name.clone(), context).await?;
            let value = stream.next().await?;
            Ok((value, Some(stream)))
        }
    }
}

/// Rejects a value with a NUL byte, which would truncate the environment variable.
fn environment_value<'a>(
    binding: &SecretBinding,
    value: &'a SecretBytes,
) -> Result<&'a OsStr, Failure> {
    if value.expose().contains(&0) {
        let what = format!(
            "the secret for {} cannot be in a variable",
            binding.variable
        );
        return Err(Failure::new("MM-3750", Exit::Usage, what)
            .with_reason("it contains a NUL byte")
            .with_next_step("use --secret-file instead of --secret"));
    }
    Ok(OsStr::from_bytes(value.expose()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_no_variable_can_hold_is_refused_without_being_shown() {
        let binding: SecretBinding = "KEY=key".parse().unwrap();
        let text = SecretBytes::new(b"hunter2".to_vec());
        assert_eq!(environment_value(&binding, &text).unwrap(), "hunter2");
        let bytes = SecretBytes::new(b"hunter2\0".to_vec());
        let refused = environment_value(&binding, &bytes).unwrap_err().to_string();
        assert!(refused.contains("--secret-file"), "{refused}");
        assert!(!refused.contains("hunter2"), "{refused}");
    }
}
