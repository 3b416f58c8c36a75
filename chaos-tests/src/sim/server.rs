//! A ca-server on a simulated machine, with an operator at its private socket.
//!
//! Always: it is the product's own server, started as `mintmark server run` would start it; when it
//! ends by itself, that is reported and nothing else runs on the machine.
//!
//! Not here: when it starts and crashes (`run`).

use std::time::Duration;

use ca_server::Server;
use ca_server::config::{
    Config, RawConfig, RawJoin, RawListen, RawRaft, RawSettings, RawSinkFile, RawTtl,
};
use ca_server::restore::restore_from_survivor;
use futures_util::future::{OptionFuture, join as join_futures};
use mintmark_federation::settings::RawFederation;
use mintmark_runtime::Host;
use mintmark_runtime::error_text::describe_with_causes;

use super::approvers;
use super::archive::{bucket, generate_events};
use super::operator;
use super::partner::BUNDLE_ENDPOINT_PORT;
use super::plan::RunParameters;
use super::probes::run_probes;
use super::world::SharedWorld;

pub const API_PORT: u16 = 8081;
/// Port of Raft.
pub const PEER_PORT: u16 = 8082;
pub const FIRST_SERVER: &str = "server-1";
/// The trust domain of every simulation.
pub const TRUST_DOMAIN: &str = "sim.example";
/// Where a server copies the audit log to.
pub const SINK_PATH: &str = "/audit.jsonl";

/// One life of a server.
pub async fn run_server(world: SharedWorld, name: String, shape: RunParameters) -> turmoil::Result {
    world.record_process_start(&name);
    let machine = world.machine(&name);
    let join = if name == FIRST_SERVER {
        None
    } else {
        let (token, pin) = world
            .wait_for(|inner| inner.server_tokens.get(&name).cloned())
            .await;
        // Any member admits; an operator names one that runs.
        let member = world.lock().servers.keys().next().cloned();
        let member = member.unwrap_or_else(|| FIRST_SERVER.to_owned());
        Some(RawJoin {
            address: format!("{member}:{API_PORT}"),
            token: Some(token),
            token_file: None,
            pin,
        })
    };
    let mut config = config(&name, &shape, join);
    if let Some(services) = &world.lock().key_services {
        services.configure(&mut config);
    }
    if let Some(archive) = shape.archive {
        archive.configure(&mut config);
    }
    let mut config = config.check(&|_| None).expect("the configuration is good");
    if let Some(archive) = &mut config.audit_archive {
        archive.environment = bucket::credentials();
    }
    let host = machine.start_process();
    world.trace_event(&name, "starts");
    if world.lock().revived.contains_key(&name) {
        return Box::pin(run_revived(world, name, host, config)).await;
    }
    let mut server = match Server::start(host, config).await {
        Ok(server) => server,
        Err(error) => {
            let reason = format!("did not start: {}", describe_with_causes(&error));
            world.lock().ended.push((name, reason));
            return Ok(());
        }
    };
    let metrics = server.metrics().registry();
    world.lock().server_metrics.insert(name.clone(), metrics);
    world
        .lock()
        .servers
        .insert(name.clone(), server.consensus().clone());
    let operator =
        operator::take_orders(world.clone(), name.clone(), server.admin_socket().clone());
    let load = shape.archive.map(|_| {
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
        error = server.wait_for_failure() => error,
        () = operator => unreachable!("an operator never leaves"),
        // Another branch would change the order of polling, and so the history of every seed.
        _ = join_futures(probes, OptionFuture::from(load)) => unreachable!("probes never end"),
        () = people => unreachable!("people never leave"),
    };
    let reason = format!("ended: {}", describe_with_causes(&error));
    world.lock().servers.remove(&name);
    world.lock().ended.push((name, reason));
    Box::pin(server.shutdown(Duration::ZERO)).await;
    // The simulator freezes a host that returns, but this machine must refuse connections.
    std::future::pending().await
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

fn config(name: &str, shape: &RunParameters, join: Option<RawJoin>) -> RawConfig {
    let seconds = |seconds: u64| Some(format!("{seconds}s"));
    RawConfig {
        trust_domain: TRUST_DOMAIN.to_owned(),
        data_dir: "/data".into(),
        keys_dir: Some("/keys".into()),
        name: Some(name.to_owned()),
        listen: RawListen {
            api: Some(format!("0.0.0.0:{API_PORT}")),
            advertise_api: Some(format!("{name}:{API_PORT}")),
            peer: Some(format!("0.0.0.0:{PEER_PORT}")),
            advertise_peer: Some(format!("{name}:{PEER_PORT}")),
            admin_socket: Some("/run/admin.sock".into()),
            ..RawListen::default()
        },
        ttl: RawTtl {
            ca: seconds(shape.ca_ttl_seconds),
            x509_svid: seconds(shape.svid_ttl_seconds),
            jwt_svid: None,
            agent_svid: shape.agent_ttl_seconds.and_then(seconds),
        },
        settings: RawSettings {
            pq: shape.hybrid.then(|| "hybrid".to_owned()),
            ..RawSettings::default()
        },
        join,
        federation: RawFederation {
            listen: shape
                .partner
                .then(|| format!("0.0.0.0:{BUNDLE_ENDPOINT_PORT}")),
            url: shape
                .partner
                .then(|| format!("https://{name}:{BUNDLE_ENDPOINT_PORT}")),
            ..RawFederation::default()
        },
        audit: ca_server::config::RawAudit {
            file: vec![RawSinkFile {
                path: SINK_PATH.into(),
                ..RawSinkFile::default()
            }],
            ..ca_server::config::RawAudit::default()
        },
        raft: RawRaft {
            snapshot_entries: Some(shape.snapshot_entries),
            ..RawRaft::default()
        },
        ..RawConfig::default()
    }
}
