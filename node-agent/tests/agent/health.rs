//! An agent that cannot serve fails its readiness and health checks until it recovers.

use std::{path::Path, time::Duration};

use node_agent::RunningAgent;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tonic::{Streaming, transport::Channel};
use tonic_health::pb::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    health_client::HealthClient,
};

use crate::{harness::*, network::test_host};

const HOUR: Duration = Duration::from_secs(3_600);

/// The whole answer of an agent's probes to one request.
pub async fn probe(agent: &RunningAgent, path: &str) -> String {
    let address = agent.probes_address().unwrap().parse().unwrap();
    let mut stream = test_host().network.connect(&address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    text
}

/// Waits until the health stream reports `status`.
pub async fn wait_for_health(health: &mut Streaming<HealthCheckResponse>, status: ServingStatus) {
    let waiting = async { while health.message().await.unwrap().unwrap().status() != status {} };
    within(waiting).await;
}

/// A healthy agent with one workload, and its health check streams.
struct Patient {
    bed: Bed,
    agent: RunningAgent,
    sockets: [Streaming<HealthCheckResponse>; 2],
}

impl Patient {
    /// SVIDs live for an hour, but for those that live longer.
    async fn well(own_svid: Duration, workload_svids: Duration) -> Self {
        let mut bed = Bed::new().await;
        bed.config.probes_address = Some("127.0.0.1:0".parse().unwrap());
        bed.world.with(|inner| {
            inner.agent_ttl = own_svid;
            inner.x509_ttl = workload_svids;
        });
        bed.world.put_entry(entry("a", "/a"));
        let agent = bed.start().await;
        wait_state(&agent, |state| state.svids.len() == 1).await;
        let sockets = [
            follow(bed.channel()).await,
            follow(bed.admin_channel()).await,
        ];
        let mut patient = Self {
            bed,
            agent,
            sockets,
        };
        patient.assert_healthy().await;
        patient
    }

    async fn assert_healthy(&mut self) {
        self.assert_reports(ServingStatus::Serving, &[]).await;
    }

    async fn suffers_from(&mut self, causes: &[&str]) {
        self.assert_reports(ServingStatus::NotServing, causes).await;
    }

    async fn assert_reports(&mut self, status: ServingStatus, causes: &[&str]) {
        for socket in &mut self.sockets {
            wait_for_health(socket, status).await;
        }
        let code = if causes.is_empty() { "200" } else { "503" };
        let pending = serde_json::json!(causes).to_string();
        let probe_matches = async {
            loop {
                let ready = probe(&self.agent, "/ready").await;
                if ready.starts_with(&format!("HTTP/1.1 {code}")) && ready.contains(&pending) {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        within(probe_matches).await;
    }
}

async fn follow(channel: Channel) -> Streaming<HealthCheckResponse> {
    let mut client = HealthClient::new(channel);
    let answer = within(client.watch(HealthCheckRequest::default())).await;
    answer.unwrap().into_inner()
}

#[tokio::test(start_paused = true)]
async fn an_agent_whose_socket_was_replaced_is_not_ready() {
    let mut patient = Patient::well(HOUR, HOUR).await;
    let other = patient.bed.dir.path().join("other");
    std::fs::write(&other, "no socket").unwrap();
    let socket: &Path = &patient.bed.socket();
    std::fs::rename(&other, socket).unwrap();
    patient.suffers_from(&["socket"]).await;
    std::fs::remove_file(socket).unwrap();
    patient.assert_healthy().await;
    assert_eq!(ids(&patient.bed.first_x509().await.unwrap()), ["/a"]);
}

#[tokio::test(start_paused = true)]
async fn an_agent_whose_own_svid_has_expired_is_not_ready() {
    let mut patient = Patient::well(HOUR, 20 * HOUR).await;
    patient.bed.stop_server().await;
    patient.bed.clock.advance(2 * HOUR);
    patient.suffers_from(&["own svid"]).await;
    patient.bed.clock.correct();
    patient.bed.restart_server().await;
    patient.assert_healthy().await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_whose_workload_svids_have_expired_is_not_ready_until_a_server_is_back() {
    let mut patient = Patient::well(20 * HOUR, HOUR).await;
    patient.bed.stop_server().await;
    patient.bed.clock.advance(2 * HOUR);
    patient.suffers_from(&["workload svids"]).await;
    patient.bed.restart_server().await;
    patient.assert_healthy().await;
}

#[tokio::test(start_paused = true)]
async fn an_agent_whose_trust_bundle_has_expired_is_not_ready() {
    let mut patient = Patient::well(HOUR, HOUR).await;
    patient.bed.stop_server().await;
    patient.bed.clock.advance(25 * HOUR);
    let all = ["own svid", "trust bundle", "workload svids"];
    patient.suffers_from(&all).await;
    patient.bed.clock.correct();
    patient.bed.restart_server().await;
    patient.assert_healthy().await;
}

#[tokio::test(start_paused = true)]
async fn a_banned_agent_is_not_ready() {
    let mut patient = Patient::well(HOUR, HOUR).await;
    patient.bed.world.with(|inner| inner.banned = true);
    patient.bed.world.wake();
    patient.suffers_from(&["banned", "own svid"]).await;
}
