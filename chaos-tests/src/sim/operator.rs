//! An operator who uses a server's admin socket.
//!
//! It uses the same API as the `mintmark` command, one order at a time. A missing response is
//! reported as an unknown outcome, not as a failure.
//!
//! `plan` and `run` schedule the orders.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use mintmark_proto::header::CONSISTENCY_HEADER;
use mintmark_proto::header::IDEMPOTENCY_HEADER;
use mintmark_proto::mintmark::audit::v1::TailRequest;
use mintmark_proto::mintmark::audit::v1::audit_client::AuditClient;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::cluster::v1::{
    CreateServerTokenRequest, ListAuthoritiesRequest, PrepareAuthorityRequest, RemoveServerRequest,
    ReplaceAuthoritiesRequest, RevokeAuthorityRequest, TaintAuthorityRequest,
};
use mintmark_proto::mintmark::state::v1::{AuthorityKind, PqMode};
use mintmark_proto::spire::agent::agent_client::AgentClient;
use mintmark_proto::spire::agent::{
    BanAgentRequest, CreateJoinTokenRequest, DeleteAgentRequest, GetAgentRequest,
};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{
    BatchCreateEntryRequest, BatchDeleteEntryRequest, BatchUpdateEntryRequest, GetEntryRequest,
};
use mintmark_proto::spire::types;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::agent::UID_BASE;
use super::archive::{add_events, local_events};
use super::attestor::first_entry_selectors;
use super::federation::{FOREIGN_DOMAIN, delete_federation, federate};
use super::post_quantum::{migrate, require_post_quantum};
use super::remote_operator::RoleTrial;
use super::role_changes::{self, RoleChange};
use super::server::TRUST_DOMAIN;
use super::workload_secrets::give_secret;
use super::world::SharedWorld;
use crate::oracle::{EntrySeen, OperatorAnswer};

/// How long an operator waits for an answer.
pub(super) const ANSWER_WAIT_MAX: Duration = Duration::from_secs(6);
/// How often an operator looks for the next order.
const PAUSE: Duration = Duration::from_millis(50);

/// The id of an authority. It follows from a key, which is drawn by chance, so it has no place in a trace.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthorityId(pub String);

impl fmt::Debug for AuthorityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an authority")
    }
}

/// Something to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorOrder {
    /// Make a token for the agent on this machine.
    AgentToken(String),
    /// Make one token, for the agents on all of these machines.
    RacersToken(Vec<String>),
    /// Make a token for the server on this machine.
    ServerToken(String),
    /// Take the server with this node id out.
    RemoveServer(u64),
    /// Register a workload.
    CreateEntry {
        /// Name among the entries of this run.
        key: String,
        /// SPIFFE ID of the agent.
        parent: String,
        /// Path of its SPIFFE ID.
        path: String,
        /// User id of the workload.
        uid: u32,
    },
    /// Change the lifetime of an entry's SVIDs.
    UpdateEntry {
        /// Name among the entries of this run.
        key: String,
        /// Its new lifetime.
        ttl_seconds: u64,
    },
    /// Remove an entry.
    DeleteEntry {
        /// Name among the entries of this run.
        key: String,
    },
    /// End the federation with the foreign trust domain.
    DeleteFederation,
    /// Give the workload of an entry a secret.
    GiveSecret {
        /// Name among the entries of this run.
        key: String,
    },
    ReadEntry {
        /// Name among the entries of this run.
        key: String,
    },
    /// Reads an agent's status.
    ReadAgent {
        /// Its SPIFFE ID.
        agent: String,
    },
    /// Read how far the X.509 authorities have come.
    ReadAuthorities,
    /// Ban an agent.
    Ban {
        /// Its SPIFFE ID.
        agent: String,
    },
    /// Evict an agent.
    Evict {
        /// Its SPIFFE ID.
        agent: String,
    },
    /// Change the post-quantum setting and the key types of entries.
    Migrate(PqMode),
    /// Refuse classical callers, unless that would lock one out.
    RequirePostQuantum,
    /// Prepare a new X.509 authority.
    Rotate,
    /// Replace all authorities, as `mintmark authority rotate` does.
    ReplaceAuthorities,
    /// Taint an authority.
    Taint(AuthorityId),
    /// Revoke an authority.
    Revoke(AuthorityId),
    /// Add this many events to the audit log.
    AddEvents(usize),
    /// Read the whole audit log.
    ReadLog,
    /// Decide about roles.
    Rule(RoleChange),
    /// Attempts, from another machine, an action that a role may authorize.
    Try {
        /// The server to call.
        server: String,
        trial: RoleTrial,
    },
}

