//! `mintmark run`: runs a command with secrets in its environment or in files.
//!
//! Secret values never appear in arguments, in messages or on disk. The command starts only once all secrets are
//! available, and everything created for it is cleaned up when it exits. If nothing needs updating, the command
//! replaces this process. Access to secrets is authorized by the servers.

mod openbao;
mod secret_binding;
mod secret_files;
mod workload_secret;

use std::ffi::OsString;

use clap::Args;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::print_error;
use mintmark_client::LocalBoxFuture;
use mintmark_client::failure::{Exit, Failure};
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::code;

use self::openbao::{OpenBaoArgs, OpenBaoSession};
use self::secret_binding::{SecretBinding, SecretSource};
use self::secret_files::SecretFiles;
use self::workload_secret::WorkloadSecretStream;
use crate::child::{self, Outcome, Supervisor};

#[derive(Debug, Args)]
#[command(after_help = "\
A secret is a name from `mintmark secret list`, or vault:PATH#FIELD (also bao:PATH#FIELD) for a field in Vault or OpenBao.
This process needs an entry that is granted the secret, or that has a role on that server.

Variables are inherited by every process that the command starts, and never change. A file is stored in memory and readable only
by you. It is updated within 15 seconds when the secret is rotated, and removed when access is revoked.

Signals are forwarded, and the exit code is the command's: 127 if it is not found, 126 if it cannot be executed.

Examples:
  mintmark run --secret PGPASSWORD=db-password -- psql -h db app
  mintmark run --secret-file PASSWORD_FILE=db-password -- ./web
  mintmark run --secret PGUSER=bao:database/creds/app#username \\
      --secret PGPASSWORD=bao:database/creds/app#password -- ./app
                                                   credentials that are revoked when the command exits")]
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
    command: Vec<OsString>,
}

pub fn run(args: RunArgs, context: &Context) -> LocalBoxFuture<'_, Result<u8, Failure>> {
    Box::pin(async move {
        let bindings = args.secrets.iter().chain(&args.files);
        secret_binding::check_distinct(bindings.clone());
        let products = secret_binding::products(bindings);
        let outcome = if products.is_empty() {
            run_with_secrets(&args, None, context).await
        } else {
            let mut session = OpenBaoSession::log_in(&args.openbao, &products, context).await?;
            let outcome = run_with_secrets(&args, Some(&mut session), context).await;
            session.log_out().await;
            outcome
        };
        outcome.map(Outcome::finish)
    })
}

async fn run_with_secrets(
    args: &RunArgs,
    mut openbao: Option<&mut OpenBaoSession>,
    context: &Context,
) -> Result<Outcome, Failure> {
    let disk = &*context.host.disk;
    let mut command = child::command(&args.command)?;
    for binding in &args.secrets {
        let (value, _) = fetch(&binding.source, openbao.as_deref_mut(), context).await?;
        command.env(&binding.variable, binding.environment_value(&value)?);
    }
    if args.files.is_empty() && openbao.is_none() {
        return Ok(child::exec(command, disk));
    }
    // Fetch everything first, so that an interrupted wait leaves no file behind.
    let mut fetched = Vec::new();
    for binding in &args.files {
        fetched.push(fetch(&binding.source, openbao.as_deref_mut(), context).await?);
    }
    let mut supervisor = Supervisor::new()?;
    let mut files = SecretFiles::new(context);
    let renewing = async {
        match &openbao {
            Some(session) => session.renew_leases().await,
            None => std::future::pending().await,
        }
    };
    let running = async {
        for (binding, (value, stream)) in args.files.iter().zip(fetched) {
            let path = files.add(&binding.variable, &value, stream)?;
            command.env(&binding.variable, path);
        }
        tokio::select! {
            outcome = supervisor.run(command, disk) => outcome,
            never = files.keep_updated() => match never {},
            never = renewing => match never {},
        }
    };
    let outcome: Result<Outcome, Failure> = running.await;
    for failure in files.remove() {
        print_error(&failure.to_string());
    }
    outcome
}

/// Fetches a secret's value, and a stream of updates if its source provides one.
async fn fetch(
    source: &SecretSource,
    openbao: Option<&mut OpenBaoSession>,
    context: &Context,
) -> Result<(SecretBytes, Option<WorkloadSecretStream>), Failure> {
    match (source, openbao) {
        (SecretSource::OpenBao { path, field, .. }, Some(session)) => {
            Ok((session.read(path, field).await?, None))
        }
        (SecretSource::OpenBao { .. }, None) => {
            let what = "not logged in to OpenBao";
            Err(Failure::new(code::OPENBAO_FAILED, what).with_exit(Exit::Failure))
        }
        (SecretSource::Cluster(name), _) => {
            let mut stream = WorkloadSecretStream::open(name.clone(), context).await?;
            let value = stream.next().await?;
            Ok((value, Some(stream)))
        }
    }
}
