//! `mintmark agent init`: installs and starts an agent, using either an attestor or the join command printed by a
//! server.
//!
//! An existing configuration is left unchanged, except that the pin is updated if the trust domain key has been
//! rotated. Flags that conflict with the configuration are reported. The token file is updated if the agent still needs
//! to join or rejoin.

use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::daemon_role::DaemonRole;
use mintmark_cli_common::output::print_error;
use mintmark_cli_common::{join_token, record};
use mintmark_client::LocalBoxFuture;
use mintmark_client::connect::{parse_address_flag, send_request, socket_channel};
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::installation::{DaemonPaths, Installation};
use mintmark_client::notice::print_note;
use mintmark_identity::node_attestors::{AttestorInfo, AttestorKind};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::mintmark::agentadmin::v1::agent_admin_client::AgentAdminClient;
use mintmark_proto::mintmark::agentadmin::v1::{GetStatusRequest, Status};
use mintmark_runtime::config::parse_file_content;
use node_agent::config::AttestationEvidence;
use serde::Serialize;

use crate::daemon::{self, RunArgs};
use crate::daemon_state::start_over_advice;
use crate::init::server_config_file::{rewrite_config, write_config};
use crate::service::{RunMode, SetupArgs, StartingDaemon, check_pin, prepare_manual_start};

/// Arguments of `mintmark agent init`.
#[derive(Debug, Args)]
pub struct InitArgs {
    /// Comma-separated server addresses. The agent discovers the remaining servers.
    // Shadows the global flag of the same name.
    #[arg(
        id = "server",
        long = "server",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        required = true
    )]
    servers: Vec<String>,
    /// Trust domain name.
    #[arg(long, value_name = "NAME")]
    trust_domain: String,
    /// Read the join token from a file, or - for standard input.
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
    /// Join token, for scripts. It is visible to other local users while the command runs.
    #[arg(long)]
    token: Option<String>,
    /// Name of this node's Kubernetes cluster, as configured on the servers. The agent attests with its pod's service
    /// account token instead of a join token.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["token", "token_file"])]
    k8s_cluster: Option<String>,
    /// Attest with the machine's own identity instead of a join token. The command then contains no secret, and is the
    /// same for every machine.
    #[arg(long, value_name = "METHOD", conflicts_with_all = ["token", "token_file", "k8s_cluster"])]
    #[arg(value_parser = attestor_names())]
    attestor: Option<String>,
    /// Set a key in the attestor's configuration table. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE", requires = "attestor", value_parser = parse_option)]
    attestor_option: Vec<(String, toml::Value)>,
    /// Hash of the trust domain key, used to authenticate the servers.
    #[arg(long)]
    pin: String,
    #[command(flatten)]
    setup: SetupArgs,
}

/// Accepts the attestors that do not require any local files. The help lists the clouds first.
fn attestor_names() -> PossibleValuesParser {
    let (clouds, others): (Vec<&AttestorInfo>, _) = AttestorKind::all()
        .map(AttestorKind::info)
        .filter(|info| !info.needs_files)
        .partition(|info| info.is_cloud);
    let all = clouds.iter().chain(&others);
    PossibleValuesParser::new(all.map(|info| PossibleValue::new(info.name).help(info.evidence)))
}

fn parse_option(text: &str) -> Result<(String, toml::Value), &'static str> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    let value = value
        .parse()
        .map_or_else(|_| value.into(), toml::Value::Boolean);
    Ok((key.to_owned(), value))
}

impl InitArgs {
    /// Returns the name of the attestation method, or `None` for join tokens.
    fn method(&self) -> Option<String> {
        let kubernetes = self
            .k8s_cluster
            .as_ref()
            .map(|_| AttestorKind::K8sPsat.name());
        self.attestor.as_deref().or(kubernetes).map(str::to_owned)
    }

    fn attestation_table(&self) -> Option<toml::Table> {
        let mut settings: toml::Table = self.attestor_option.iter().cloned().collect();
        if let Some(cluster) = &self.k8s_cluster {
            settings.insert("cluster".to_owned(), cluster.as_str().into());
        }
        Some([(self.method()?, settings.into())].into_iter().collect())
    }
}

#[derive(Serialize)]
struct AgentFile<'a> {
    trust_domain: String,
    server_addresses: Vec<String>,
    data_dir: PathBuf,
    keys_dir: PathBuf,
    socket_path: PathBuf,
    admin_socket_path: &'a Path,
    #[serde(skip_serializing_if = "Option::is_none")]
    join_token_file: Option<PathBuf>,
    trust_domain_key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cache_key_dir: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    attestation: Option<toml::Table>,
}

