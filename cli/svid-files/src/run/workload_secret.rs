//! Fetches cluster secrets from the local agent.

use mintmark_cli_common::context::Context;
use mintmark_client::connect::{channel_options, socket_channel};
use mintmark_client::failure::Failure;
use mintmark_client::workload_api::{endpoint, is_agent_denied, workload_api_failure};
use mintmark_governance::workload_secret::SecretName;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::code;
use mintmark_proto::mintmark::secrets::v1::workload_secrets_client::WorkloadSecretsClient;
use mintmark_proto::mintmark::secrets::v1::{WatchSecretRequest, WatchSecretResponse};
use mintmark_runtime::dial::DialTarget;
use mintmark_runtime::grpc::create_channel;
use mintmark_workload_api::client::SecurityHeader;
use mintmark_workload_api::endpoint::Endpoint;
use mintmark_workload_api::error::ClientError;
use tonic::{Code, Status, Streaming};

/// A stream of a secret's values, starting with the current value.
pub struct WorkloadSecretStream {
    pub name: SecretName,
    values: Streaming<WatchSecretResponse>,
}

impl WorkloadSecretStream {
    pub async fn open(name: SecretName, context: &Context) -> Result<Self, Failure> {
        let endpoint = endpoint(&context.args, &context.host)?;
        if !endpoint.is_local() {
            let endpoint = endpoint.to_string();
            let error = ClientError::NotLocal { endpoint };
            return Err(workload_api_failure("get a secret", &error));
        }
        let channel = match endpoint {
            Endpoint::Unix(path) => socket_channel(&context.host, &path),
            Endpoint::Tcp(address) => {
                let target = DialTarget::tcp(address.into(), None);
                create_channel(context.host.network.clone(), target, channel_options())
            }
        };
        let mut client = WorkloadSecretsClient::with_interceptor(channel, SecurityHeader);
        let asked = WatchSecretRequest {
            name: name.to_string(),
        };
        let answer = client.watch_secret(asked).await;
        let values = answer
            .map_err(|status| refused(&name, status))?
            .into_inner();
        Ok(Self { name, values })
    }

    /// Waits for the next value.
    pub async fn next(&mut self) -> Result<SecretBytes, Failure> {
        let next = self.values.message().await;
        match next.map_err(|status| refused(&self.name, status))? {
            Some(message) => Ok(SecretBytes::new(message.value)),
            None => Err(workload_api_failure(
                "watch the secret",
                &ClientError::Closed,
            )),
        }
    }
}

fn refused(name: &SecretName, status: Status) -> Failure {
    // Creating an entry does not help if the workload's agent is banned or evicted.
    if status.code() == Code::PermissionDenied && !is_agent_denied(status.message()) {
        let what = format!("this process is not authorized to read the secret {name}");
        // The agent's advice is meant for Envoy, which names secrets differently.
        let why = match code::Code::find(status.message()) {
            Some(code::SECRET_UNKNOWN) => "none of its entries has a secret with this name",
            _ => status.message(),
        };
        return Failure::new(code::SECRET_DENIED, what).with_reason(why).with_next_step(
            "grant the secret to an entry that matches the `mintmark run` process (by `unix:uid`, for example), \
             not the command after --. `mintmark explain --uid UID` lists a user's entries",
        );
    }
    workload_api_failure(&format!("get the secret {name}"), &status.into())
}
