//! `kubectl mintmark`: this binary invoked as `kubectl-mintmark`, for Kubernetes installations.
//!
//! The commands behave like their `mintmark` counterparts, using the admin sockets of the installation's daemons.

mod explain_pod;
mod failing_resources;
mod installation;
mod tunnel;

use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use clap::{Args, Parser, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::kubectl::Kubectl;
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::approval_args::ApprovalArgs;
use mintmark_client::connect::ConnectArgs;
use mintmark_client::failure::Failure;
use mintmark_doctor::finding::{CLUSTER_SUBJECT, Finding, Severity, report_findings};
use mintmark_proto::code;
use mintmark_runtime::host::Host;

use self::explain_pod::ExplainPodArgs;
use self::installation::{ClusterInstallation, DaemonPod};
use self::tunnel::{AGENT_SOCKET, KubectlNetwork, SERVER_SOCKET};
use crate::args::Color;
use crate::command;

/// The binary's name when kubectl runs it.
const PLUGIN: &str = "kubectl-mintmark";

/// Manage pod identities and check the health of Mintmark in a Kubernetes cluster.
#[derive(Debug, Parser)]
#[command(
    name = PLUGIN,
    bin_name = "kubectl mintmark",
    version,
    arg_required_else_help = true,
    after_help = "\
Examples:
  kubectl mintmark explain pod web-0 -n shop       explain a pod's identities
  kubectl mintmark entry list
  kubectl mintmark doctor                          diagnose faults and insecure settings

The plugin requires permission to run `kubectl exec` in the namespace where Mintmark is installed."
)]
pub struct PluginCli {
    #[command(flatten)]
    pub options: PluginOptions,
    #[command(subcommand)]
    command: PluginCommand,
}

/// Flags accepted by every command.
#[derive(Debug, Clone, Args)]
pub struct PluginOptions {
    /// Output format.
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        help_heading = "Output"
    )]
    output: OutputFormat,
    /// Omit table headers.
    #[arg(long, global = true, help_heading = "Output")]
    no_headers: bool,
    /// When to use colour. Setting NO_COLOR disables it.
    #[arg(
        long,
        global = true,
        value_enum,
        default_value_t,
        help_heading = "Output"
    )]
    pub color: Color,
    #[command(flatten)]
    kubectl: Kubectl,
    /// Namespace in which Mintmark is installed (default: discovered automatically).
    #[arg(
        long,
        global = true,
        value_name = "NAMESPACE",
        help_heading = "Cluster"
    )]
    installed_in: Option<String>,
    #[command(flatten)]
    approval: ApprovalArgs,
}

#[derive(Debug, Subcommand)]
enum PluginCommand {
    /// Explain which identities a pod receives, or why it receives none.
    #[command(subcommand)]
    Explain(ExplainCommand),
    /// Register workloads and manage their entries.
    #[command(subcommand)]
    Entry(Box<command::entry::EntryCommand>),
    /// Diagnose faults and insecure settings in the servers and agents.
    Doctor(DoctorArgs),
}

#[derive(Debug, Subcommand)]
enum ExplainCommand {
    /// Explain why a pod does or does not receive an identity.
    #[command(visible_alias = "pods")]
    Pod(ExplainPodArgs),
}

/// Arguments of `kubectl mintmark doctor`.
#[derive(Debug, Args)]
#[command(after_help = "Example:\n  kubectl mintmark doctor --fail-on warning -o json")]
struct DoctorArgs {
    /// Minimum severity that makes the command fail.
    #[arg(long, value_enum, default_value = "critical", value_name = "SEVERITY")]
    fail_on: Severity,
}

/// Returns true if the binary was invoked as the kubectl plugin.
pub fn is_plugin(program: Option<&OsStr>) -> bool {
    let name = program.and_then(|program| Path::new(program).file_name());
    name.is_some_and(|name| name == PLUGIN)
}

