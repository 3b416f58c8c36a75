//! `mintmark kubernetes`: connects Kubernetes clusters, and assigns identities to them.

mod setup;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::{federated_names, warn_about_unknown_domains};
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource::updated_list;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::scope::Scope;
use mintmark_proto::code;
use mintmark_proto::mintmark::kubernetes::v1 as wire;
use mintmark_proto::mintmark::kubernetes::v1::kubernetes_clusters_client::KubernetesClustersClient;
use mintmark_runtime::network::Address;
use tonic::transport::Channel;

use self::setup::Setup;

type Client = KubernetesClustersClient<Channel>;

/// Subcommands of `mintmark kubernetes`.
#[derive(Debug, Subcommand)]
pub enum KubernetesCommand {
    /// Connect a cluster, and print the commands that install its agents.
    #[command(after_help = "\
Admins of the Kubernetes cluster can obtain any identity within --scope, and none outside it.

Examples:
  mintmark kubernetes create east
  mintmark kubernetes create west --scope /ns/shop --dns-suffix shop.svc.cluster.local")]
    #[command(name = "create", alias = "connect")]
    Connect(Box<ConnectArgs>),
    /// List connected clusters.
    #[command(after_help = "Example:\n  mintmark kubernetes list")]
    List,
    /// Show a connected cluster, and the commands that install its agents.
    #[command(after_help = "Example:\n  mintmark kubernetes show east")]
    Show {
        /// Name of the cluster.
        name: String,
        #[command(flatten)]
        servers: ServerAddresses,
    },
    /// Disconnect a cluster, evict its agents, and delete the entries created from its custom resources.
    #[command(after_help = "Example:\n  mintmark kubernetes delete east")]
    Delete {
        /// Name of the cluster.
        name: String,
    },
    /// Change the settings of a connected cluster, and delete the entries that they no longer allow.
    #[command(mut_arg("replace", |arg| arg.hide(true)), after_help = "\
Unspecified settings are left unchanged. A repeatable flag replaces the whole list. An empty value clears any setting
except the scope and the namespace.

Examples:
  mintmark kubernetes update west --scope /ns/shop --scope /ns/billing
  mintmark kubernetes update west --dns-suffix=")]
    Update(Box<ConnectArgs>),
}

/// Arguments of `mintmark kubernetes create`.
#[derive(Debug, Args)]
pub struct ConnectArgs {
    /// Name of the cluster in agent IDs and selectors: lowercase letters, digits and hyphens.
    name: String,
    /// SPIFFE ID path prefix that the cluster may use. Can be repeated (default: /clusters/NAME).
    #[arg(
        long = "scope",
        alias = "identities",
        value_name = "PATH",
        value_delimiter = ','
    )]
    identities: Vec<Scope>,
    /// Allow this DNS name and its subdomains in certificates. Can be repeated.
    #[arg(long, value_name = "DOMAIN", value_delimiter = ',')]
    dns_suffix: Vec<String>,
    /// Allow custom resources to manage the federation with this trust domain. Can be repeated.
    #[arg(long, value_name = "TRUST_DOMAIN", value_delimiter = ',')]
    federates_with: Vec<String>,
    /// Namespace of the agents (default: mintmark).
    #[arg(long)]
    namespace: Option<String>,
    /// Sign Pod Certificates under this name, such as example.org/spiffe. Requires Kubernetes 1.37.
    #[arg(long, value_name = "NAME")]
    signer_name: Option<String>,
    /// Handle only custom resources of this class (default: resources without a class).
    #[arg(long, value_name = "CLASS")]
    class_name: Option<String>,
    /// DNS domain of the cluster's services (default: cluster.local).
    #[arg(long, value_name = "DOMAIN")]
    cluster_domain: Option<String>,
    /// Replace the settings of a connected cluster, and delete entries that the new settings do not allow.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    servers: ServerAddresses,
}

/// The addresses in the printed Helm command.
#[derive(Debug, Args)]
pub struct ServerAddresses {
    /// Server address for agents to connect to, such as a load balancer. Can be repeated (default: the advertised
    /// addresses).
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', value_parser = Address::parse)]
    server_address: Vec<Address>,
}

impl ConnectArgs {
    fn defaults(&self) -> wire::Cluster {
        wire::Cluster {
            name: self.name.clone(),
            identities: vec![format!("/clusters/{}", self.name)],
            namespace: "mintmark".to_owned(),
            ..wire::Cluster::default()
        }
    }

