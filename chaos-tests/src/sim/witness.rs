//! The product's witness on a machine of its own.

use std::path::Path;
use std::sync::Arc;

use mintmark_client::connect::ConnectArgs;
use mintmark_client::context::ClientContext;
use mintmark_runtime::drain::drain;
use mintmark_runtime::http::HttpServer;
use mintmark_runtime::task::Tasks;
use mintmark_tlog::note::NoteVerifier;
use mintmark_witness::{CosignerService, WitnessStore};

use super::world::SharedWorld;

pub const WITNESS_MACHINE: &str = "witness";
const PORT: u16 = 7380;

/// The keys that the operators of the cluster and of the witness have exchanged.
#[derive(Debug, Default)]
pub struct WitnessSetup {
    pub log_key: Option<String>,
    pub policy: Option<String>,
}

pub async fn run_witness(world: SharedWorld) -> turmoil::Result {
    let key = NoteVerifier::parse(&world.wait_for(|inner| inner.witness.log_key.clone()).await)?;
    let host = world.machine(WITNESS_MACHINE).start_process();
    let context = ClientContext {
        host,
        args: ConnectArgs::default(),
    };
    let store = WitnessStore::open(Path::new("/witness"), &context).unwrap();
    let logs = [(key.name().to_owned(), vec![key])].into();
    let cosigner = CosignerService::open(store, logs, Some(WITNESS_MACHINE), &context).unwrap();
    let [key, _] = cosigner.public_keys();
    world.lock().witness.policy = Some(format!(
        "witness only {key} http://{WITNESS_MACHINE}:{PORT}\nquorum only\n"
    ));
    let listener = context
        .host
        .network
        .listen(&format!("0.0.0.0:{PORT}").parse()?)
        .await?;
    let (tasks, (_trigger, watch)) = (Tasks::new(), drain());
    HttpServer::new(Arc::new(cosigner).router())
        .serve(listener, &tasks, watch)
        .await;
    Ok(())
}