/// Takes orders for as long as the server lives.
pub async fn take_orders(world: SharedWorld, machine: String, socket: PathBuf) {
    let sockets = Arc::new(world.machine(&machine).sockets());
    let admin = create_channel(sockets, DialTarget::Unix(socket), ChannelOptions::default());
    loop {
        let order = world
            .wait_for(|inner| inner.orders.get_mut(&machine)?.pop_front())
            .await;
        let asked_at = world.time.elapsed();
        let ticket = world.lock().oracle.asked(asked_at, &machine, &order);
        let done = execute_order(&world, &admin, &machine, &order);
        let answer = match tokio::time::timeout(ANSWER_WAIT_MAX, done).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(status)) => answer_from_error(&status),
            Err(_) => OperatorAnswer::Unknown,
        };
        report_answer(&world, &machine, order, ticket, answer);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Reports the response, and retries a failed creation.
pub(super) fn report_answer(
    world: &SharedWorld,
    machine: &str,
    order: OperatorOrder,
    ticket: usize,
    answer: OperatorAnswer,
) {
    let at = world.time.elapsed();
    let mut inner = world.lock();
    let words = answer.trace_text();
    inner.oracle.record_answer(at, ticket, answer);
    let line = format!("{order:?}: {words}");
    inner.trace.add(at, machine, &line);
    let must_be = matches!(
        order,
        OperatorOrder::AgentToken(_)
            | OperatorOrder::ServerToken(_)
            | OperatorOrder::ReadLog
            | OperatorOrder::GiveSecret { .. }
            | OperatorOrder::Rule(RoleChange::Enable { .. })
    );
    // It is refused while there is no quorum, and the operator comes back to it.
    let is_put_off = matches!(order, OperatorOrder::RemoveServer(_)) && words == "unknown";
    if (must_be && words != "done" || is_put_off)
        && let Some(orders) = inner.orders.get_mut(machine)
    {
        orders.push_front(order);
    }
}

/// Maps an error status to the outcome that it implies.
pub(super) fn answer_from_error(status: &Status) -> OperatorAnswer {
    match status.code() {
        Code::NotFound => OperatorAnswer::NotFound,
        Code::AlreadyExists => OperatorAnswer::Exists,
        Code::InvalidArgument | Code::PermissionDenied | Code::FailedPrecondition => {
            OperatorAnswer::Refused(status.message().to_owned())
        }
        _ => OperatorAnswer::Unknown,
    }
}

pub(super) fn item_status(status: Option<types::Status>) -> Result<(), Status> {
    let status = status.unwrap_or_default();
    match Code::from_i32(status.code) {
        Code::Ok => Ok(()),
        code => Err(Status::new(code, status.message)),
    }
}

pub(super) fn single_result<T>(mut results: Vec<T>) -> Result<T, Status> {
    results
        .pop()
        .ok_or_else(|| Status::internal("an empty batch"))
}

pub(super) fn spiffe_id(text: &str) -> types::Spiffeid {
    let path = text
        .strip_prefix("spiffe://")
        .and_then(|rest| rest.strip_prefix(TRUST_DOMAIN))
        .unwrap_or(text);
    types::Spiffeid {
        trust_domain: TRUST_DOMAIN.to_owned(),
        path: path.to_owned(),
    }
}

/// Every second server that is removed was broken into, so that all keys are replaced.
pub fn is_compromised(node_id: u64) -> bool {
    node_id.is_multiple_of(2)
}

