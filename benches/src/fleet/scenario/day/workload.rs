//! The process of a pod on a measured node. It has its own user, so that its agent serves it exactly one identity.
//!
//! It prints `ready` when it has its SVID, and after that a line for each failure.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_workload_api::client::Client;
use tokio::process::Command;
use tokio::time::sleep;

use super::mix::JWT_PERIOD;
use crate::fleet::agent_process::workload_endpoint;
use crate::fleet::polling_agent::{JWT_AUDIENCE, JWT_SUFFIX, POLL_INTERVAL};

pub(super) const FIRST_UID: u32 = 70_000;
pub(super) const READY: &str = "ready";
/// SPIRE's emulated agents check their tokens at each poll, so real workloads call as often.
const JWT_CALL_INTERVAL: Duration = POLL_INTERVAL;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Copies this program to `path`, and checks that other users can run it.
pub(super) async fn install(path: &Path) -> Result<()> {
    std::fs::copy("/proc/self/exe", path)?;
    std::fs::set_permissions(path, Permissions::from_mode(0o755))?;
    let trial = command(path, FIRST_UID).arg("--help").output().await.context(
        "cannot start a workload: run as root with a TMPDIR that all users can enter, or pass --measured-agents 0",
    )?;
    ensure!(trial.status.success(), "cannot start a workload: {trial:?}");
    Ok(())
}

pub(super) fn command(program: &Path, uid: u32) -> Command {
    let mut command = Command::new(program);
    command.arg("workload").uid(uid).gid(uid).kill_on_drop(true);
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    command
}

/// Uses the agent in `directory` until the standard input closes, so that the process cannot outlive the generator.
pub fn run(directory: &Path, id: &str) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let working = Box::pin(async {
        let mut was_ready = false;
        loop {
            let outcome = use_agent(directory, id, &mut was_ready).await;
            // At first, the agent may not listen or may not have the entry.
            if was_ready && let Err(error) = outcome {
                print_failure(error);
            }
            sleep(RETRY_DELAY).await;
        }
    });
    runtime.block_on(async {
        let (mut input, mut sink) = (tokio::io::stdin(), tokio::io::sink());
        tokio::select! {
            () = working => {}
            _ = tokio::io::copy(&mut input, &mut sink) => {}
        }
    });
    Ok(())
}

fn print_failure(error: anyhow::Error) {
    let message = format!("{error:#}").replace('\n', " ");
    println!("{message}");
}

async fn use_agent(directory: &Path, id: &str, was_ready: &mut bool) -> Result<()> {
    let mut client = connect(directory).await?;
    let mut stream = client.watch_x509().await?;
    // The agent may still serve the identity of the pod that this one replaces.
    loop {
        let identities = stream.next().await?.identities;
        if identities.iter().any(|one| one.spiffe_id.as_str() == id) {
            break;
        }
    }
    println!("{READY}");
    *was_ready = true;
    let mut calling = Box::pin(use_jwt_svids(
        directory,
        id,
        Some(client),
        JWT_CALL_INTERVAL,
        print_failure,
    ));
    loop {
        tokio::select! {
            update = stream.next() => { update?; }
            () = &mut calling, if id.ends_with(JWT_SUFFIX) => return Ok(()),
        }
    }
}

async fn connect(directory: &Path) -> Result<Client> {
    let endpoint = workload_endpoint(directory)?;
    Ok(Box::pin(Client::connect(&endpoint)).await?)
}

/// Fetches a JWT-SVID at each interval, and never returns. Without a `client`, each call opens a connection.
pub(super) async fn use_jwt_svids(
    directory: &Path,
    id: &str,
    client: Option<Client>,
    interval: Duration,
    record_failure: impl Fn(anyhow::Error),
) {
    // Otherwise the pods of a node would always share a commit.
    sleep(JWT_PERIOD.mul_f64(rand::random())).await;
    loop {
        if let Err(error) = Box::pin(fetch_jwt(directory, id, client.clone())).await {
            record_failure(error);
        }
        sleep(interval).await;
    }
}

async fn fetch_jwt(directory: &Path, id: &str, client: Option<Client>) -> Result<()> {
    let mut client = match client {
        Some(client) => client,
        None => connect(directory).await?,
    };
    let (audience, id) = ([JWT_AUDIENCE.to_owned()], SpiffeId::parse(id)?);
    client.fetch_jwt(&audience, Some(&id)).await?;
    Ok(())
}
