//! Secrets: an operator gives one to each workload, and the workloads ask for them again and again.
//!
//! A workload immediately reports each value that it receives to the oracle.
//!
//! `crate::invariant` checks those values.

use std::time::Duration;

use mintmark_proto::mintmark::secrets::v1::secrets_client::SecretsClient;
use mintmark_proto::mintmark::secrets::v1::workload_secrets_client::WorkloadSecretsClient;
use mintmark_proto::mintmark::secrets::v1::{
    AllowEntryRequest, CreateSecretRequest, WatchSecretRequest,
};
use mintmark_workload_api::client::SecurityHeader;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::consumers::{Consumer, Credential, RETRY_DELAY};
use super::operator::entry_id;
use super::world::SharedWorld;
use crate::oracle::OperatorAnswer;

/// A workload's polling interval and timeout.
const PERIOD: Duration = Duration::from_secs(3);
/// The prefix is unique, so that the value can be found wherever it is stored.
pub const SECRET_VALUE: &[u8] = b"\xf5\xf6hunter2 of a workload";

/// Whether a run has secrets. None of the seeds that are pinned has any, so that these go on as they did.
pub fn has_secrets(seed: u64) -> bool {
    matches!(seed % 16, 8 | 9 | 12 | 13)
}

/// The secret of the workload that is registered by this key.
pub fn secret_name(entry_key: &str) -> String {
    entry_key.replace('/', ".")
}

/// Stores the secret of a workload, and lets its entry have it.
pub(super) async fn give_secret(
    world: &SharedWorld,
    admin: &Channel,
    key: &str,
) -> Result<OperatorAnswer, Status> {
    let (name, entry_id) = (secret_name(key), entry_id(world, key)?);
    let mut client = SecretsClient::new(admin.clone());
    let stored = client.create_secret(CreateSecretRequest {
        name: name.clone(),
        value: SECRET_VALUE.to_vec(),
        ..CreateSecretRequest::default()
    });
    match stored.await {
        // The answer to an earlier attempt was lost.
        Err(status) if status.code() == Code::AlreadyExists => {}
        stored => drop(stored?),
    }
    client
        .allow_entry(AllowEntryRequest { name, entry_id })
        .await?;
    Ok(OperatorAnswer::Done)
}

/// Follows the secret of the machine's first user forever, and keeps it unless the agent denies it.
pub(super) async fn watch_secret(consumer: Consumer, machine: &str, channel: Channel) {
    let name = secret_name(&format!("{machine}/0"));
    let mut client = WorkloadSecretsClient::with_interceptor(channel, SecurityHeader);
    loop {
        let stream = async {
            let request = WatchSecretRequest { name: name.clone() };
            let mut values = client.watch_secret(request).await?.into_inner();
            while values.message().await?.is_some() {
                consumer.hold(vec![Credential::Secret]);
            }
            Ok::<(), Status>(())
        };
        if stream
            .await
            .is_err_and(|status| status.code() == Code::PermissionDenied)
        {
            consumer.hold(Vec::new());
            tokio::time::sleep(PERIOD).await;
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Polls the agent for this workload's secret forever.
pub(super) async fn ask_for_secrets(
    world: &SharedWorld,
    machine: &str,
    user: u32,
    channel: Channel,
) {
    let name = secret_name(&format!("{machine}/{user}"));
    let mut client = WorkloadSecretsClient::with_interceptor(channel, SecurityHeader);
    loop {
        tokio::time::sleep(PERIOD).await;
        let asked = async {
            let request = WatchSecretRequest { name: name.clone() };
            let mut values = client.watch_secret(request).await?.into_inner();
            values.message().await
        };
        if let Ok(Ok(Some(message))) = tokio::time::timeout(PERIOD, asked).await {
            let at = world.time.elapsed();
            let mut inner = world.lock();
            let line = format!("user {user} has its secret");
            inner.trace.add(at, machine, &line);
            inner.oracle.record_secret(at, &name, message.value);
        }
    }
}
