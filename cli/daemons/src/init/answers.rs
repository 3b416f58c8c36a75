//! Collects the settings of a new server from flags, the host and interactive prompts.
//!
//! Without a terminal there are no prompts, and a missing value is an error that names its flag.

use std::io::IsTerminal as _;

use mintmark_cli_common::context::Context;
use mintmark_client::connect::{invalid_flag_error, parse_address_flag};
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::header::DEFAULT_API_PORT;
use mintmark_runtime::network::Address;

use super::args::InitArgs;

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
        let trust_domain = flag_or_prompt(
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
            (given, _) => flag_or_prompt(
                given.as_ref(),
                "--address",
                "the host name or IP address that other machines use to reach this one",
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

pub fn join(args: &InitArgs) -> Result<Option<JoinAnswers>, Failure> {
    let (Some(given), Some(pin)) = (&args.join, &args.pin) else {
        return Ok(None);
    };
    crate::service::check_pin(pin)?;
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

/// Returns the local address that this machine uses to reach the cluster.
async fn own_address(cluster: &Address, context: &Context) -> Result<String, Failure> {
    let found = context.host.network.local_address_towards(cluster).await;
    let own = found.map_err(|e| {
        let what = format!("this machine has no route to {cluster}");
        Failure::new(code::JOIN_UNREACHABLE, what)
            .with_cause(&e)
            .with_next_step(
                "check the name and the network, or specify this machine's address with --address",
            )
    })?;
    Ok(bracketed(&own.to_string()))
}

fn flag_or_prompt(
    given: Option<&String>,
    flag: &str,
    what: &str,
    usual: Option<&str>,
) -> Result<String, Failure> {
    if let Some(given) = given {
        return Ok(given.clone());
    }
    let missing = || {
        Failure::new(code::SETTING_INVALID, format!("missing {what}"))
            .with_next_step(format!("specify it with {flag}"))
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
