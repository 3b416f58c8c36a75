//! `mintmark dev`: runs a complete local cluster for development and testing.
//!
//! The cluster uses real cryptography, attestation and files, listens only on loopback, and needs neither root nor
//! prompts. The servers and the agent are separate processes with ordinary configuration files. All state is in one
//! directory, which is removed on exit unless it was given with `--dir`.

mod args;
mod banner;
mod bundle_file;
mod children;
mod config;
mod exec;
mod interrupts;
mod ports;
mod relocation;
mod requested_cluster;
mod running;
mod setup;

use std::path::{Path, PathBuf};
use std::time::Duration;

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::OutputFormat;
use mintmark_client::LocalBoxFuture;
use mintmark_client::dev_endpoints::{Endpoints, ServerEndpoint};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::entropy::draw_bytes;
use mintmark_proto::code;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::host::Host;
use mintmark_svid_files::child::{Outcome, Supervisor};
use mintmark_svid_files::temporary::{SHARED_TEMPORARY, parent_directories};
use nix::sys::signal::Signal;

use self::banner::Banner;
use self::bundle_file::BundleFile;
use self::interrupts::Interrupts;
use self::running::{DevWorkload, RunningDaemons};
use crate::dev_cluster::existing_cluster;
use crate::dev_cluster::layout::{
    self, AGENT_NAME, DevClusterSpec, DevDirectory, DevServerSpec, unusable,
};

pub use self::args::DevArgs;

/// How long to wait for the cluster to serve its first SVID.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of times to reassign server ports.
const MOVES_MAX: u32 = 3;

/// Runs `mintmark dev` and returns the exit code. With `--exec`, returns the command's exit code.
pub fn run(args: DevArgs, context: &Context) -> LocalBoxFuture<'_, Result<u8, Failure>> {
    Box::pin(async move {
        let started = tokio::time::Instant::now();
        let (root, is_directory_temporary) = directory(&args, &context.host)?;
        let layout = DevDirectory::new(root)?;
        // Check before changing anything. This is checked again once the directory is locked.
        let disk = &*context.host.disk;
        let is_new = requested_cluster::load_existing_spec(&args, &layout, disk)?.is_none();
        if is_new
            && disk
                .list(layout.root())
                .is_ok_and(|names| !names.is_empty())
        {
            let root = layout.root().display();
            print_note(&format!(
                "{root} is not empty; the cluster's files are created next to the existing ones"
            ));
        }
        let outcome = cluster(&args, &layout, is_directory_temporary, started, context).await;
        if is_directory_temporary {
            let logs_are_wanted = outcome.as_ref().is_err_and(Failure::daemon_logs_may_help);
            remove(layout.root(), logs_are_wanted, &*context.host.disk);
        }
        outcome.map(Outcome::finish)
    })
}

async fn cluster(
    args: &DevArgs,
    layout: &DevDirectory,
    is_directory_temporary: bool,
    started: tokio::time::Instant,
    context: &Context,
) -> Result<Outcome, Failure> {
    let disk = &*context.host.disk;
    // Other users may traverse a temporary directory to reach the workload socket, but not list or modify it.
    let mode = if is_directory_temporary { 0o711 } else { 0o755 };
    disk.create_dir_all(layout.root(), mode)
        .map_err(|e| unusable(layout.root(), &e))?;
    let _held = disk
        .lock_exclusive(&layout.root().join("dev.lock"))
        .map_err(|e| match e.kind() {
            std::io::ErrorKind::WouldBlock => held(layout.root()),
            _ => unusable(layout.root(), &e),
        })?;
    relocation::update_paths(layout, disk)?;
    let mut running = RunningDaemons::default();
    let outcome = start_and_stay(
        args,
        layout,
        is_directory_temporary,
        started,
        &mut running,
        context,
    )
    .await;
    if outcome.as_ref().is_err_and(Failure::daemon_logs_may_help) {
        running.print_log_paths(layout);
    }
    running.stop().await;
    let _ = disk.remove_file(&layout.endpoints_path());
    outcome
}