/// Runs `mintmark agent init` and returns the exit code.
pub fn run(args: InitArgs, context: &Context) -> LocalBoxFuture<'_, Result<u8, Failure>> {
    Box::pin(async move {
        args.setup.check_root_privileges()?;
        let run_mode = args.setup.run_mode();
        let installation = Installation::new(args.setup.dir.as_deref());
        let paths = installation.agent_paths();
        let is_there = context.host.disk.exists(&paths.config).unwrap_or(false);
        let token = join_token::read_join_token(
            args.token.as_ref(),
            args.token_file.as_deref(),
            !is_there && args.method().is_none(),
            context,
        )?;
        check_pin(args.pin.trim_start_matches("sha256:"))?;
        if is_there {
            keep(&args, &paths, context).await?;
        } else {
            write(&args, &installation, &paths, context)?;
        }
        context.make_directory(&paths.state_dir, 0o700)?;
        if let Some(token) = &token {
            context.write_secret(&paths.state_dir, &paths.join_token_file(), token)?;
        }
        match run_mode {
            RunMode::WriteFilesOnly => {
                prepare_manual_start(DaemonRole::Agent, &paths.config, context).map(|()| 0)
            }
            RunMode::Foreground => {
                let mut serving = Box::pin(daemon::run_agent(
                    RunArgs::new(paths.config.clone()),
                    context,
                ));
                tokio::select! {
                    ended = &mut serving => return ended,
                    reported = Box::pin(start(&args, run_mode, &installation, &paths, context)) => {
                        if let Err(failure) = reported {
                            print_error(&failure.to_string());
                        }
                    }
                }
                serving.await
            }
            RunMode::Systemd | RunMode::Background => {
                start(&args, run_mode, &installation, &paths, context)
                    .await
                    .map(|()| 0)
            }
        }
    })
}

/// Reuses an existing configuration, rejecting one for a different trust domain.
async fn keep(args: &InitArgs, paths: &DaemonPaths, context: &Context) -> Result<(), Failure> {
    let file = paths.config.as_path();
    let config = node_agent::config::load(&*context.host.disk, file).map_err(|error| {
        let error = node_agent::RunError::from(error);
        Failure::from_daemon_error(code::DAEMON_FAILED, &error).with_exit(Exit::Usage)
    })?;
    let (path, there) = (file.display(), config.trust_domain.to_string());
    if there != args.trust_domain {
        let what = format!("{path} already exists, for an agent of {there}");
        return Err(Failure::new(code::ALREADY_CONFIGURED, what)
            .with_reason("nothing was changed")
            .with_next_step(start_over_advice(DaemonRole::Agent, paths, context)));
    }
    let configured = match &config.evidence {
        AttestationEvidence::Method(method) => method.attestor(&context.host).method(),
        _ => AttestorKind::JoinToken.name(),
    };
    if args.method().is_some_and(|method| method != configured) {
        let what = format!("{path} already exists, for an agent that attests with {configured}");
        return Err(Failure::new(code::ALREADY_CONFIGURED, what)
            .with_reason("nothing was changed")
            .with_next_step(start_over_advice(DaemonRole::Agent, paths, context)));
    }
    check_options_match(args, file, context)?;
    let has_token = args.token.is_some() || args.token_file.is_some();
    if has_token && matches!(config.evidence, AttestationEvidence::Method(_)) {
        print_note(&format!(
            "warning: the token is ignored, because {path} configures the agent to attest with {configured}"
        ));
    }
    let port = mintmark_proto::header::DEFAULT_API_PORT;
    let servers = args
        .servers
        .iter()
        .map(|one| parse_address_flag("--server", one, port));
    let servers = servers.collect::<Result<Vec<_>, _>>()?;
    if !servers
        .iter()
        .any(|one| config.server_addresses.contains(one))
    {
        print_note(&format!(
            "warning: --server is ignored, because {path} lists different servers. To change them, edit \
             `server_addresses` in that file, and {}",
            DaemonRole::Agent.restart_command(file)
        ));
    }
    let pin = args.pin.trim_start_matches("sha256:").to_ascii_lowercase();
    let pinned = config.trust_domain_key.map(hex::encode);
    let Some(pinned) = pinned.filter(|pinned| *pinned != pin) else {
        print_note(&format!("{path} already exists and is unchanged"));
        return Ok(());
    };
    let socket = context.host.network.connect_unix(&paths.admin_socket);
    if socket.await.is_ok() {
        let what = "the agent is running, and its configuration pins a different trust-domain key";
        let stop = DaemonRole::Agent.stop_command(file);
        return Err(Failure::new(code::ALREADY_CONFIGURED, what)
            .with_reason("nothing was changed")
            .with_next_step(format!(
                "if the key was replaced or the first pin was wrong: {stop}, then rerun the command"
            )));
    }
    let mut text = context.read_text(file)?;
    if let Some(at) = text.to_ascii_lowercase().find(&pinned) {
        text.replace_range(at..at.saturating_add(pinned.len()), &pin);
    }
    rewrite_config(file, &text, context)?;
    print_note(&format!(
        "{path} now pins the new trust-domain key; the rest is unchanged"
    ));
    Ok(())
}

