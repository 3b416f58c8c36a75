//! The clients beside each server that establish whether it issues, and what `doctor` reports on it.
//!
//! They send nothing while the server is known to issue and no outage is due to be reported.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::connect::ConnectArgs;
use mintmark_doctor::check_cluster;
use mintmark_doctor::checks::agents::NO_AGENTS;
use mintmark_doctor::finding::{Finding, Severity};
use mintmark_identity::tls::unverified_client::unverified_client_config;
use mintmark_proto::istio::auth::IstioCertificateRequest;
use mintmark_proto::istio::auth::istio_certificate_service_client::IstioCertificateServiceClient;
use mintmark_proto::spire::svid::MintX509svidRequest;
use mintmark_proto::spire::svid::svid_client::SvidClient;
use mintmark_runtime::Host;
use mintmark_runtime::grpc::{ChannelOptions, DialTarget, create_channel};
use mintmark_runtime::network::Address;
use rcgen::{CertificateParams, KeyPair, SanType};
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

use super::operator::ANSWER_WAIT_MAX;
use super::server::{API_PORT, TRUST_DOMAIN};
use super::world::SharedWorld;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The interval between requests to a server that a fault may affect.
const IMPAIRED_INTERVAL: Duration = Duration::from_secs(3);
/// Findings about the test machine, or about chores that the simulated operators neglect. They neither report an
/// outage nor clear on recovery.
const STANDING_FINDINGS: [&str; 5] = ["open-files", "backup", "servers", "tainted", "pins"];

/// The warnings and critical findings of one run of `doctor`.
#[derive(Debug, Clone)]
pub struct DoctorReport {
    pub started_at: Duration,
    pub finished_at: Duration,
    pub findings: Vec<Finding>,
}

/// Runs for as long as the server does.
pub async fn run_probes(world: &SharedWorld, name: &str, host: Host, admin_socket: PathBuf) {
    let sockets = Arc::new(world.machine(name).sockets());
    let admin = create_channel(
        sockets,
        DialTarget::Unix(admin_socket),
        ChannelOptions::default(),
    );
    tokio::join!(
        mint(world, name, admin.clone()),
        retry_as_proxy(world, name, &host),
        run_doctor(world, name, &host, admin)
    );
}

async fn mint(world: &SharedWorld, name: &str, admin: Channel) {
    let mut params = CertificateParams::default();
    let id = format!("spiffe://{TRUST_DOMAIN}/probe");
    params.subject_alt_names = vec![SanType::URI(id.try_into().unwrap())];
    let csr = params
        .serialize_request(&KeyPair::generate().unwrap())
        .unwrap();
    let request = MintX509svidRequest {
        csr: csr.der().to_vec(),
        ttl: 0,
    };
    let (mut client, mut checked_at) = (SvidClient::new(admin), world.time.elapsed());
    loop {
        sleep(POLL_INTERVAL).await;
        let now = world.time.elapsed();
        match world.lock().truth.servers.get(name) {
            Some(server) if server.issuing_since.is_some() => {
                checked_at = now;
                continue;
            }
            Some(server)
                if server.unimpaired_since.is_some() || now >= checked_at + IMPAIRED_INTERVAL =>
            {
                checked_at = now
            }
            _ => continue,
        }
        let result = timeout(ANSWER_WAIT_MAX, client.mint_x509svid(request.clone())).await;
        let has_issued = matches!(result, Ok(Ok(_)));
        world.trace_event(
            name,
            if has_issued {
                "issues"
            } else {
                "does not issue"
            },
        );
        match world.lock().truth.servers.get_mut(name) {
            Some(server) if has_issued => server.record_issuance(now, world.time.elapsed()),
            Some(server) => server.record_failure(now),
            None => {}
        }
    }
}

/// Like ztunnel, retries Istio's CA API on one connection until the server closes it. There is no Kubernetes cluster,
/// so the service is disabled and only the connection is observed.
async fn retry_as_proxy(world: &SharedWorld, name: &str, host: &Host) {
    let connected_at = Arc::new(Mutex::new(Duration::ZERO));
    let (recorded, time) = (Arc::clone(&connected_at), world.time.clone());
    let options = ChannelOptions {
        on_connected: Some(Arc::new(move |_| {
            *recorded.lock().unwrap() = time.elapsed()
        })),
        ..ChannelOptions::default()
    };
    let tls = unverified_client_config(Arc::clone(&host.clock)).unwrap();
    let target = DialTarget::tcp(Address::new(name, API_PORT).unwrap(), Some(tls));
    let mut client = IstioCertificateServiceClient::new(create_channel(
        Arc::clone(&host.network),
        target,
        options,
    ));
    loop {
        sleep(IMPAIRED_INTERVAL).await;
        if world
            .lock()
            .truth
            .servers
            .get(name)
            .is_none_or(|server| server.outage.is_none())
        {
            continue;
        }
        let result = client
            .create_certificate(IstioCertificateRequest::default())
            .await;
        if result.is_err_and(|status| status.code() == Code::Unimplemented)
            && let Some(server) = world.lock().truth.servers.get_mut(name)
            && let Some(outage) = server.outage
        {
            let since = outage.since.max(*connected_at.lock().unwrap());
            server.proxy_kept_for = outage.confirmed_at.saturating_sub(since);
        }
    }
}

async fn run_doctor(world: &SharedWorld, name: &str, host: &Host, admin: Channel) {
    let context = Context::new(
        host.clone(),
        Output::new(OutputFormat::Table),
        ConnectArgs::default(),
    );
    let mut started_at = Duration::ZERO;
    loop {
        sleep(POLL_INTERVAL).await;
        let now = world.time.elapsed();
        let is_due = {
            let world = world.lock();
            let mut times = world
                .truth
                .outages()
                .map(|(_, outage)| outage.due_at)
                .chain(world.doctor_requested_at);
            world.truth.servers.contains_key(name)
                && times.any(|due_at| started_at < due_at && due_at <= now)
        };
        if !is_due {
            continue;
        }
        started_at = now;
        let servers = world.lock().truth.servers.len() as u64;
        world.lock().unseal_checks += servers;
        let mut findings = check_cluster(admin.clone(), None, &context).await;
        findings.retain(|one| {
            // One offline node is named, but is no warning, because it may have been retired.
            let threshold = if one.id == "agents" && one.what != NO_AGENTS {
                Severity::Info
            } else {
                Severity::Warning
            };
            one.severity >= threshold && !STANDING_FINDINGS.contains(&one.id)
        });
        let ids: Vec<&str> = findings.iter().map(|one| one.id).collect();
        world.trace_event(name, &format!("doctor finds {ids:?}"));
        let report = DoctorReport {
            started_at,
            finished_at: world.time.elapsed(),
            findings,
        };
        world
            .lock()
            .oracle
            .doctor_reports
            .insert(name.to_owned(), report);
    }
}
