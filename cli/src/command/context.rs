//! `mintmark context`: manages named clusters and selects the default one.

use std::sync::Arc;

use clap::{Args, Subcommand};
use mintmark_identity::cluster_trust::ClusterAuthorities;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use node_agent::statement::VerifiedStatement;
use serde::Serialize;

use super::backup::parse_pin;
use crate::connect::send_request;
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::invitation::Invitation;
use crate::output::{TableRow, print_note};
use crate::remote::contexts::{ClusterContext, ContextName, Contexts, LOCAL_CONTEXT};
use crate::remote::{RemoteCluster, trust};

/// Subcommands of `mintmark context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Authenticate a cluster's servers and save the cluster as a named context.
    #[command(after_help = "\
On a server, `mintmark context invite` prints the whole line, with the trust domain and the pin of its key. Without a pin, the
servers have to show an SVID that the trust bundle of your own identity verifies. Their pin is remembered from then on.

Example:
  mintmark context add prod --server ca1.example.org --identity ./ops-tls --use")]
    Add(AddArgs),
    /// Set the default context.
    #[command(after_help = "\
Examples:
  mintmark context use prod
  mintmark context use local        the private socket of this machine's server")]
    Use {
        /// Context name.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// List contexts.
    #[command(after_help = "Example:\n  mintmark context list")]
    List,
    /// Remove a context and its saved sign-in session.
    #[command(after_help = "Example:\n  mintmark context remove prod")]
    Remove {
        /// Context name.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Print a command that lets a colleague add this cluster. It contains no secrets.
    #[command(after_help = "Example:\n  mintmark context invite")]
    Invite {
        /// Context name to use in the printed command (default: the trust domain name).
        #[arg(long, value_name = "NAME")]
        name: Option<String>,
    },
}

/// Arguments of `mintmark context add`. The servers and the identity come from global flags.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Context name.
    #[arg(value_name = "NAME")]
    name: String,
    /// Trust domain name.
    #[arg(long, value_name = "NAME", requires = "pin")]
    trust_domain: Option<TrustDomain>,
    /// Hash of the trust domain key, as shown by `mintmark cluster status`.
    #[arg(long, value_name = "HEX", value_parser = parse_pin, requires = "trust_domain")]
    pin: Option<TrustDomainKeyPin>,
    /// Make this the default context.
    #[arg(long = "use")]
    make_current: bool,
}

#[derive(Serialize)]
struct ContextDocument {
    name: String,
    current: bool,
    servers: Vec<String>,
    trust_domain: String,
    pin: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    identity: Option<String>,
}

impl ContextDocument {
    fn new(name: &ContextName, cluster: &ClusterContext, contexts: &Contexts) -> Self {
        let identity = cluster.identity.as_ref();
        Self {
            name: name.as_str().to_owned(),
            current: contexts.current().as_ref() == Some(name),
            servers: cluster.servers.iter().map(ToString::to_string).collect(),
            trust_domain: cluster.trust_domain.to_string(),
            pin: hex::encode(cluster.pin),
            identity: identity.map(|path| path.display().to_string()),
        }
    }
}

impl TableRow for ContextDocument {
    fn column_titles(wide: bool) -> Vec<&'static str> {
        let mut titles = vec!["NAME", "CURRENT", "TRUST DOMAIN", "SERVERS"];
        if wide {
            titles.extend(["IDENTITY", "PIN"]);
        }
        titles
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let current = if self.current { "yes" } else { "" };
        let mut cells = vec![
            self.name.clone(),
            current.to_owned(),
            self.trust_domain.clone(),
            self.servers.join(","),
        ];
        if wide {
            cells.extend([self.identity.clone().unwrap_or_default(), self.pin.clone()]);
        }
        cells
    }
}

pub async fn run(command: ContextCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ContextCommand::Add(args) => add(args, context).await,
        ContextCommand::Use { name } => {
            let contexts = Contexts::require_for_user(&context.host)?;
            if name == LOCAL_CONTEXT {
                contexts.make_current(None)?;
                return tell_current(LOCAL_CONTEXT, context);
            }
            let name = ContextName::parse(&name)?;
            contexts.get(&name)?;
            contexts.make_current(Some(&name))?;
            tell_current(name.as_str(), context)
        }
        ContextCommand::List => {
            let contexts = Contexts::require_for_user(&context.host)?;
            let mut documents = Vec::new();
            for name in contexts.names() {
                let cluster = contexts.get(&name)?;
                documents.push(ContextDocument::new(&name, &cluster, &contexts));
            }
            context.output.print_list(&documents, "contexts")
        }
        ContextCommand::Remove { name } => {
            let contexts = Contexts::require_for_user(&context.host)?;
            let name = ContextName::parse(&name)?;
            contexts.get(&name)?;
            if contexts.current().as_ref() == Some(&name) {
                contexts.make_current(None)?;
            }
            contexts.remove(&name)?;
            #[derive(Serialize)]
            struct Removed<'a> {
                removed: &'a str,
            }
            let removed = name.as_str();
            let fields = [("removed", removed.to_owned())];
            context.output.print_item(&Removed { removed }, &fields)
        }
        ContextCommand::Invite { name } => invite(name, context).await,
    }
}