async fn start_and_stay(
    args: &DevArgs,
    layout: &DevDirectory,
    is_directory_temporary: bool,
    started: tokio::time::Instant,
    running: &mut RunningDaemons,
    context: &Context,
) -> Result<Outcome, Failure> {
    let mut interrupts = Interrupts::listen(args.exec);
    let (plan, ready) = tokio::select! {
        biased;
        up = start(args, layout, running, context) => up?,
        signal = interrupts.wait_for_signal() => return Ok(ended(args, signal)),
    };
    let mut supervisor = args.exec.then(Supervisor::new).transpose()?;
    let endpoints = ready.endpoints(layout, &plan, running);
    layout::write_json(&*context.host.disk, &layout.endpoints_path(), &endpoints)?;
    let elapsed = started.elapsed().as_millis();
    let staying = async {
        if let Some(supervisor) = &mut supervisor {
            let disk = &*context.host.disk;
            return exec::run_command(supervisor, &args.command, layout, &endpoints, disk).await;
        }
        let banner = Banner {
            version: env!("CARGO_PKG_VERSION"),
            endpoints: &endpoints,
            directory: &layout.root().display().to_string(),
            dir_missing_from_path: exec::binary_dir_missing_from_path(),
            is_directory_temporary,
            ready_after_ms: elapsed,
        };
        match context.output.format() {
            OutputFormat::Table | OutputFormat::Wide | OutputFormat::Name => {
                context.output.print_raw(&banner.text())?
            }
            OutputFormat::Json | OutputFormat::Yaml => {
                context.output.print_structured(&endpoints)?
            }
        }
        tokio::select! {
            outcome = running.supervise(layout, &ready, &*context.host.disk) => outcome.map(Outcome::Exited),
            signal = interrupts.wait_for_signal() => Ok(ended(args, signal)),
        }
    };
    let bundle = BundleFile::new(layout, &plan, &context.host);
    tokio::select! {
        outcome = staying => outcome,
        never = bundle.keep_updated(layout.workload_socket()) => match never {},
    }
}

/// Starts the cluster and waits until it serves an SVID.
async fn start(
    args: &DevArgs,
    layout: &DevDirectory,
    running: &mut RunningDaemons,
    context: &Context,
) -> Result<(DevClusterSpec, DevWorkload), Failure> {
    let mut plan = plan(args, layout, &context.host).await?;
    existing_cluster::wait_for_previous_daemons_to_exit(layout, &plan, &context.host).await?;
    let mut moves = 0;
    let ready = async {
        loop {
            let started = setup::start_cluster(args, layout, &plan, running, context).await;
            let disk = &*context.host.disk;
            if started.is_ok() || moves == MOVES_MAX || !running.failed_to_bind(layout, disk) {
                return started;
            }
            // Another process can take a port before the server binds it.
            moves += 1;
            std::mem::take(running).stop().await;
            ports::replace_busy_ports(layout, &mut plan, &context.host).await?;
        }
    };
    let ready = tokio::time::timeout(START_TIMEOUT, ready).await;
    match ready {
        Ok(ready) => Ok((plan, ready?)),
        Err(_) => Err(late(layout, running)),
    }
}

/// Builds the startup timeout error, including what the cluster is waiting for if known.
fn late(layout: &DevDirectory, running: &RunningDaemons) -> Failure {
    let what = "the cluster did not issue an SVID";
    let failure = Failure::new(code::DEV_TIMEOUT, what);
    let limit = format!("not within {} s", START_TIMEOUT.as_secs());
    match running.awaited_external_servers() {
        Some(missing) => failure.with_reason(format!("{limit}: {missing}")).with_next_step(
            "restart them (`mintmark server run --config FILE`), then start this cluster; or create a new one \
             with a different --dir",
        ),
        None => failure.with_reason(limit).with_next_step(format!(
            "see {}",
            layout.root().join(layout::LOGS_DIRECTORY).display()
        )),
    }
}

/// Returns the outcome for a cluster stopped by a signal.
fn ended(args: &DevArgs, signal: Signal) -> Outcome {
    print_note("stopping");
    // Ctrl-C is the normal way to stop a cluster, but a cancelled job has not succeeded.
    if args.exec {
        Outcome::Killed(signal as i32)
    } else {
        Outcome::Exited(0)
    }
}

impl DevWorkload {
    fn endpoints(
        &self,
        layout: &DevDirectory,
        plan: &DevClusterSpec,
        running: &RunningDaemons,
    ) -> Endpoints {
        let pid = |name: &str| running.pid(name).unwrap_or(0);
        Endpoints {
            version: 1,
            trust_domain: plan.trust_domain.clone(),
            workload_socket: format!("unix://{}", layout.workload_socket().display()),
            agent_admin_socket: layout.admin_socket(AGENT_NAME),
            bundle: layout.bundle_path(),
            workload_spiffe_id: self.workload_spiffe_id.clone(),
            node_alias: self.node_alias.clone(),
            agent_pid: pid(AGENT_NAME),
            servers: plan
                .servers
                .iter()
                .map(|server| ServerEndpoint {
                    name: server.name.clone(),
                    api: server.api.clone(),
                    peer: server.peer.clone(),
                    admin_socket: layout.admin_socket(&server.name),
                    http: server.http.clone(),
                    pid: pid(&server.name),
                })
                .collect(),
        }
    }
}