    /// Overrides the settings of `base` with the flags that were given.
    fn apply_to(&self, base: wire::Cluster) -> wire::Cluster {
        let identities = Vec::from_iter(self.identities.iter().map(Scope::to_string));
        wire::Cluster {
            name: base.name,
            identities: updated_list(&identities, base.identities),
            dns_suffixes: updated_list(&self.dns_suffix, base.dns_suffixes),
            federates_with: updated_list(&self.federates_with, base.federates_with),
            namespace: self.namespace.clone().unwrap_or(base.namespace),
            signer_name: self.signer_name.clone().unwrap_or(base.signer_name),
            class_name: self.class_name.clone().unwrap_or(base.class_name),
            cluster_domain: self.cluster_domain.clone().unwrap_or(base.cluster_domain),
        }
    }
}

fn name_of(info: &wire::ClusterInfo) -> &str {
    info.cluster.as_ref().map_or("", |cluster| &cluster.name)
}

/// Returns the other clusters that can obtain some of this cluster's identities.
fn sharing_clusters<'a>(cluster: &wire::Cluster, all: &'a [wire::ClusterInfo]) -> Vec<&'a str> {
    let scopes = |cluster: &wire::Cluster| -> Vec<Scope> {
        let paths = cluster.identities.iter();
        paths.filter_map(|path| path.parse().ok()).collect()
    };
    let own = scopes(cluster);
    let overlaps = |other: &Scope| {
        own.iter()
            .any(|one| one.contains_scope(other) || other.contains_scope(one))
    };
    let others = all.iter().filter_map(|info| info.cluster.as_ref());
    let others = others.filter(|other| other.name != cluster.name);
    let sharing = others.filter(|other| scopes(other).iter().any(overlaps));
    sharing.map(|other| other.name.as_str()).collect()
}

fn describe(info: &wire::ClusterInfo, all: &[wire::ClusterInfo]) -> Record {
    let cluster = info.cluster.clone().unwrap_or_default();
    let updated = Timestamp::from_unix_millis(info.updated_at_ms).floor_to_second();
    record! {
        "name": cluster.name => column("NAME"), label("name");
        "identities": cluster.identities => column("IDENTITIES"), label("identities");
        "shares_identities_with": sharing_clusters(&cluster, all) => column("SHARED WITH"), label("shared with"), or("-");
        "dns_suffixes": cluster.dns_suffixes => wide("DNS SUFFIXES"), label("DNS suffixes"), or("-");
        "federates_with": cluster.federates_with => optional_label("federates with");
        "namespace": cluster.namespace => wide("NAMESPACE"), label("namespace");
        "signer_name": cluster.signer_name => optional_label("signer name");
        "class_name": cluster.class_name => optional_label("class name");
        "cluster_domain": cluster.cluster_domain => optional_label("cluster domain");
        "agent_count": info.agent_count => column("AGENTS"), label("agents");
        "entry_count": info.entry_count => column("ENTRIES"), label("entries");
        "updated_at": updated.unix_secs() => wide("UPDATED"), label("updated"), text(updated.to_string());
    }
}

impl ServerAddresses {
    fn resolve(&self, listed: &wire::ListClustersResponse) -> Result<Vec<String>, Failure> {
        if !self.server_address.is_empty() {
            return Ok(self.server_address.iter().map(Address::to_string).collect());
        }
        let is_internal = |address: &&String| address.split(['.', ':']).any(|label| label == "svc");
        let Some(internal) = listed.server_addresses.iter().find(is_internal) else {
            return Ok(listed.server_addresses.clone());
        };
        let message =
            format!("the server address {internal} resolves only in its own Kubernetes cluster");
        Err(
            Failure::new(code::ADDRESSES_INTERNAL, message).with_next_step(
                "add --server-address HOST:PORT with the address of the servers' load balancer",
            ),
        )
    }
}

fn print_with_setup(
    context: &Context,
    info: &wire::ClusterInfo,
    listed: &wire::ListClustersResponse,
    servers: &ServerAddresses,
) -> Result<(), Failure> {
    let (output, record) = (context.output, describe(info, &listed.clusters));
    let (Some(cluster), Ok(addresses)) = (&info.cluster, servers.resolve(listed)) else {
        return output.print_record(&record);
    };
    let setup = Setup::new(cluster, &listed.trust_domain, &addresses);
    output.print_record(&record.and(record! {
        "helm_install": setup.helm_install;
        "create_kubeconfig": setup.create_kubeconfig;
    }))?;
    if output.is_machine_readable() {
        Ok(())
    } else {
        output.print_lines(&setup.steps(&cluster.name))
    }
}