/// Runs a command against the installation in the cluster.
pub async fn run(cli: PluginCli) -> Result<u8, Failure> {
    let PluginCli { options, command } = cli;
    let namespace = options.installed_in.as_deref();
    let installation = ClusterInstallation::find(&options.kubectl, namespace).await?;
    let context = |agent| options.context(&installation.server, agent);
    let done = match command {
        PluginCommand::Explain(ExplainCommand::Pod(args)) => {
            let pod = args.fetch_pod(&options.kubectl).await?;
            let agent = installation.agent_on(&pod.spec.node_name);
            explain_pod::run(&args, &pod, agent, &options.kubectl, &context(agent)).await
        }
        PluginCommand::Entry(command) => command::entry::run(*command, &context(None)).await,
        PluginCommand::Doctor(args) => check(&args, &installation, &context(None)).await,
    };
    let next = if installation.server.is_pending {
        let command = installation.server.diagnostic_command();
        format!("the server has not started: see `{command}`")
    } else {
        "check that the pod is running, and that you are allowed to use `kubectl exec` in its namespace".to_owned()
    };
    done.map(|()| 0).map_err(|failure| match failure.code() {
        code::SOCKET_UNREACHABLE => failure.with_next_step(next),
        _ => failure,
    })
}

impl PluginOptions {
    /// Builds a context that connects to the admin sockets of a server and, optionally, an agent.
    fn context(&self, server: &DaemonPod, agent: Option<&DaemonPod>) -> Context {
        let network = KubectlNetwork {
            kubectl: self.kubectl.clone(),
            server: server.clone(),
            agent: agent.cloned(),
        };
        let host = Host {
            network: Arc::new(network),
            ..Host::os()
        };
        let args = ConnectArgs {
            server_socket: Some(SERVER_SOCKET.into()),
            agent_socket: Some(AGENT_SOCKET.into()),
            approval: self.approval.clone(),
            ..ConnectArgs::default()
        };
        let output = Output::new(self.output).with_headers(!self.no_headers);
        Context::new(host, output, args)
    }
}

/// Runs `kubectl mintmark doctor`.
async fn check(
    args: &DoctorArgs,
    installation: &ClusterInstallation,
    context: &Context,
) -> Result<(), Failure> {
    let waiting = installation.pods.iter().filter(|pod| !pod.is_ready);
    let mut findings: Vec<Finding> = waiting.map(not_ready).collect();
    let channel = context.args.connect_server(&context.host).await?;
    let found = mintmark_doctor::check_cluster(channel, None, context).await;
    let server = &installation.server;
    findings.extend(
        found
            .into_iter()
            .map(|finding| advise_on_quorum(finding, installation))
            .map(|finding| advise_for_chart(finding, server)),
    );
    report_findings(findings, args.fail_on, context)
}

fn not_ready(pod: &DaemonPod) -> Finding {
    let (kind, node) = (pod.kind.name(), &pod.node);
    let what = if node.is_empty() {
        format!("the {kind} is not scheduled on a node")
    } else if pod.is_pending {
        format!("the {kind} on node {node} has not started")
    } else {
        format!("the {kind} on node {node} is not ready")
    };
    Finding::new("pods", Severity::Warning, what)
        .about(&pod.name)
        .fix(pod.diagnostic_command())
}

/// Replaces the advice to start servers if the quorum is lost and they have no pods, as after a reinstallation with a
/// lower `servers.count`.
fn advise_on_quorum(finding: Finding, installation: &ClusterInstallation) -> Finding {
    if finding.id != "quorum" || finding.severity != Severity::Critical {
        return finding;
    }
    let DaemonPod {
        namespace, name, ..
    } = &installation.server;
    let Some((stateful_set, _)) = name.rsplit_once('-') else {
        return finding;
    };
    let highest_ordinal = finding
        .targets
        .iter()
        .filter(|member| installation.pods.iter().all(|pod| pod.name != **member))
        .filter_map(|member| {
            member
                .strip_prefix(stateful_set)?
                .strip_prefix('-')?
                .parse::<u16>()
                .ok()
        })
        .max();
    let Some(ordinal) = highest_ordinal else {
        return finding;
    };
    let count = u32::from(ordinal) + 1;
    let fix = format!(
        "set servers.count={count} in the Helm chart values. If it is not lower than that, see \
         `kubectl -n {namespace} describe statefulset {stateful_set}`"
    );
    finding.fix(fix)
}

