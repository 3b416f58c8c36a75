//! `mintmark witness`: runs a witness that verifies that other clusters' audit logs are append-only.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::record;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_witness::Witness;

/// Subcommands of `mintmark witness`.
#[derive(Debug, Subcommand)]
pub enum WitnessCommand {
    /// Run a witness in the foreground.
    #[command(after_help = "\
The directory stores the witness's key, generated on first start, and the latest checkpoint of each log. Never restore an
older copy of it, because the witness would forget checkpoints that it has cosigned. If the directory is lost, start with
an empty one, and send the new key to the operators of the logs.

The witness serves plain HTTP, because requests and responses are signed. For HTTPS, run it behind a reverse proxy.

Example:
  mintmark witness run --listen 0.0.0.0:7380 --dir /var/lib/mintmark-witness \\
      --vkey 'example.org/audit/1-9d58+…' --url http://witness.partner.example:7380")]
    Run(RunArgs),
}

/// Arguments of `mintmark witness run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// Address to listen on.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7380")]
    listen: String,
    /// Directory for the witness's key and the checkpoints it has cosigned.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Public key of a log to witness, obtained from its operator. Can be repeated.
    #[arg(long = "vkey", alias = "log", value_name = "KEY", required = true)]
    logs: Vec<String>,
    /// Witness name, set on first start, such as partner.example/witness (default: the host name).
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// URL at which servers reach the witness, used in the printed command (default: the listen address).
    #[arg(long, value_name = "URL")]
    url: Option<String>,
}

pub async fn run(command: WitnessCommand, context: &Context) -> Result<(), Failure> {
    let WitnessCommand::Run(args) = command;
    let name = args.name.as_deref();
    let witness = Witness::open(&args.dir, &args.listen, &args.logs, name, context).await?;
    let listen = witness.local_address();
    let url = args.url.unwrap_or_else(|| format!("http://{listen}"));
    let keys @ [key, _] = witness.public_keys();
    let [policy, post_quantum_policy] =
        keys.map(|key| format!("witness {} {key} {url}", key.name()));
    context.output.print_record(&record! {
        "vkey": key.to_string();
        "policy": policy;
        "post_quantum_policy": post_quantum_policy;
        "listen": listen => label("listening at");
        "logs": witness.log_names() => label("logs");
        _: policy => label("policy line");
    })?;
    if !context.output.is_machine_readable() {
        print_note(
            "Send the policy line to the log operators. Its URL must be the one that their servers use to reach \
             this witness.",
        );
    }
    witness.run().await
}
