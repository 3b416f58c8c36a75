//! The service on a server in memory, with a real vault.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use mintmark_proto::mintmark::audit::v1::Leaf;
use mintmark_proto::mintmark::raft::v1::{Actor, CreateEntries, RaiseFormat, actor};
use mintmark_proto::mintmark::secrets::v1::secrets_server::Secrets as _;
use mintmark_proto::mintmark::state::v1::{Entry, Selector};
use mintmark_runtime::work_queue::Priority;
use mintmark_state::FORMAT_NEWEST;
use prost::Message as _;
use tonic::Code;

use super::*;
use crate::testing::{TestServer, anonymous_request, local_request, proposer};

const VALUE: &[u8] = b"hunter2-hunter2";

/// A server with the secret `db`, and an agent with the entry `web`, which does not have it yet.
async fn server() -> (TestServer, SecretsService, Proposer) {
    let server = TestServer::issuing(false).await;
    let format = FORMAT_NEWEST;
    let raise = command::Body::RaiseFormat(RaiseFormat { format });
    server.apply(raise).await;
    let agent = server.join("node", &[]).await;
    let entry = Entry {
        id: "web".into(),
        spiffe_id: "spiffe://example.org/web".into(),
        parent_id: agent.to_string(),
        selectors: vec![Selector {
            kind: "unix".into(),
            value: "uid:1".into(),
        }],
        ..Entry::default()
    };
    let entries = vec![entry];
    server
        .apply(command::Body::CreateEntries(CreateEntries { entries }))
        .await;
    let service = server.services.secrets.clone();
    let created = service.create_secret(local_request(create(VALUE))).await;
    let secret = created.unwrap().into_inner().secret.unwrap();
    assert_eq!((secret.version, &*secret.scope), (1, "/"));
    let agent = Actor {
        kind: actor::Kind::Agent.into(),
        spiffe_id: agent.to_string(),
        ..Actor::default()
    };
    (server, service, proposer(agent))
}

fn create(value: &[u8]) -> wire::CreateSecretRequest {
    wire::CreateSecretRequest {
        name: "db".into(),
        value: value.to_vec(),
        ..wire::CreateSecretRequest::default()
    }
}

fn web() -> [EntryId; 1] {
    ["web".parse().unwrap()]
}

async fn actions(server: &TestServer) -> Vec<String> {
    let consensus = &server.consensus;
    let size = consensus.read(State::audit_size);
    let leaves = consensus.read_leaves(0..size, usize::MAX).await.unwrap();
    let leaves = leaves
        .iter()
        .map(|leaf| Leaf::decode(leaf.as_ref()).unwrap());
    leaves.map(|leaf| leaf.action).collect()
}

