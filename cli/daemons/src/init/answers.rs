//! Collects the settings of a new server from flags, the host and interactive prompts.
//!
//! Without a terminal there are no prompts, and a missing value is an error that names its flag.

use std::io::IsTerminal as _;
use std::path::Path;

use ca_server::app::was_admitted;
use ca_server::config::checked::{Config, DEFAULT_API_PORT};
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_runtime::network::Address;

use super::{InitArgs, server_config_file};
use crate::connect::{invalid_flag_error, parse_address_flag};
use crate::context::Context;
use crate::failure::{Exit, Failure};
use crate::installation::DaemonPaths;
use crate::output::print_note;

/// The inputs to a server's configuration.
#[derive(Debug)]
pub struct InitAnswers {
    pub trust_domain: String,
    /// Display name of the server.
    pub name: String,
    /// Advertised API address.
    pub api: Address,
    /// Advertised address for other servers.
    pub peer: Address,
    /// The cluster to join, if any.
    pub join: Option<JoinAnswers>,
}

/// The cluster that a server joins.
#[derive(Debug)]
pub struct JoinAnswers {
    /// API address of a member.
    pub address: Address,
    /// Hash of the trust domain key.
    pub pin: String,
}

impl InitAnswers {
    /// Collects the answers from flags, the machine and the terminal.
    pub async fn collect(args: &InitArgs, context: &Context) -> Result<Self, Failure> {
        let machine = context.machine_name();
        let trust_domain = given_or_asked(
            args.trust_domain.as_ref(),
            "--trust-domain",
            "the trust domain, such as example.org",
            None,
        )?;
        let trust_domain = TrustDomain::from_id_or_name(&trust_domain)
            .map_err(|e| invalid_flag_error("--trust-domain", &trust_domain, &e))?;
        let join = join(args)?;
        let own = match (&args.address, &join) {
            (None, Some(join)) => own_address(&join.address, context).await?,
            (given, _) => given_or_asked(
                given.as_ref(),
                "--address",
                "the name or IP address under which other machines reach this one",
                machine.as_deref(),
            )?,
        };
        let api = parse_address_flag("--address", &own, DEFAULT_API_PORT)?;
        let next = api.port().saturating_add(1);
        let peer = match &args.peer_address {
            Some(given) => parse_address_flag("--peer-address", given, next)?,
            None => parse_address_flag("--peer-address", &bracketed(api.host()), next)?,
        };
        Ok(Self {
            trust_domain: trust_domain.to_string(),
            name: args
                .name
                .clone()
                .or(machine)
                .unwrap_or_else(|| "server".to_owned()),
            api,
            peer,
            join,
        })
    }
}

/// Rejects answers that contradict an existing configuration, and returns true if the file was changed. Only a server
/// with no cluster, because its disk was lost or it was abandoned, may change its join target.
pub fn reconcile_existing_config(
    args: &InitArgs,
    paths: &DaemonPaths,
    context: &Context,
) -> Result<bool, Failure> {
    let mut config = load(&paths.config, context)?;
    let has_cluster = was_admitted(&*context.host.disk, &config.data_dir);
    let mut has_changed = false;
    if let Some(join) = join(args)?.filter(|_| !has_cluster) {
        has_changed = server_config_file::update_join_target(&join, paths, context)?;
        config = load(&paths.config, context)?;
    }
    let known = [
        (
            "--trust-domain",
            &args.trust_domain,
            Some(config.trust_domain.to_string()),
        ),
        (
            "--join",
            &args.join,
            config.join.map(|join| join.address.to_string()),
        ),
    ];
    for (flag, given, there) in known {
        if given.is_some() && *given != there {
            let what = format!(
                "{} is there already, and has another {flag}",
                paths.config.display()
            );
            let there = there.unwrap_or_else(|| "nothing".to_owned());
            return Err(Failure::new("MM-3514", Exit::Conflict, what)
                .with_reason(format!("it has {there}; nothing was changed"))
                .with_next_step(
                    "omit the flag to continue with that server; to start over, move the file away",
                ));
        }
    }
    Ok(has_changed)
}

/// Loads a configuration as the server would.
fn load(path: &Path, context: &Context) -> Result<Config, Failure> {
    ca_server::app::load_file(&context.host, path).map_err(|error| {
        let error = ca_server::RunError::from(ca_server::StartError::from(error));
        Failure::from_daemon_error("MM-3016", &error).with_exit(Exit::Usage)
    })
}

fn join(args: &InitArgs) -> Result<Option<JoinAnswers>, Failure> {
    let (Some(given), Some(pin)) = (&args.join, &args.pin) else {
        return Ok(None);
    };
    Ok(Some(JoinAnswers {
        address: parse_address_flag("--join", given, DEFAULT_API_PORT)?,
        pin: pin.clone(),
    }))
}

/// Wraps an IPv6 address in brackets so that a port can follow.
fn bracketed(host: &str) -> String {
    if host.contains(':') {
        format!("[{host}]")
    } else {
        host.to_owned()
    }
}

/// Returns the local address of the route to the cluster.
async fn own_address(cluster: &Address, context: &Context) -> Result<String, Failure> {
    let found = context.host.network.local_address_towards(cluster).await;
    let own = found.map_err(|e| {
        let what = format!("this machine has no route to {cluster}");
        Failure::new("MM-3515", Exit::Unavailable, what)
            .with_cause(&e)
            .with_next_step(
                "check the name and the network; name this machine's address with --address",
            )
    })?;
    Ok(bracketed(&own.to_string()))
}

fn given_or_asked(
    given: Option<&String>,
    flag: &str,
    what: &str,
    usual: Option<&str>,
) -> Result<String, Failure> {
    if let Some(given) = given {
        return Ok(given.clone());
    }
    let missing = || {
        Failure::new("MM-3516", Exit::Usage, format!("{what}, is missing"))
            .with_next_step(format!("give it with {flag}"))
    };
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Err(missing());
    }
    let usual_one = usual.map_or_else(String::new, |usual| format!(" [{usual}]"));
    print_note(&format!("What is {what}?{usual_one}"));
    let mut line = String::new();
    let read = std::io::stdin().read_line(&mut line);
    match (read, line.trim(), usual) {
        (Ok(1..), "", Some(usual)) => Ok(usual.to_owned()),
        (Ok(1..), answer, _) if !answer.is_empty() => Ok(answer.to_owned()),
        _ => Err(missing()),
    }
}