async fn list(client: &mut Client) -> Result<wire::ListClustersResponse, Failure> {
    let request = client.list_clusters(wire::ListClustersRequest {});
    send_request("list the Kubernetes clusters", request).await
}

fn find<'a>(
    listed: &'a wire::ListClustersResponse,
    name: &str,
) -> Result<&'a wire::ClusterInfo, Failure> {
    let info = listed.clusters.iter().find(|info| name_of(info) == name);
    info.ok_or_else(|| {
        let message = format!("Kubernetes cluster {name:?} is not connected");
        Failure::new(code::CLUSTER_NOT_FOUND, message)
            .with_next_step("find its name with `mintmark kubernetes list`")
    })
}

async fn connect(
    args: &ConnectArgs,
    base: wire::Cluster,
    mut client: Client,
    context: &Context,
) -> Result<(), Failure> {
    let (cluster, listed) = (Some(args.apply_to(base)), list(&mut client).await?);
    if !args.federates_with.is_empty()
        && let Some(known) =
            federated_names(context.args.connect_server(&context.host).await?).await
    {
        let names = args.federates_with.iter().filter(|name| !name.is_empty());
        warn_about_unknown_domains(names, &known);
    }
    let name = &args.name;
    let info = match listed.clusters.iter().find(|info| name_of(info) == name) {
        Some(known) if known.cluster == cluster => known.clone(),
        Some(_) if !args.replace => {
            let message =
                format!("Kubernetes cluster {name} is already connected with different settings");
            return Err(Failure::new(code::ALREADY_CONNECTED, message).with_next_step(format!(
                "compare with `mintmark kubernetes show {name}`, then add --replace and every option that should remain"
            )));
        }
        known => {
            // Require server addresses only for a new cluster. Narrowing an existing assignment can be urgent and does
            // not need the Helm command.
            if known.is_none() {
                args.servers.resolve(&listed)?;
            }
            let request = wire::ConnectClusterRequest { cluster };
            let call = async |request| client.connect_cluster(request).await;
            send_with_approval(context, "connect the cluster", request, call).await?
        }
    };
    print_with_setup(context, &info, &listed, &args.servers)
}

pub async fn run(command: KubernetesCommand, context: &Context) -> Result<(), Failure> {
    let mut client = Client::new(context.args.connect_server(&context.host).await?);
    match command {
        KubernetesCommand::Connect(args) => connect(&args, args.defaults(), client, context).await,
        KubernetesCommand::Update(mut args) => {
            let listed = list(&mut client).await?;
            let old = find(&listed, &args.name)?.cluster.clone();
            args.replace = true;
            connect(&args, old.unwrap_or_default(), client, context).await
        }
        KubernetesCommand::List => {
            let all = list(&mut client).await?.clusters;
            let records = all.iter().map(|info| describe(info, &all));
            context.output.print_records(records, "connected clusters")
        }
        KubernetesCommand::Show { name, servers } => {
            let listed = list(&mut client).await?;
            print_with_setup(context, find(&listed, &name)?, &listed, &servers)
        }
        KubernetesCommand::Delete { name } => {
            let request = wire::DeleteClusterRequest { name: name.clone() };
            let call = async |request| client.delete_cluster(request).await;
            send_with_approval(context, "delete the cluster", request, call).await?;
            let deleted = record! { "deleted": name => label("deleted"); };
            context.output.print_record(&deleted)
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[test]
    fn service_addresses_are_not_offered_to_another_cluster() {
        let listed = wire::ListClustersResponse {
            server_addresses: vec!["ca-server-0.ca.mintmark.svc:8081".to_owned()],
            ..Default::default()
        };
        let mut servers = ServerAddresses {
            server_address: Vec::new(),
        };
        let failure = servers.resolve(&listed).unwrap_err();
        assert_eq!(failure.code(), code::ADDRESSES_INTERNAL);
        servers.server_address.push("lb.test:443".parse().unwrap());
        assert_eq!(servers.resolve(&listed).unwrap(), ["lb.test:443"]);
    }
}
