//! `mintmark context`: manages named clusters and selects the default one.

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::invitation::Invitation;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_client::remote::contexts::{ClusterContext, ContextName, Contexts, LOCAL_CONTEXT};
use mintmark_client::remote::identity::IdentitySource;
use mintmark_client::remote::{RemoteCluster, trust};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::statement::VerifiedStatement;

/// Subcommands of `mintmark context`.
#[derive(Debug, Subcommand)]
pub enum ContextCommand {
    /// Authenticate a cluster's servers and save the cluster as a named context.
    #[command(after_help = "\
Run `mintmark context invite` on a server to print this command with the trust domain and its pin. Without --pin, the
servers are verified against the trust bundle of your own identity, and their pin is saved for later connections.

Example:
  mintmark context create prod --server ca1.example.org --identity ./ops-tls --use")]
    #[command(name = "create", alias = "add")]
    Add(AddArgs),
    /// Set the default context.
    #[command(after_help = "\
Examples:
  mintmark context use prod
  mintmark context use local        the admin socket of this machine's server")]
    Use {
        /// Context name.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// List contexts.
    #[command(after_help = "Example:\n  mintmark context list")]
    List,
    /// Delete a context and its saved sign-in session.
    #[command(after_help = "Example:\n  mintmark context delete prod")]
    #[command(name = "delete", alias = "remove")]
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
    /// Show a context.
    #[command(after_help = "Example:\n  mintmark context show prod")]
    Show {
        /// Context name.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Change the servers or the identity of a context.
    #[command(after_help = "\
The servers must have the context's pin. Unspecified fields are left unchanged, and MINTMARK_SERVER and
MINTMARK_IDENTITY are ignored. To remove the identity, pass an empty value to --identity.

Examples:
  mintmark context update prod --server ca4.example.org
  mintmark context update prod --identity ./ops-tls")]
    Update {
        /// Context name.
        #[arg(value_name = "NAME")]
        name: String,
    },
}

/// Arguments of `mintmark context create`. The servers and the identity come from global flags.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Context name.
    #[arg(value_name = "NAME")]
    name: String,
    /// Trust domain name.
    #[arg(long, value_name = "NAME", requires = "pin")]
    trust_domain: Option<TrustDomain>,
    /// Hash of the trust domain key, as shown by `mintmark cluster status`.
    #[arg(long, value_name = "PIN", value_parser = trust::parse_pin, requires = "trust_domain")]
    pin: Option<TrustDomainKeyPin>,
    /// Make this the default context.
    #[arg(long = "use")]
    make_current: bool,
}

fn describe(name: &ContextName, cluster: &ClusterContext, is_current: bool) -> Record {
    let servers: Vec<_> = cluster.servers.iter().map(ToString::to_string).collect();
    let pin = hex::encode(cluster.pin);
    let identity = cluster.identity.as_ref();
    let identity = identity.map(|path| path.display().to_string());
    record! {
        "name": name.as_str() => column("NAME"), label("context");
        "current": is_current => column("CURRENT"), text(if is_current { "yes" } else { "" });
        _: cluster.trust_domain.as_str() => column("TRUST DOMAIN"), label("trust domain");
        "servers": servers => column("SERVERS"), label("servers");
        "trust_domain": cluster.trust_domain.as_str();
        _: identity.as_deref().unwrap_or_default() => wide("IDENTITY");
        "pin": pin => wide("PIN");
        _: format!("{pin}, as presented by the servers") => label("pin");
        "identity": identity => optional, optional_label("identity");
    }
}

pub async fn run(command: ContextCommand, context: &Context) -> Result<(), Failure> {
    match command {
        ContextCommand::Add(args) => add(args, None, context).await,
        ContextCommand::Update { name } => {
            let contexts = Contexts::require_for_user(&context.host)?;
            let old = contexts.get(&ContextName::parse(&name)?)?;
            check_identity(context).await?;
            let args = AddArgs {
                name,
                trust_domain: Some(old.trust_domain.clone()),
                pin: Some(old.pin),
                make_current: false,
            };
            add(args, Some(old), context).await
        }
        ContextCommand::Show { name } => {
            let contexts = Contexts::require_for_user(&context.host)?;
            let id = ContextName::parse(&name)?;
            let is_current = contexts.current().as_ref() == Some(&id);
            let record = describe(&id, &contexts.get(&id)?, is_current);
            resource::print_one(record.with_all_labels(), context).await
        }
        ContextCommand::Use { name } => {
            let contexts = Contexts::require_for_user(&context.host)?;
            if name == LOCAL_CONTEXT {
                contexts.make_current(None)?;
                return print_current(LOCAL_CONTEXT, context);
            }
            let name = ContextName::parse(&name)?;
            contexts.get(&name)?;
            contexts.make_current(Some(&name))?;
            print_current(name.as_str(), context)
        }
        ContextCommand::List => {
            let contexts = Contexts::require_for_user(&context.host)?;
            let (current, mut records) = (contexts.current(), Vec::new());
            for name in contexts.names() {
                let cluster = contexts.get(&name)?;
                records.push(describe(&name, &cluster, current.as_ref() == Some(&name)));
            }
            context.output.print_records(records, "contexts")
        }
        ContextCommand::Remove { name } => {
            let contexts = Contexts::require_for_user(&context.host)?;
            let name = ContextName::parse(&name)?;
            contexts.get(&name)?;
            if contexts.current().as_ref() == Some(&name) {
                contexts.make_current(None)?;
            }
            contexts.remove(&name)?;
            let removed = record! { "removed": name.as_str() => label("removed") };
            context.output.print_record(&removed)
        }
        ContextCommand::Invite { name } => invite(name, context).await,
    }
}

fn print_current(current: &str, context: &Context) -> Result<(), Failure> {
    let current = record! { "current": current => label("current") };
    context.output.print_record(&current)
}

/// Prevents a mistyped `--identity` from replacing one that works. A SPIFFE ID is only parsed, because the agent may
/// issue it to another process.
async fn check_identity(context: &Context) -> Result<(), Failure> {
    let given = context.args.identity.as_deref();
    let given = given.filter(|path| !path.as_os_str().is_empty());
    let source = given.map(IdentitySource::parse).transpose()?;
    if let Some(source @ IdentitySource::Directory(_)) = source {
        source.load(&context.args, &context.host).await?;
    }
    Ok(())
}

/// Saves a context. `old` supplies the servers and the identity that the flags do not.
async fn add(args: AddArgs, old: Option<ClusterContext>, context: &Context) -> Result<(), Failure> {
    let (connect, host) = (&context.args, &context.host);
    let name = ContextName::parse(&args.name)?;
    let contexts = Contexts::require_for_user(host)?;
    let given = RemoteCluster::from_addresses(connect)?;
    let servers = given.as_ref().map(|given| &given.servers);
    let servers = servers.or(old.as_ref().map(|old| &old.servers)).cloned();
    let no_servers = || {
        let what = "no server address was specified";
        Failure::new(code::CONTEXT_INVALID, what).with_next_step(
            "add --server HOST:PORT, or run `mintmark context invite` on a server to print the full command",
        )
    };
    let servers = servers.ok_or_else(no_servers)?;
    let (trust_domain, statement) = match (args.trust_domain.zip(args.pin), given) {
        (Some((trust_domain, pin)), _) => {
            let asked = trust::BundleStatementRequest {
                servers: &servers,
                trust_domain: &trust_domain,
                pin,
                min_position: (0, 0),
            };
            let statement = asked.send(host).await?;
            (trust_domain, statement)
        }
        (None, Some(given)) => identify_cluster(&given, context).await?,
        (None, None) => return Err(no_servers()),
    };
    let identity = connect.identity.as_ref();
    let identity = identity.or(old.as_ref().and_then(|old| old.identity.as_ref()));
    let identity = identity.filter(|path| !path.as_os_str().is_empty());
    let cluster = ClusterContext {
        servers,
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
    let is_current = contexts.current().as_ref() == Some(&name);
    let added = describe(&name, &cluster, is_current);
    context.output.print_record(&added)?;
    if !is_current && !context.output.is_machine_readable() {
        let name = name.as_str();
        print_note(&format!(
            "\nTo use this context, add `--context {name}`, or make it the default with `mintmark context use \
             {name}`"
        ));
    }
    Ok(())
}

/// Identifies the cluster by authenticating its servers with the bundle of the user's own identity.
async fn identify_cluster(
    given: &RemoteCluster,
    context: &Context,
) -> Result<(TrustDomain, VerifiedStatement), Failure> {
    let (connect, host) = (&context.args, &context.host);
    let own = given.identity(connect, host).await;
    let (own, bundle) = own.map_err(|failure| {
        let what = "cannot authenticate the cluster without a pin";
        Failure::new(code::NO_CLIENT_IDENTITY, what)
            .with_reason(failure.reason())
            .with_next_step(
                "run `mintmark context invite` on a server, and paste the command that it prints",
            )
    })?;
    let trust_domain = bundle.trust_domain.clone();
    let trust = own.server_trust(bundle);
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
    let command = invitation.for_operator(name.as_str());
    if context.output.is_machine_readable() {
        return context
            .output
            .print_structured(&record! { "command": command });
    }
    context.output.print_raw(&command)
}