async fn execute_order(
    world: &SharedWorld,
    admin: &Channel,
    machine: &str,
    order: &OperatorOrder,
) -> Result<OperatorAnswer, Status> {
    match order {
        OperatorOrder::AgentToken(who) => agent_token(world, admin, who).await,
        OperatorOrder::RacersToken(racers) => {
            let token = token(admin).await?;
            let mut inner = world.lock();
            for racer in racers {
                inner.agent_tokens.insert(racer.clone(), token.clone());
            }
            Ok(OperatorAnswer::Done)
        }
        OperatorOrder::ServerToken(who) => server_token(world, admin, who).await,
        OperatorOrder::RemoveServer(node_id) => remove_server(admin, *node_id).await,
        OperatorOrder::CreateEntry {
            key,
            parent,
            path,
            uid,
        } => {
            create(
                world,
                admin,
                key,
                workload_entry(admin, parent, path, *uid).await?,
            )
            .await
        }
        OperatorOrder::UpdateEntry { key, ttl_seconds } => {
            update(world, admin, key, *ttl_seconds).await
        }
        OperatorOrder::DeleteEntry { key } => delete(world, admin, key).await,
        OperatorOrder::DeleteFederation => delete_federation(admin).await,
        OperatorOrder::Migrate(mode) => Box::pin(migrate(world, admin, *mode)).await,
        OperatorOrder::RequirePostQuantum => Box::pin(require_post_quantum(admin)).await,
        OperatorOrder::GiveSecret { key } => give_secret(world, admin, key).await,
        OperatorOrder::ReadEntry { key } => read(world, admin, key).await,
        OperatorOrder::Ban { agent } => {
            let id = Some(spiffe_id(agent));
            let mut client = AgentClient::new(admin.clone());
            client.ban_agent(BanAgentRequest { id }).await?;
            Ok(OperatorAnswer::Done)
        }
        OperatorOrder::Evict { agent } => {
            let id = Some(spiffe_id(agent));
            let mut client = AgentClient::new(admin.clone());
            client.delete_agent(DeleteAgentRequest { id }).await?;
            Ok(OperatorAnswer::Done)
        }
        OperatorOrder::ReadAgent { agent } => read_agent(admin, agent).await,
        OperatorOrder::AddEvents(count) => add_events(admin, *count)
            .await
            .map(|()| OperatorAnswer::Done),
        OperatorOrder::ReadLog => read_log(world, admin, machine).await,
        OperatorOrder::ReadAuthorities => read_authorities(admin).await,
        OperatorOrder::Rule(ruling) => role_changes::apply_role_change(world, admin, ruling).await,
        OperatorOrder::Try { .. } => Err(Status::invalid_argument("nobody is at another machine")),
        OperatorOrder::Rotate => {
            let request = PrepareAuthorityRequest {
                kind: AuthorityKind::X509.into(),
            };
            let prepared = ClusterClient::new(admin.clone())
                .prepare_authority(request)
                .await?;
            Ok(OperatorAnswer::Prepared(prepared.into_inner().authority_id))
        }
        OperatorOrder::ReplaceAuthorities => {
            let mut client = ClusterClient::new(admin.clone());
            client
                .replace_authorities(ReplaceAuthoritiesRequest::default())
                .await?;
            Ok(OperatorAnswer::Done)
        }
        OperatorOrder::Taint(authority) => taint(admin, authority).await,
        OperatorOrder::Revoke(authority) => revoke(admin, authority).await,
    }
}

async fn remove_server(admin: &Channel, node_id: u64) -> Result<OperatorAnswer, Status> {
    let request = RemoveServerRequest {
        node_id,
        compromised: is_compromised(node_id),
        force: false,
    };
    let mut client = ClusterClient::new(admin.clone());
    client.remove_server(request).await?;
    Ok(OperatorAnswer::Done)
}

async fn taint(admin: &Channel, AuthorityId(id): &AuthorityId) -> Result<OperatorAnswer, Status> {
    let authority_id = id.clone();
    let request = TaintAuthorityRequest { authority_id };
    let mut client = ClusterClient::new(admin.clone());
    client.taint_authority(request).await?;
    Ok(OperatorAnswer::Done)
}

async fn revoke(admin: &Channel, AuthorityId(id): &AuthorityId) -> Result<OperatorAnswer, Status> {
    let authority_id = id.clone();
    let request = RevokeAuthorityRequest { authority_id };
    let mut client = ClusterClient::new(admin.clone());
    client.revoke_authority(request).await?;
    Ok(OperatorAnswer::Done)
}

/// How long agents' tokens can be used: longer than any run.
pub const TOKEN_TTL: Duration = Duration::from_secs(600);