/// Adapts a finding's advice to a Helm installation. Server commands are rewritten to run from this machine, which
/// assumes that each server is named after its pod.
fn advise_for_chart(finding: Finding, server: &DaemonPod) -> Finding {
    let value = match finding.id {
        "servers" if finding.severity == Severity::Warning => Some("servers.count=3"),
        "backup" if !finding.fix.is_empty() => Some("backupRecipients and backupClaim"),
        _ => None,
    };
    if let Some(value) = value {
        let fix = format!("set {value} in the Helm chart values");
        return Finding { fix, ..finding };
    }
    // A recovery needs stopped servers, which takes several steps with the chart.
    if finding.id == "clock" && !finding.targets.is_empty() {
        return finding.fix("mintmark help runbooks/wrong-clock");
    }
    let Some(command) = &finding.server_command else {
        return finding;
    };
    let pod = match finding.about.as_str() {
        CLUSTER_SUBJECT => server.name.as_str(),
        name => name,
    };
    let fix = format!("kubectl -n {} exec {pod} -- {command}", server.namespace);
    Finding { fix, ..finding }
}

#[cfg(test)]
mod tests {
    use super::installation::DaemonKind;
    use super::*;

    #[test]
    fn only_the_name_that_kubectl_looks_for_makes_the_program_a_plugin() {
        let is = |program: &str| is_plugin(Some(OsStr::new(program)));
        assert!(is("kubectl-mintmark") && is("/usr/local/bin/kubectl-mintmark"));
        assert!(!is("mintmark") && !is("/kubectl-mintmark/mintmark") && !is_plugin(None));
    }

    fn server_pod() -> DaemonPod {
        DaemonPod {
            kind: DaemonKind::Server,
            namespace: "mintmark".to_owned(),
            name: "ca-server-0".to_owned(),
            node: "node".to_owned(),
            is_pending: false,
            is_ready: true,
            csi_driver: None,
        }
    }

    #[test]
    fn a_pending_pod_is_diagnosed_by_its_events() {
        let mut pod = server_pod();
        assert_eq!(not_ready(&pod).fix, "kubectl -n mintmark logs ca-server-0");
        pod.is_pending = true;
        assert_eq!(
            not_ready(&pod).fix,
            "kubectl -n mintmark describe pod ca-server-0"
        );
        pod.node.clear();
        assert_eq!(
            not_ready(&pod).what,
            "the server is not scheduled on a node"
        );
    }

    #[test]
    fn members_without_pods_need_a_higher_server_count() {
        let installation = ClusterInstallation {
            pods: vec![server_pod()],
            server: server_pod(),
        };
        let advise = |stopped: &[&str]| {
            let finding = Finding::new("quorum", Severity::Critical, "").fix("start them");
            advise_on_quorum(finding.with_targets(stopped), &installation).fix
        };
        let fix = advise(&["ca-server-2", "ca-server-1"]);
        assert!(fix.starts_with("set servers.count=3 "), "{fix}");
        assert_eq!(advise(&["ca-server-0", "vm-1"]), "start them");
    }

    #[test]
    fn advice_for_a_server_becomes_a_command_in_its_pod() {
        let server = server_pod();
        let fix = |about: &str| {
            let finding = Finding {
                server_command: Some("mintmark cluster status".to_owned()),
                ..not_ready(&server).about(about)
            };
            advise_for_chart(finding, &server).fix
        };
        let exec = |pod: &str| format!("kubectl -n mintmark exec {pod} -- mintmark cluster status");
        assert_eq!(fix("ca-server-1"), exec("ca-server-1"));
        assert_eq!(fix(CLUSTER_SUBJECT), exec("ca-server-0"));
        let on_a_node = not_ready(&server).fix("timedatectl set-ntp true # on the node");
        assert_eq!(advise_for_chart(on_a_node.clone(), &server), on_a_node);
        let single = Finding::new("servers", Severity::Warning, "");
        let advised = advise_for_chart(single, &server).fix;
        assert!(advised.contains("servers.count=3"), "{advised}");
    }
}
