//! A node agent on a simulated machine, with workloads beside it.
//!
//! It runs the product's agent. Only the process information (`/proc`) is simulated, as are the
//! processes themselves.
//!
//! `run` starts and crashes it, and `workload` implements the workloads.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::Host;
use mintmark_runtime::accounts::UserAccount;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::network::Address;
use node_agent::config::AttestationEvidence;
use node_agent::workload::WorkloadAttestors;
use node_agent::workload::executable::Executable;
use node_agent::workload::path_lookup::{Device, ResolvedPath};
use node_agent::workload::procfs::{FileId, OverflowIds, ProcessIds, ProcessInfo};
use node_agent::workload::unix::{UnixAttestor, UnixOptions};
use node_agent::{Agent, Config};
use tokio::time::timeout;

use super::attestor::ServiceAttestor;
use super::consumers::{RETRY_DELAY, broker};
use super::local_faults::{AttestorFault, SharedLocalFaults};
use super::machine::SimMachine;
use super::machine_certificate::{self, CERTIFIED_NODE};
use super::plan::RunParameters;
use super::server::{API_PORT, TRUST_DOMAIN};
use super::token_callers::run_token_caller;
use super::workload;
use super::world::SharedWorld;

/// Processes of a simulated machine: their user is told by their pid.
#[derive(Debug)]
struct SimProc(SharedLocalFaults);

impl SimProc {
    fn query_user_database(&self) -> io::Result<()> {
        match self.0.borrow().attestor {
            Some(AttestorFault::UserDatabase) => {
                Err(io::Error::other("the user database is unavailable"))
            }
            _ => Ok(()),
        }
    }
}

/// The name prefix of the agent machines that race for one token.
pub const RACER_PREFIX: &str = "racer-";
/// First user id of workloads.
pub const UID_BASE: u32 = 1_000;
/// Pids of one user's processes: `uid * PIDS_PER_UID + n`.
pub const PIDS_PER_UID: u32 = 1_000;

impl ProcessInfo for SimProc {
    fn ids(&self, pid: u32) -> io::Result<ProcessIds> {
        let uid = pid / PIDS_PER_UID;
        Ok(ProcessIds {
            uid,
            gid: uid,
            groups: vec![uid],
        })
    }

    fn started_at(&self, _pid: u32) -> io::Result<u64> {
        Ok(0)
    }

    fn overflow_ids(&self) -> io::Result<OverflowIds> {
        Ok(OverflowIds::default())
    }

    fn executable(&self, _pid: u32) -> io::Result<Executable> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn resolve_path(&self, _path: &Path, _device: Device) -> io::Result<ResolvedPath> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn executable_id(&self, _pid: u32) -> io::Result<FileId> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn open_executable(&self, _pid: u32) -> io::Result<Box<dyn Read + Send>> {
        Err(io::ErrorKind::PermissionDenied.into())
    }

    fn user(&self, uid: u32) -> io::Result<Option<UserAccount>> {
        self.query_user_database()?;
        Ok(Some(UserAccount {
            name: format!("user-{uid}"),
            uid,
            gid: uid,
        }))
    }

    fn group_names(&self, gids: &[u32]) -> io::Result<BTreeMap<u32, String>> {
        self.query_user_database()?;
        Ok(gids
            .iter()
            .map(|gid| (*gid, format!("user-{gid}")))
            .collect())
    }
}

fn agent_config(
    name: &str,
    shape: &RunParameters,
    evidence: AttestationEvidence,
    pin: [u8; 32],
) -> Config {
    let domain = TrustDomain::parse(TRUST_DOMAIN).expect("a good name");
    let servers = (1..=shape.servers)
        .map(|n| Address::new(&format!("server-{n}"), API_PORT).expect("a good address"))
        .collect();
    let mut config = Config::in_dir(domain, servers, Path::new("/agent"));
    config.evidence = evidence;
    config.trust_domain_key = Some(pin);
    config.broker = shape.has_brokers().then(|| broker::options(name));
    config.workload.unix = UnixOptions {
        discover_path: false,
        hash_size_max: None,
    };
    config
}