async fn token(admin: &Channel) -> Result<String, Status> {
    let request = CreateJoinTokenRequest {
        ttl: i32::try_from(TOKEN_TTL.as_secs()).unwrap_or(i32::MAX),
        ..CreateJoinTokenRequest::default()
    };
    let mut client = AgentClient::new(admin.clone());
    let made = client.create_join_token(request).await?.into_inner();
    Ok(made.value)
}

async fn agent_token(
    world: &SharedWorld,
    admin: &Channel,
    machine: &str,
) -> Result<OperatorAnswer, Status> {
    let token = token(admin).await?;
    let agent = format!("spiffe://{TRUST_DOMAIN}/spire/agent/join_token/{token}");
    let mut inner = world.lock();
    inner.agent_tokens.insert(machine.to_owned(), token);
    inner.agent_ids.insert(machine.to_owned(), agent);
    Ok(OperatorAnswer::Done)
}

async fn server_token(
    world: &SharedWorld,
    admin: &Channel,
    machine: &str,
) -> Result<OperatorAnswer, Status> {
    let request = CreateServerTokenRequest {
        ttl_seconds: 600,
        non_voter: world.lock().non_voters.contains(machine),
    };
    let made = ClusterClient::new(admin.clone())
        .create_server_token(request)
        .await?
        .into_inner();
    let pin: [u8; 32] = made
        .pin
        .as_slice()
        .try_into()
        .map_err(|_| Status::internal("a pin that is none"))?;
    let mut inner = world.lock();
    inner.oracle.pin = Some(pin);
    let token = (made.token, hex::encode(pin));
    inner.server_tokens.insert(machine.to_owned(), token);
    Ok(OperatorAnswer::Done)
}

/// The name prefix of entries that are created with an idempotency key.
pub const KEYED_ENTRY_PREFIX: &str = "keyed/";

/// The number of such an entry, which is also the key of the only request that makes it.
pub fn keyed_entry_number(key: &str) -> Option<u64> {
    key.strip_prefix(KEYED_ENTRY_PREFIX)?.parse().ok()
}

fn idempotency_key(key: &str) -> Option<MetadataValue<Ascii>> {
    let text = format!("{:032x}", keyed_entry_number(key)?);
    Some(text.parse().expect("digits are ASCII"))
}

pub(super) fn entry_message(parent: &str, path: &str, uid: u32) -> types::Entry {
    types::Entry {
        spiffe_id: Some(spiffe_id(path)),
        parent_id: Some(spiffe_id(parent)),
        selectors: vec![types::Selector {
            r#type: "unix".to_owned(),
            value: format!("uid:{uid}"),
        }],
        ..types::Entry::default()
    }
}

/// Builds a workload's entry, and creates the federation that it refers to.
async fn workload_entry(
    admin: &Channel,
    parent: &str,
    path: &str,
    uid: u32,
) -> Result<types::Entry, Status> {
    let mut entry = entry_message(parent, path, uid);
    if path.starts_with("/extra/") {
        return Ok(entry);
    }
    let selectors = first_entry_selectors(uid).into_iter();
    entry.selectors = selectors
        .map(|one| types::Selector {
            r#type: one.kind().to_owned(),
            value: one.value().to_owned(),
        })
        .collect();
    if uid == UID_BASE {
        federate(admin).await?;
        entry.federates_with.push(FOREIGN_DOMAIN.to_owned());
    }
    Ok(entry)
}

pub(super) fn seen_entry(entry: &types::Entry) -> EntrySeen {
    EntrySeen {
        id: entry.id.clone(),
        revision: entry.revision_number,
        ttl_seconds: i64::from(entry.x509_svid_ttl),
    }
}

async fn create(
    world: &SharedWorld,
    admin: &Channel,
    key: &str,
    entry: types::Entry,
) -> Result<OperatorAnswer, Status> {
    let mut request = Request::new(BatchCreateEntryRequest {
        entries: vec![entry],
        output_mask: None,
    });
    if let Some(idempotency) = idempotency_key(key) {
        request
            .metadata_mut()
            .insert(IDEMPOTENCY_HEADER, idempotency);
    }
    let answer = EntryClient::new(admin.clone())
        .batch_create_entry(request)
        .await?;
    let result = single_result(answer.into_inner().results)?;
    item_status(result.status)?;
    let made = result.entry.unwrap_or_default();
    world.lock().oracle.record_entry_id(key, &made.id);
    Ok(OperatorAnswer::Entry(seen_entry(&made)))
}

