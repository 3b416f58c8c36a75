//! A ca-server on a simulated machine, with an operator at its private socket.
//!
//! Always: it is the product's own server, started as `mintmark server run` would start it; when it
//! ends by itself, that is reported and nothing else runs on the machine.
//!
//! Not here: when it starts and crashes (`run`).

use std::sync::LazyLock;
use std::time::Duration;

use ca_server::Server;
use ca_server::app::{DRAIN_GRACE, RunningServer, error::RunError};
use ca_server::config::{Config, RawConfig};
use ca_server::restore::restore_from_survivor;
use futures_util::future::{OptionFuture, join as join_futures};
use mintmark_backup::age::AgeIdentity;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_runtime::Host;
use mintmark_runtime::error_text::describe_with_causes;
use serde_json::{Value, json};

use super::approvers;
use super::archive::{bucket, generate_events};
use super::history::Feature;
use super::machine_certificate;
use super::operator;
use super::partner::{BUNDLE_ENDPOINT_PORT, PARTNER_MACHINE};
use super::plan::RunParameters;
use super::probes::run_probes;
use super::shell::run_shell;
use super::verifier::OPENID_PORT;
use super::world::SharedWorld;

pub const API_PORT: u16 = 8081;
/// Port of Raft.
pub const PEER_PORT: u16 = 8082;
pub const FIRST_SERVER: &str = "server-1";
/// The trust domain of every simulation.
pub const TRUST_DOMAIN: &str = "sim.example";
/// Where a server copies the audit log to.
pub const SINK_PATH: &str = "/audit.jsonl";
pub const ADMIN_SOCKET: &str = "/run/admin.sock";
pub const CONFIG_PATH: &str = "/etc/server.toml";
pub const BACKUP_DIRECTORY: &str = "/backups";
pub static BACKUP_KEY: LazyLock<AgeIdentity> =
    LazyLock::new(|| AgeIdentity::generate(&SeededEntropy::new(0)).unwrap());

/// One life of a server.
pub async fn run_server(world: SharedWorld, name: String, shape: RunParameters) -> turmoil::Result {
    world.record_process_start(&name);
    let machine = world.machine(&name);
    let mut file = cluster_config(&name, &shape);
    if world.lock().founder.as_ref() != Some(&name) {
        let (token, pin) = world
            .wait_for(|inner| inner.server_tokens.get(&name).cloned())
            .await;
        // Any member admits; an operator names one that runs.
        let member = world.lock().servers.keys().next().cloned();
        let member = member.unwrap_or_else(|| FIRST_SERVER.to_owned());
        file["join"] =
            json!({ "address": format!("{member}:{API_PORT}"), "token": token, "pin": pin });
    }
    if let Some(services) = &world.lock().key_services {
        services.configure(&mut file, &shape);
    }
    let mut config = check(&file);
    if let Some(archive) = &mut config.audit_archive {
        archive.environment = bucket::CREDENTIALS.into_iter().collect();
    }
    let host = machine.start_process();
    if shape.history.is_some() {
        tokio::task::spawn_local(run_shell(world.clone(), name.clone(), host.clone()));
    }
    if world.lock().stopped.contains(&name) {
        machine.write_file(CONFIG_PATH, toml::to_string(&file)?);
        return std::future::pending().await;
    }
    world.trace_event(&name, "starts");
    if world.lock().revived.contains_key(&name) {
        return Box::pin(run_revived(world, name, host, config)).await;
    }
    let server = match Server::start(host, config).await {
        Ok(server) => server,
        Err(error) => {
            let reason = format!("did not start: {}", describe_with_causes(&error));
            world.lock().ended.push((name, reason));
            return Ok(());
        }
    };
    Box::pin(serve(world, name, shape, server)).await
}

async fn serve(
    world: SharedWorld,
    name: String,
    shape: RunParameters,
    mut server: RunningServer,
) -> turmoil::Result {
    let is_history = shape.history.is_some();
    let metrics = server.metrics().registry();
    world.lock().server_metrics.insert(name.clone(), metrics);
    world
        .lock()
        .servers
        .insert(name.clone(), server.consensus().clone());
    let operator =
        operator::take_orders(world.clone(), name.clone(), server.admin_socket().clone());
    let load = shape.archive.filter(|_| shape.history.is_none()).map(|_| {
        let (consensus, socket) = (server.consensus().clone(), server.admin_socket().clone());
        Box::pin(generate_events(&world, &name, consensus, socket))
    });
    let people = Box::pin(approvers::act_at_random(
        world.clone(),
        name.clone(),
        server.consensus().clone(),
        shape,
    ));
    let probes = Box::pin(run_probes(
        &world,
        &name,
        server.host().clone(),
        server.admin_socket().clone(),
    ));
    let error = tokio::select! {
        error = wait_for_end(&world, &name, &mut server, is_history) => error,
        () = operator => unreachable!("an operator never leaves"),
        // Another branch would change the order of polling, and so the history of every seed.
        _ = join_futures(probes, OptionFuture::from(load)) => unreachable!("probes never end"),
        () = people => unreachable!("people never leave"),
    };
    world.lock().servers.remove(&name);
    if let Some(error) = error {
        let reason = format!("ended: {}", describe_with_causes(&error));
        world.lock().ended.push((name.clone(), reason));
    }
    let grace = if is_history {
        DRAIN_GRACE
    } else {
        Duration::ZERO
    };
    Box::pin(server.shutdown(grace)).await;
    world.lock().terminating.remove(&name);
    // The simulator freezes a host that returns, but this machine must refuse connections.
    std::future::pending().await
}

