//! `mintmark witness`: runs a witness that verifies that other clusters' audit logs are append-only.
//!
//! Only one process may use a directory, because two with different checkpoints could cosign conflicting histories. See
//! `witness_store` for the state and `cosigner` for the protocol.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, Subcommand};
use mintmark_runtime::daemon::{DaemonConfig, DaemonProcess};
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::{Address, Listener};
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::{TaskPanic, Tasks};
use mintmark_runtime::telemetry::LogFormat;
use mintmark_tlog::note::NoteVerifier;
use serde::Serialize;

use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::output::print_note;

mod cosigner;
mod witness_store;

use cosigner::CosignerService;
use witness_store::WitnessStore;

/// How long in-flight requests may run during shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

/// Subcommands of `mintmark witness`.
#[derive(Debug, Subcommand)]
pub enum WitnessCommand {
    /// Run a witness in the foreground.
    #[command(after_help = "\
The witness keeps in its folder a key of its own, made at the first start, and the last checkpoint of each log. Never
restore an older copy of that folder: the witness would forget what it has confirmed. If the folder is lost, start with an
empty one. The witness then has a new key, which the operators of the logs need.

It speaks HTTP and needs no certificate, because requests and answers are signed. For HTTPS, put a proxy in front of it.

Example:
  mintmark witness run --listen 0.0.0.0:7380 --dir /var/lib/mintmark-witness \\
      --log 'example.org/audit/1-9d58+…' --url http://witness.partner.example:7380")]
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
    #[arg(long = "log", value_name = "VKEY", required = true)]
    logs: Vec<String>,
    /// Witness name, set on first start, such as partner.example/witness (default: the host name).
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
    /// URL at which servers reach the witness, used in the printed command (default: the listen address).
    #[arg(long, value_name = "URL")]
    url: Option<String>,
}

/// The logging configuration of a witness.
struct Logging;

impl DaemonConfig for Logging {
    fn log_format(&self) -> LogFormat {
        LogFormat::Text
    }

    fn log_filter(&self) -> &str {
        "info"
    }

    fn drain_grace(&self) -> Duration {
        SHUTDOWN_GRACE
    }
}

/// The details that log operators need to use this witness.
#[derive(Debug, Serialize)]
struct WitnessDocument {
    vkey: String,
    /// The line to add to a witness policy.
    policy: String,
    /// The policy line for the ML-DSA-44 key.
    post_quantum_policy: String,
    listen: String,
    logs: Vec<String>,
}

pub async fn run(command: WitnessCommand, context: &Context) -> Result<(), Failure> {
    let WitnessCommand::Run(args) = command;
    let logs = keys_by_log(&args.logs)?;
    let names: Vec<String> = logs.keys().cloned().collect();
    let address = Address::parse(&args.listen).map_err(|error| unusable(&args.listen, &error))?;
    let memory = WitnessStore::open(&args.dir, context)?;
    let desk = CosignerService::open(memory, logs, args.name.as_deref(), context)?;
    let listener = context.host.network.listen(&address).await;
    let listener = listener.map_err(|error| unusable(&args.listen, &error))?;
    let listen = listener.local_address();
    let process = DaemonProcess::prepare(&context.host, &Logging, None);
    let process = process.map_err(|error| Failure::from_daemon_error("MM-3016", &error))?;
    let url = args.url.unwrap_or_else(|| format!("http://{listen}"));
    let keys @ [key, _] = desk.public_keys();
    let [policy, post_quantum_policy] =
        keys.map(|key| format!("witness {} {key} {url}", key.name()));
    let document = WitnessDocument {
        vkey: key.to_string(),
        policy,
        post_quantum_policy,
        listen,
        logs: names,
    };
    document.report(context)?;
    let server = HttpServer::new(Arc::new(desk).router());
    let ended = serve(server, listener, &process).await;
    process.finish().await;
    ended.map_err(|panic| Failure::from_daemon_error("MM-3016", &panic))
}

/// Serves requests until a shutdown signal arrives.
async fn serve(
    server: HttpServer,
    listener: Box<dyn Listener>,
    process: &DaemonProcess,
) -> Result<(), TaskPanic> {
    let (tasks, (own, watch)) = (Tasks::new(), drain());
    let owner = tasks.clone();
    tasks.spawn("listener", async move {
        server.serve(listener, &owner, watch).await;
    });
    process.report_started(&Readiness::new());
    let ended = tokio::select! {
        () = process.drain().wait_for_start() => Ok(()),
        panic = tasks.wait_for_panic() => Err(panic),
    };
    own.start(SHUTDOWN_GRACE);
    let ending = async {
        own.wait_until_finished().await;
        tasks.shutdown(Duration::from_secs(1)).await;
    };
    own.run_within_outer_drain(process.drain(), ending).await;
    ended
}

/// Groups keys by log. A log may have several during key rotation.
fn keys_by_log(given: &[String]) -> Result<BTreeMap<String, Vec<NoteVerifier>>, Failure> {
    let mut logs: BTreeMap<String, Vec<NoteVerifier>> = BTreeMap::new();
    for vkey in given {
        let key = NoteVerifier::parse(vkey.trim()).map_err(|error| {
            let what = format!("{vkey:?} is not the public key of a log");
            Failure::new("MM-3560", Exit::Usage, what).with_cause(&error)
        })?;
        logs.entry(key.name().to_owned()).or_default().push(key);
    }
    Ok(logs)
}

fn unusable(address: &str, error: &dyn std::error::Error) -> Failure {
    let what = format!("the witness cannot listen at {address}");
    Failure::new("MM-3563", Exit::Usage, what).with_cause(error)
}

impl WitnessDocument {
    fn report(&self, context: &Context) -> Result<(), Failure> {
        let fields = [
            ("listening at", self.listen.clone()),
            ("logs", self.logs.join("\n")),
            ("policy line", self.policy.clone()),
        ];
        context.output.print_item(self, &fields)?;
        if !context.output.is_machine_readable() {
            print_note(
                "Give the policy line to the operators of the logs. The URL in it has to be the one at which their servers \
                 reach this witness.",
            );
        }
        Ok(())
    }
}
