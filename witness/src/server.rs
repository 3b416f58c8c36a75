//! Start-up and shutdown of the witness process.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_client::context::ClientContext;
use mintmark_client::failure::Failure;
use mintmark_proto::code;
use mintmark_runtime::daemon::{DaemonConfig, DaemonProcess};
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::network::{Address, Listener};
use mintmark_runtime::readiness::Readiness;
use mintmark_runtime::task::{TaskPanic, Tasks};
use mintmark_runtime::telemetry::LogFormat;
use mintmark_tlog::cosignature::WitnessKey;
use mintmark_tlog::note::NoteVerifier;

use crate::cosigner::CosignerService;
use crate::witness_store::WitnessStore;

/// How long in-flight requests may run during shutdown.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(5);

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

/// A witness that has loaded its state and bound its address.
pub struct Witness {
    cosigner: CosignerService,
    log_names: Vec<String>,
    listener: Box<dyn Listener>,
    process: DaemonProcess,
}

impl Witness {
    /// Locks `directory`, loads or generates the key, binds `listen`, and sets up logging and signal handling.
    /// `log_keys` contains the public keys of the logs to witness.
    pub async fn open(
        directory: &Path,
        listen: &str,
        log_keys: &[String],
        name: Option<&str>,
        context: &ClientContext,
    ) -> Result<Self, Failure> {
        let logs = keys_by_log(log_keys)?;
        let log_names = logs.keys().cloned().collect();
        let address = Address::parse(listen).map_err(|error| unusable(listen, &error))?;
        let store = WitnessStore::open(directory, context)?;
        let cosigner = CosignerService::open(store, logs, name, context)?;
        let listener = context.host.network.listen(&address).await;
        let listener = listener.map_err(|error| unusable(listen, &error))?;
        let process = DaemonProcess::prepare(&context.host, &Logging, None)
            .map_err(|error| Failure::from_daemon_error(code::DAEMON_FAILED, &error))?;
        Ok(Self {
            cosigner,
            log_names,
            listener,
            process,
        })
    }

    /// Returns the bound address.
    pub fn local_address(&self) -> String {
        self.listener.local_address()
    }

    /// Returns the Ed25519 and ML-DSA-44 public keys.
    pub fn public_keys(&self) -> [&WitnessKey; 2] {
        self.cosigner.public_keys()
    }

    /// Returns the origins of the witnessed logs.
    pub fn log_names(&self) -> &[String] {
        &self.log_names
    }

    /// Serves requests until a shutdown signal arrives.
    pub async fn run(self) -> Result<(), Failure> {
        let server = HttpServer::new(Arc::new(self.cosigner).router());
        let ended = serve(server, self.listener, &self.process).await;
        self.process.finish().await;
        ended.map_err(|panic| Failure::from_daemon_error(code::DAEMON_FAILED, &panic))
    }
}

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
    process.report_started(&Readiness::new(), None);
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

/// Groups keys by log. A log may have several keys during key rotation.
fn keys_by_log(given: &[String]) -> Result<BTreeMap<String, Vec<NoteVerifier>>, Failure> {
    let mut logs: BTreeMap<String, Vec<NoteVerifier>> = BTreeMap::new();
    for vkey in given {
        let key = NoteVerifier::parse(vkey.trim()).map_err(|error| {
            let what = format!("{vkey:?} is not a valid log public key");
            Failure::new(code::LOG_KEY_INVALID, what).with_cause(&error)
        })?;
        logs.entry(key.name().to_owned()).or_default().push(key);
    }
    Ok(logs)
}

fn unusable(address: &str, error: &dyn std::error::Error) -> Failure {
    let what = format!("the witness cannot listen on {address}");
    Failure::new(code::WITNESS_CANNOT_LISTEN, what).with_cause(error)
}