/// The id that the server gave to an entry of this run.
pub(super) fn entry_id(world: &SharedWorld, key: &str) -> Result<String, Status> {
    let known = world.lock().oracle.entry_id(key);
    known.ok_or_else(|| Status::invalid_argument("nobody knows its id"))
}

async fn update(
    world: &SharedWorld,
    admin: &Channel,
    key: &str,
    ttl_seconds: u64,
) -> Result<OperatorAnswer, Status> {
    let changed = types::Entry {
        id: entry_id(world, key)?,
        x509_svid_ttl: i32::try_from(ttl_seconds).unwrap_or(i32::MAX),
        ..types::Entry::default()
    };
    let request = BatchUpdateEntryRequest {
        entries: vec![changed],
        input_mask: Some(types::EntryMask {
            x509_svid_ttl: true,
            ..types::EntryMask::default()
        }),
        output_mask: None,
    };
    let answer = EntryClient::new(admin.clone())
        .batch_update_entry(request)
        .await?;
    let result = single_result(answer.into_inner().results)?;
    item_status(result.status)?;
    Ok(OperatorAnswer::Entry(seen_entry(
        &result.entry.unwrap_or_default(),
    )))
}

async fn delete(world: &SharedWorld, admin: &Channel, key: &str) -> Result<OperatorAnswer, Status> {
    let request = BatchDeleteEntryRequest {
        ids: vec![entry_id(world, key)?],
    };
    let answer = EntryClient::new(admin.clone())
        .batch_delete_entry(request)
        .await?;
    item_status(single_result(answer.into_inner().results)?.status)?;
    Ok(OperatorAnswer::Done)
}

async fn read(world: &SharedWorld, admin: &Channel, key: &str) -> Result<OperatorAnswer, Status> {
    let request = linearizable_request(GetEntryRequest {
        id: entry_id(world, key)?,
        output_mask: None,
    });
    let entry = EntryClient::new(admin.clone()).get_entry(request).await?;
    Ok(OperatorAnswer::Entry(seen_entry(&entry.into_inner())))
}

/// Builds a request whose response must reflect all acknowledged writes.
pub(super) fn linearizable_request<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let fresh = MetadataValue::from_static("linearizable");
    request.metadata_mut().insert(CONSISTENCY_HEADER, fresh);
    request
}

async fn read_agent(admin: &Channel, agent: &str) -> Result<OperatorAnswer, Status> {
    let request = linearizable_request(GetAgentRequest {
        id: Some(spiffe_id(agent)),
        output_mask: None,
    });
    let found = AgentClient::new(admin.clone()).get_agent(request).await?;
    let banned = found.into_inner().banned;
    Ok(OperatorAnswer::Agent { banned })
}

async fn read_authorities(admin: &Channel) -> Result<OperatorAnswer, Status> {
    let request = linearizable_request(ListAuthoritiesRequest {});
    let listed = ClusterClient::new(admin.clone())
        .list_authorities(request)
        .await?;
    let all = listed.into_inner().authorities.into_iter();
    let x509 = all.filter(|one| one.kind() == AuthorityKind::X509);
    Ok(OperatorAnswer::Authorities(x509.collect()))
}

async fn read_log(
    world: &SharedWorld,
    admin: &Channel,
    machine: &str,
) -> Result<OperatorAnswer, Status> {
    let server = world.lock().servers[machine].clone();
    let (dropped, released) = server.read(|state| {
        (
            state.audit_storage().dropped,
            state.audit_storage().released,
        )
    });
    let mut leaves = world.lock().oracle.unavailable_events(dropped, released);
    let mut stream = AuditClient::new(admin.clone())
        .tail(TailRequest {
            start: leaves.len() as u64,
            ..TailRequest::default()
        })
        .await?
        .into_inner();
    while let Some(chunk) = stream.message().await? {
        leaves.extend(chunk.leaves);
    }
    if server.read(|state| state.audit_storage().released > 0) {
        let local = local_events(&server, &leaves).await;
        world
            .lock()
            .oracle
            .local_events
            .insert(machine.to_owned(), local);
    }
    world
        .lock()
        .oracle
        .leaves
        .insert(machine.to_owned(), leaves);
    Ok(OperatorAnswer::Done)
}