/// Rejects attestor options that are not in the existing configuration file, since the agent would otherwise attest
/// with the old settings.
fn check_options_match(args: &InitArgs, file: &Path, context: &Context) -> Result<(), Failure> {
    let (Some(method), Some(table)) = (args.method(), args.attestation_table()) else {
        return Ok(());
    };
    let config: serde_json::Value =
        parse_file_content(&context.read(file)?, file).unwrap_or_default();
    let given = table
        .get(&method)
        .and_then(toml::Value::as_table)
        .into_iter()
        .flatten();
    let differences = given.filter_map(|(key, value)| {
        let wanted = serde_json::to_value(value).ok()?;
        let present = config
            .get("attestation")
            .and_then(|all| all.get(&method)?.get(key));
        let shown = present.map_or_else(|| "not set".to_owned(), ToString::to_string);
        (present != Some(&wanted))
            .then(|| format!("`attestation.{method}.{key}` is {shown}, not {wanted}"))
    });
    let differences: Vec<String> = differences.collect();
    if differences.is_empty() {
        return Ok(());
    }
    let what = format!(
        "{} already exists with different attestor settings",
        file.display()
    );
    Err(Failure::new(code::ALREADY_CONFIGURED, what)
        .with_reason(format!("{}; nothing was changed", differences.join("; ")))
        .with_next_step("edit the file, or move it and rerun the command; then restart the agent if it is running"))
}

fn write(
    args: &InitArgs,
    installation: &Installation,
    paths: &DaemonPaths,
    context: &Context,
) -> Result<(), Failure> {
    let trust_domain = TrustDomain::from_id_or_name(&args.trust_domain).map_err(|e| {
        let what = format!("invalid --trust-domain {:?}", args.trust_domain);
        Failure::new(code::SETTING_INVALID, what).with_cause(&e)
    })?;
    let servers = args.servers.iter();
    let servers = servers.map(|one| {
        let port = mintmark_proto::header::DEFAULT_API_PORT;
        Ok(parse_address_flag("--server", one, port)?.to_string())
    });
    let file = AgentFile {
        trust_domain: trust_domain.to_string(),
        server_addresses: servers.collect::<Result<_, Failure>>()?,
        data_dir: paths.data_dir(),
        keys_dir: paths.keys_dir(),
        socket_path: installation.workload_socket(),
        admin_socket_path: &paths.admin_socket,
        join_token_file: args.method().is_none().then(|| paths.join_token_file()),
        trust_domain_key: &args.pin,
        // The default location is writable only by root.
        cache_key_dir: installation.directory().map(|_| paths.keys_dir()),
        attestation: args.attestation_table(),
    };
    if args.attestor.is_some() {
        // Validate before writing, because rerunning the command with corrected arguments would not overwrite an
        // invalid file.
        let text = toml::to_string(&file).unwrap_or_default();
        node_agent::config::parse(text.as_bytes(), &paths.config).map_err(|error| {
            let what = "the arguments do not form a valid configuration";
            Failure::new(code::SETTING_INVALID, what).with_cause(&error)
        })?;
    }
    write_config(&file, paths, context)
}

/// Starts the agent and prints its identity.
async fn start(
    args: &InitArgs,
    run_mode: RunMode,
    installation: &Installation,
    paths: &DaemonPaths,
    context: &Context,
) -> Result<(), Failure> {
    let mut service = StartingDaemon::start(DaemonRole::Agent, run_mode, paths, context).await?;
    service.wait_until_ready(args.setup.wait).await?;
    let mut client = AgentAdminClient::new(socket_channel(&context.host, &paths.admin_socket));
    let status = send_request("query the agent", client.get_status(GetStatusRequest {})).await?;
    // Prefer the node name: the agent ID changes on re-attestation.
    let name = status.node_names.first();
    let next = format!(
        "mintmark entry create --parent-id {} --spiffe-id spiffe://{}/web --selector unix:user:www-data",
        name.unwrap_or(&status.agent_id),
        status.trust_domain
    );
    let socket = format!("unix://{}", installation.workload_socket().display());
    let pid = service.pid();
    context.output.print_record(&record! {
        "id": status.agent_id => label("agent");
        "names": status.node_names => omit_empty;
        _: name.map_or("", String::as_str) => optional_label("permanent name");
        "namesakes": status.namesakes => omit_empty;
        "pid": pid => optional;
        "configuration": paths.config.display().to_string() => label("configuration");
        "workload_socket": socket => label("SPIFFE_ENDPOINT_SOCKET");
        _: next => label("next, on a server");
        _: pid.map(|pid| format!("{pid}; stop it with `kill {pid}`")).unwrap_or_default() => optional_label("process");
    })?;
    warn_about_duplicate_name(&status);
    Ok(())
}

/// Warns that another node has the same name, and explains how to resolve it.
fn warn_about_duplicate_name(status: &Status) {
    let (Some(name), Some(other)) = (status.node_names.first(), status.namesakes.first()) else {
        return;
    };
    let (id, trust_domain) = (&status.agent_id, &status.trust_domain);
    print_note(&format!(
        "\nwarning: another node is also named {name}, so both get the identities of entries with this parent. \
         On a server:\nif this node replaces the other one, run `mintmark agent delete {other}`\notherwise, run \
         `mintmark agent delete {id}`, then `mintmark token create --spiffe-id \
         spiffe://{trust_domain}/node/NAME` with a new name, and run the command that it prints on this node"
    ));
}