fn tell_current(current: &str, context: &Context) -> Result<(), Failure> {
    #[derive(Serialize)]
    struct Current<'a> {
        current: &'a str,
    }
    let fields = [("current", current.to_owned())];
    context.output.print_item(&Current { current }, &fields)
}

async fn add(args: AddArgs, context: &Context) -> Result<(), Failure> {
    let (connect, host) = (&context.args, &context.host);
    let name = ContextName::parse(&args.name)?;
    let contexts = Contexts::require_for_user(host)?;
    let given = RemoteCluster::from_addresses(connect)?.ok_or_else(|| {
        let what = "no server of the cluster is named";
        Failure::new("MM-3621", Exit::Usage, what).with_next_step(
            "add --server HOST:PORT; on a server, `mintmark context invite` prints the whole line",
        )
    })?;
    let (trust_domain, statement) = match (args.trust_domain, args.pin) {
        (Some(trust_domain), Some(pin)) => {
            let asked = trust::BundleStatementRequest {
                servers: &given.servers,
                trust_domain: &trust_domain,
                pin,
                min_position: (0, 0),
            };
            let statement = asked.send(host).await?;
            (trust_domain, statement)
        }
        _ => recognised(&given, context).await?,
    };
    let identity = connect.identity.as_ref();
    let identity = identity.filter(|path| !path.as_os_str().is_empty());
    let cluster = ClusterContext {
        servers: given.servers,
        trust_domain,
        pin: statement.pin,
        // Store an absolute path so that it works from any directory.
        identity: identity.map(|path| match path.to_str() {
            Some(id) if id.starts_with("spiffe://") => path.clone(),
            _ => std::path::absolute(path).unwrap_or_else(|_| path.clone()),
        }),
    };
    contexts.put(&name, &cluster)?;
    trust::save_trust(&contexts, &name, &statement, context.now())?;
    if args.make_current {
        contexts.make_current(Some(&name))?;
    }
    let document = ContextDocument::new(&name, &cluster, &contexts);
    let mut fields = vec![
        ("context", document.name.clone()),
        ("trust domain", document.trust_domain.clone()),
        ("servers", document.servers.join("\n")),
        (
            "pin",
            format!("{}, which the servers have shown", document.pin),
        ),
    ];
    fields.extend(document.identity.clone().map(|from| ("identity", from)));
    context.output.print_item(&document, &fields)?;
    if !document.current && !context.output.is_machine_readable() {
        let name = &document.name;
        print_note(&format!(
            "\nTo send commands there: `--context {name}`, or for all of them `mintmark context use {name}`"
        ));
    }
    Ok(())
}

/// Identifies the cluster by authenticating its servers with the bundle of the user's own identity.
async fn recognised(
    given: &RemoteCluster,
    context: &Context,
) -> Result<(TrustDomain, VerifiedStatement), Failure> {
    let (connect, host) = (&context.args, &context.host);
    let own = given.identity(connect, host).await;
    let (own, bundle) = own.map_err(|failure| {
        let what = "the cluster cannot be recognised without a pin";
        Failure::new("MM-3622", Exit::Usage, what)
            .with_reason(failure.reason())
            .with_next_step(
                "on a server, run `mintmark context invite`, and paste the line that it prints",
            )
    })?;
    let trust_domain = bundle.trust_domain.clone();
    let trust = Arc::new(ClusterAuthorities::trusting_whole_bundle(bundle));
    let channel = given
        .connect_with_authorities(Some(&own), &trust, host)
        .await?;
    let statement = trust::fetch_unpinned_statement(channel, &trust_domain, host).await?;
    Ok((trust_domain, statement))
}

async fn invite(name: Option<String>, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel);
    let asked = client.get_status(wire::GetStatusRequest {});
    let invitation = Invitation::from_status(&send_request("get the status", asked).await?);
    let name = name.unwrap_or_else(|| invitation.trust_domain.clone());
    let name = ContextName::parse(&name)?;
    #[derive(Serialize)]
    struct Line {
        command: String,
    }
    let command = invitation.for_operator(name.as_str());
    if context.output.is_machine_readable() {
        return context.output.print_structured(&Line { command });
    }
    context.output.print_raw(&command)
}