/// Returns the cluster's directory and whether it is temporary.
fn directory(args: &DevArgs, host: &Host) -> Result<(PathBuf, bool), Failure> {
    if let Some(dir) = &args.dir {
        let absolute = std::path::absolute(dir).map_err(|e| unusable(dir, &e))?;
        return Ok((absolute, false));
    }
    let tag = hex::encode(draw_bytes::<8>(&*host.entropy));
    Ok((temporary_directory(parent_directories(), &tag), true))
}

/// Returns a path under the first of `parents` that is suitable for sockets and configuration files. No intermediate
/// directory is used, because the first user to create it would own it and could substitute a different cluster.
fn temporary_directory(parents: Vec<PathBuf>, tag: &str) -> PathBuf {
    let name = format!("mintmark-dev-{tag}");
    let mut roots = parents.into_iter().map(|parent| parent.join(&name));
    let root =
        roots.find(|root| root.to_str().is_some() && DevDirectory::new(root.clone()).is_ok());
    root.unwrap_or_else(|| Path::new(SHARED_TEMPORARY).join(&name))
}

/// Loads the spec from a previous run, or creates a new one.
async fn plan(
    args: &DevArgs,
    layout: &DevDirectory,
    host: &Host,
) -> Result<DevClusterSpec, Failure> {
    if let Some(plan) = requested_cluster::load_existing_spec(args, layout, &*host.disk)? {
        return Ok(plan);
    }
    let trust_domain = match &args.trust_domain {
        Some(name) => name.as_str().to_owned(),
        None => format!(
            "dev.localhost-{}",
            hex::encode(draw_bytes::<3>(&*host.entropy))
        ),
    };
    let count = requested_cluster::server_count(args);
    let mut ports = ports::pick_free_ports(host, count.saturating_mul(4))
        .await?
        .into_iter();
    let mut next = || ports.next().unwrap_or_default();
    let servers = (1..=count)
        .map(|n| DevServerSpec {
            name: format!("server-{n}"),
            api: next(),
            peer: next(),
            http: next(),
            bundle_endpoint: next(),
        })
        .collect();
    let plan = DevClusterSpec {
        version: 1,
        trust_domain,
        servers,
        shape: Some(requested_cluster::cluster_options(args)),
    };
    layout.write_spec(&*host.disk, &plan)?;
    Ok(plan)
}

fn held(path: &Path) -> Failure {
    let what = format!("cannot use {}", path.display());
    Failure::new(code::DEV_DIR_UNUSABLE, what)
        .with_reason("another `mintmark dev` is using it")
        .with_next_step("stop it first, or choose another directory with --dir")
}

/// Removes a directory that this command created, keeping the logs if an error refers to them.
fn remove(root: &Path, keep_logs: bool, disk: &dyn Disk) {
    if !keep_logs {
        let _ = std::fs::remove_dir_all(root);
        return;
    }
    for entry in std::fs::read_dir(root).into_iter().flatten().flatten() {
        let path = entry.path();
        if entry.file_name() == layout::LOGS_DIRECTORY {
            continue;
        }
        let _ = std::fs::remove_dir_all(&path).or_else(|_| disk.remove_file(&path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "tests")]
    fn the_logs_outlive_a_failed_cluster_and_nothing_else_does() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("dev-1");
        let made = || {
            for name in [layout::LOGS_DIRECTORY, "keys", "data"] {
                std::fs::create_dir_all(root.join(name)).unwrap();
                std::fs::File::create_new(root.join(name).join("file")).unwrap();
            }
            std::fs::File::create_new(root.join("dev.json")).unwrap();
        };
        made();
        remove(&root, true, &*Host::os().disk);
        let left: Vec<_> = std::fs::read_dir(&root).unwrap().flatten().collect();
        assert_eq!(left.len(), 1, "{left:?}");
        assert!(root.join(layout::LOGS_DIRECTORY).join("file").exists());
        remove(&root, false, &*Host::os().disk);
        assert!(!root.exists());
    }

    #[test]
    fn a_temporary_cluster_is_directly_in_the_first_directory_that_can_hold_it() {
        use std::os::unix::ffi::OsStrExt as _;

        let too_long = Path::new("/").join("x".repeat(100));
        let not_text = PathBuf::from(std::ffi::OsStr::from_bytes(b"/\xff"));
        let ours = PathBuf::from("/run/user/7");
        let root = temporary_directory(vec![too_long, not_text, ours.clone()], "00ff");
        assert_eq!(root.parent(), Some(&*ours));
        let root = temporary_directory(Vec::new(), "00ff");
        assert_eq!(root.parent(), Some(Path::new("/tmp")));
    }
}