/// Returns the server's failure, or `None` when the operator of a history stops it.
async fn wait_for_end(
    world: &SharedWorld,
    name: &str,
    server: &mut RunningServer,
    is_history: bool,
) -> Option<RunError> {
    let terminated = world.wait_for(|inner| inner.terminating.contains(name).then_some(()));
    tokio::select! {
        biased;
        error = server.wait_for_failure() => Some(error),
        () = terminated, if is_history => None,
    }
}

/// Recovers a removed server into a cluster of its own, which neither the invariants nor the operator see.
async fn run_revived(
    world: SharedWorld,
    name: String,
    host: Host,
    config: Config,
) -> turmoil::Result {
    restore_from_survivor(&host, &config, &[]).await?;
    let _server = Server::start(host, config).await?;
    world.lock().revived.insert(name, true);
    std::future::pending().await
}

/// The only server of another trust domain.
pub async fn run_partner_server(world: SharedWorld) -> turmoil::Result {
    let mut file = server_config(PARTNER_MACHINE, "partner.example");
    file["federation"]["private_addresses"] = true.into();
    let host = world.machine(PARTNER_MACHINE).start_process();
    let mut server = Server::start(host.clone(), check(&file)).await?;
    world.lock().partner_server = Some(server.consensus().clone());
    tokio::task::spawn_local(run_shell(world, PARTNER_MACHINE.to_owned(), host));
    Err(describe_with_causes(&server.wait_for_failure().await).into())
}

fn check(file: &Value) -> Config {
    let raw: RawConfig = serde_json::from_value(file.clone()).unwrap();
    raw.check(&|_| None).expect("the configuration is valid")
}

fn server_config(name: &str, trust_domain: &str) -> Value {
    json!({
        "trust_domain": trust_domain,
        "data_dir": "/data",
        "keys_dir": "/keys",
        "name": name,
        "listen": {
            "api": format!("0.0.0.0:{API_PORT}"),
            "advertise_api": format!("{name}:{API_PORT}"),
            "peer": format!("0.0.0.0:{PEER_PORT}"),
            "advertise_peer": format!("{name}:{PEER_PORT}"),
            "admin_socket": ADMIN_SOCKET,
        },
    })
}

fn cluster_config(name: &str, shape: &RunParameters) -> Value {
    let mut file = server_config(name, TRUST_DOMAIN);
    file["audit"]["file"] = json!([{ "path": SINK_PATH }]);
    file["raft"]["snapshot_entries"] = shape.snapshot_entries.into();
    if shape.history.is_some() {
        machine_certificate::configure(&mut file);
    } else {
        file["ttl"]["ca"] = format!("{}s", shape.ca_ttl_seconds).into();
        file["ttl"]["x509_svid"] = format!("{}s", shape.svid_ttl_seconds).into();
    }
    if let Some(seconds) = shape.agent_ttl_seconds {
        file["ttl"]["agent_svid"] = format!("{seconds}s").into();
    }
    if shape.hybrid {
        file["settings"]["pq"] = "hybrid".into();
    }
    if shape.partner {
        file["federation"]["listen"] = format!("0.0.0.0:{BUNDLE_ENDPOINT_PORT}").into();
        file["federation"]["url"] = format!("https://{name}:{BUNDLE_ENDPOINT_PORT}").into();
    }
    if shape.has(Feature::Verifier) {
        file["openid"]["listen"] = format!("0.0.0.0:{OPENID_PORT}").into();
        file["settings"]["jwt_issuer"] = format!("http://{FIRST_SERVER}:{OPENID_PORT}").into();
    }
    if shape.has(Feature::Backups) {
        let recipient = BACKUP_KEY.recipient().to_string();
        file["backup"] = json!({ "dir": BACKUP_DIRECTORY, "keep": 2, "recipients": [recipient] });
    }
    if let Some(archive) = shape.archive {
        archive.configure(&mut file);
    }
    file
}