#[tokio::test(start_paused = true)]
async fn a_workload_gets_each_value_once_and_each_time_a_leaf_says_so() {
    let (server, service, agent) = Box::pin(server()).await;
    let (name, web) = ("db".parse().unwrap(), web());
    let refused = service.release(&agent, &name, Some(&web), None).await;
    let refused = refused.unwrap_err();
    assert_eq!(
        refused.error_and_grpc_codes().1,
        Code::PermissionDenied,
        "{refused}"
    );

    let allow = wire::AllowEntryRequest {
        name: "db".into(),
        entry_id: "web".into(),
    };
    let allowed = service.allow_entry(local_request(allow)).await.unwrap();
    assert_eq!(allowed.into_inner().secret.unwrap().entry_ids, ["web"]);
    let first = service.release(&agent, &name, Some(&web), None).await;
    let (known, value) = first.unwrap();
    assert_eq!(value.unwrap().expose(), VALUE);
    let before = actions(&server).await;
    assert_eq!(before.last().unwrap(), "secret.release");

    let again = service.release(&agent, &name, Some(&web), Some(known));
    assert!(again.await.unwrap().1.is_none());
    assert_eq!(actions(&server).await, before);

    let rotate = wire::UpdateSecretRequest {
        name: "db".into(),
        value: Some(b"next".to_vec()),
        ..wire::UpdateSecretRequest::default()
    };
    let rotated = service.update_secret(local_request(rotate)).await.unwrap();
    assert_eq!(rotated.into_inner().secret.unwrap().version, 2);
    let next = service.release(&agent, &name, Some(&web), Some(known));
    assert_eq!(next.await.unwrap().1.unwrap().expose(), b"next");

    let withdraw = wire::WithdrawEntryRequest {
        name: "db".into(),
        entry_id: "web".into(),
    };
    service
        .withdraw_entry(local_request(withdraw))
        .await
        .unwrap();
    let refused = service.release(&agent, &name, Some(&web), None).await;
    assert!(refused.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_busy_server_queues_releases_but_not_polls_operators_or_withdrawals() {
    let (server, service, agent) = Box::pin(server()).await;
    let name: SecretName = "db".parse().unwrap();
    let allow = wire::AllowEntryRequest {
        name: "db".into(),
        entry_id: "web".into(),
    };
    service.allow_entry(local_request(allow)).await.unwrap();
    let entries = web();
    let fetch = |known| Box::pin(service.release(&agent, &name, Some(&entries), known));
    let known = fetch(None).await.unwrap().0;

    let occupy = || {
        server
            .guard
            .admission
            .queue()
            .admit(Priority::Normal, "", 500)
    };
    let slots = [occupy().await.unwrap(), occupy().await.unwrap()];
    assert!(matches!(fetch(None).await, Err(ApiError::Overloaded(_))));
    assert!(fetch(Some(known)).await.unwrap().1.is_none());
    let read = wire::ReadSecretRequest { name: "db".into() };
    service.read_secret(local_request(read)).await.unwrap();

    let (queued, ()) = tokio::join!(fetch(None), async {
        let withdraw = wire::WithdrawEntryRequest {
            name: "db".into(),
            entry_id: "web".into(),
        };
        service
            .withdraw_entry(local_request(withdraw))
            .await
            .unwrap();
        assert!(matches!(
            fetch(Some(known)).await,
            Err(ApiError::Refused { .. })
        ));
        drop(slots);
    });
    assert!(matches!(queued, Err(ApiError::Refused { .. })));
}

#[tokio::test(start_paused = true)]
async fn a_person_reads_a_value_at_the_private_socket_only() {
    let (server, service, _) = Box::pin(server()).await;
    let read = wire::ReadSecretRequest { name: "db".into() };
    let value = service.read_secret(local_request(read.clone())).await;
    assert_eq!(value.unwrap().into_inner().value, VALUE);
    assert_eq!(actions(&server).await.last().unwrap(), "secret.read");
    let refused = service.read_secret(anonymous_request(read)).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test(start_paused = true)]
async fn a_value_is_in_neither_state_nor_log_nor_errors() {
    let (server, service, _) = Box::pin(server()).await;
    let consensus = &server.consensus;
    let has_value = |bytes: &[u8]| bytes.windows(VALUE.len()).any(|part| part == VALUE);
    assert!(!has_value(&consensus.read(State::encode)));
    let size = consensus.read(State::audit_size);
    for leaf in consensus.read_leaves(0..size, usize::MAX).await.unwrap() {
        assert!(!has_value(leaf.as_ref()));
    }
    let large = VALUE.repeat(SECRET_VALUE_MAX);
    for (value, code) in [
        (VALUE, Code::AlreadyExists),
        (&[], Code::InvalidArgument),
        (&*large, Code::ResourceExhausted),
    ] {
        let refused = service.create_secret(local_request(create(value))).await;
        let refused = refused.unwrap_err();
        assert_eq!(refused.code(), code, "{}", refused.message());
        assert!(!has_value(format!("{refused:?}").as_bytes()));
    }
}