fn attestors(machine: &SimMachine, host: &Host, options: UnixOptions) -> WorkloadAttestors {
    let attestor = UnixAttestor::new(
        Arc::clone(&host.disk),
        Arc::new(SimProc(machine.local_faults().clone())),
        options,
    );
    let services = ServiceAttestor(machine.local_faults().clone());
    WorkloadAttestors::new(vec![Box::new(attestor), Box::new(services)])
}

/// One life of an agent.
pub async fn run_agent(world: SharedWorld, name: String, shape: RunParameters) -> turmoil::Result {
    world.record_process_start(&name);
    world.lock().oracle.record_machine_end(&name);
    let is_history = shape.history.is_some();
    let is_certified = is_history && name == CERTIFIED_NODE;
    let (evidence, pin) = world
        .wait_for(|inner| {
            let evidence = if is_certified {
                machine_certificate::evidence()
            } else {
                AttestationEvidence::JoinToken(inner.agent_tokens.get(&name)?.clone())
            };
            // In a history, a pin changes only when the operator is told to change it.
            let configured = inner.agent_pins.get(&name).filter(|_| is_history);
            let pin = configured.copied().or(inner.oracle.pin)?;
            inner.agent_pins.insert(name.clone(), pin);
            Some((evidence, pin))
        })
        .await;
    let machine = world.machine(&name);
    let host = machine.start_process();
    let config = agent_config(&name, &shape, evidence, pin);
    let workloads = attestors(&machine, &host, config.workload.unix);
    let socket = config.socket_path.clone();
    world.trace_event(&name, "starts");
    let at = world.time.elapsed();
    if !is_history || !is_certified && machine.start_count() == 1 {
        world.lock().oracle.record_attestation_start(at, &name);
    }
    let mut agent = match Agent::start_with_attestors(host.clone(), config, workloads).await {
        Ok(agent) => agent,
        Err(error) => {
            let reason = format!("did not start: {}", describe_with_causes(&error));
            world.lock().ended.push((name, reason));
            return Ok(());
        }
    };
    {
        let mut inner = world.lock();
        inner.agents.insert(name.clone(), agent.watch_state());
        inner
            .kept
            .insert(name.clone(), agent.watch_saved_cache_position());
    }
    start_workloads(&world, &name, &host, &socket, &shape);
    let error = loop {
        if let Ok(error) = timeout(Duration::from_secs(1), agent.wait_for_failure()).await {
            break error;
        }
        let errors = &mut world.lock().agent_errors;
        match agent.server_refusal_message() {
            Some(refusal) => errors.insert(name.clone(), refusal),
            None => errors.remove(&name),
        };
    };
    agent.stop().await;
    world.lock().agents.remove(&name);
    let reason = format!("ended: {}", describe_with_causes(&error));
    world.lock().ended.push((name, reason));
    // The simulator stops the machine's tasks on return, and consumers have yet to read their last messages.
    tokio::time::sleep(2 * RETRY_DELAY).await;
    Ok(())
}

fn start_workloads(
    world: &SharedWorld,
    name: &str,
    host: &Host,
    socket: &Path,
    shape: &RunParameters,
) {
    let users = if name.starts_with(RACER_PREFIX) {
        0
    } else {
        shape.workloads
    };
    for user in 0..users {
        let life = workload::run_workload(
            world.clone(),
            name.to_owned(),
            host.clone(),
            socket.to_owned(),
            user,
            shape.clone(),
        );
        tokio::task::spawn_local(life);
    }
    if shape.history.is_some() {
        tokio::task::spawn_local(run_token_caller(
            world.clone(),
            name.to_owned(),
            socket.to_owned(),
        ));
    }
}
