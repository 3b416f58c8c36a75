//! Workloads that fetch uncached tokens, without retries, during the routine steps of a history.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::testing::MemoryProcess;
use mintmark_workload_api::client::Client;

use super::agent::{PIDS_PER_UID, UID_BASE};
use super::world::SharedWorld;

/// The pause between calls is this fraction of the step's age, since a step that takes minutes mostly waits.
const PAUSE_DIVISOR: u32 = 30;
/// Concurrent callers on a node, so that one of them meets even a short gap in service.
const CALLERS: u32 = 4;

/// The calls of one node in the current step.
#[derive(Default)]
pub struct TokenCalls {
    pub succeeded: u64,
    /// The first failure after a success. Earlier ones belong to the previous step.
    pub failure: Option<String>,
    pub is_stopping: bool,
    pub has_stopped: bool,
}

/// A node's caller runs once the driver adds it here.
pub type TokenCallers = BTreeMap<String, TokenCalls>;

pub async fn run_token_caller(world: SharedWorld, node: String, socket: PathBuf) {
    let process = MemoryProcess::new((UID_BASE + 1) * PIDS_PER_UID - 1, UID_BASE, UID_BASE);
    let network = Arc::new(world.machine(&node).sockets().for_process(&process));
    let channel = create_channel(network, DialTarget::Unix(socket), ChannelOptions::default());
    let client = Client::over(channel);
    loop {
        world
            .wait_for(|inner| (!inner.token_callers.get(&node)?.has_stopped).then_some(()))
            .await;
        let callers =
            (0..CALLERS).map(|number| keep_calling(&world, &node, client.clone(), number));
        join_all(callers).await;
        world
            .lock()
            .token_callers
            .get_mut(&node)
            .unwrap()
            .has_stopped = true;
    }
}

async fn keep_calling(world: &SharedWorld, node: &str, mut client: Client, number: u32) {
    let started = tokio::time::Instant::now();
    while call(world, node, &mut client, number).await {
        tokio::time::sleep(Duration::from_millis(10) + started.elapsed() / PAUSE_DIVISOR).await;
    }
}

/// Returns false after the step's last call.
async fn call(world: &SharedWorld, node: &str, client: &mut Client, number: u32) -> bool {
    let at = world.time.elapsed();
    let has_succeeded = world.lock().token_callers[node].succeeded > 0;
    let result = client
        .fetch_jwt(&[format!("call-{number}-{}", at.as_millis())], None)
        .await;
    let mut inner = world.lock();
    let calls = inner.token_callers.get_mut(node).unwrap();
    match result {
        Ok(_) => calls.succeeded += 1,
        Err(error) if has_succeeded => {
            calls
                .failure
                .get_or_insert(format!("the call from {at:?} failed: {error}"));
        }
        Err(_) => {}
    }
    !calls.is_stopping
}
