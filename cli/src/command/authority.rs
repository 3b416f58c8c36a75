//! `mintmark authority`: lists, rotates, taints and revokes signing authorities.

mod offline;
pub mod pods;
pub mod progress;
mod rotate;

use clap::{Subcommand, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::{Failure, invalid_response_error};
use mintmark_client::notice::print_note;
use mintmark_client::remote::session::is_session_signed_by_revoked_authority;
use mintmark_client::time_format::{format_optional_unix_millis, format_unix_millis};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::CaCertificate;
use mintmark_proto::convert::bundle::post_quantum_root;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1 as state;
use mintmark_proto::mintmark::state::v1::AuthorityState as Life;
use tonic::transport::Channel;

use self::pods::{RootChange, pod_notices};
use self::rotate::kind_name;
use crate::command::federation::partners::{AuthorityChange, announce_to_operator};

const IMPORT_STEPS: &str = "run `mintmark authority csr`, have the offline CA sign it, and run `mintmark authority import`";

/// The effect of withdrawing a JWT key without the waits of a rotation.
pub const KEY_SET_NOTICE: &str = "the OpenID key set drops the JWT key without waiting for its tokens to expire. For up to five minutes,\nservices \
     with a cached copy still accept that key, and may reject its successor: clear their caches";

/// Subcommands of `mintmark authority`.
#[derive(Debug, Subcommand)]
pub enum AuthorityCommand {
    /// List the authorities and their states.
    #[command(
        after_help = "Examples:\n  mintmark authority list\n  mintmark authority list -o wide"
    )]
    List(ConsistencyArgs),
    /// Prepare the next authority now. It is activated on schedule, once all verifiers trust it.
    #[command(after_help = "Example:\n  mintmark authority prepare x509")]
    Prepare {
        /// Kind of authority to prepare.
        kind: AuthorityKindArg,
    },
    /// Print the CSR that an offline CA signs to create the next X.509 authority.
    #[command(after_help = "\
The cluster generates the key and stores it in its vault. The command prints the same CSR until you import
its certificate. Run it on a server.

Example:
  mintmark authority csr > mintmark.csr")]
    Csr(offline::CsrArgs),
    /// Import the certificate that an offline CA issued for the pending CSR.
    #[command(after_help = "\
The certificate must chain to a root in `upstream.offline.roots`. It becomes the active X.509 authority as
soon as all agents trust it, and signs until you import another one.

Example:
  mintmark authority import mintmark.pem")]
    Import(offline::ImportArgs),
    /// Rotate the authorities and reissue the SVIDs they signed, then revoke the old authorities.
    #[command(after_help = "\
Revoking the old X.509 authority cuts streams and long requests of workloads that enforce revocation on
open connections, as the Rust library does. Use --keep-old for a routine rotation. Omit it after a ban, or
if a key may have leaked.

The cluster prepares new authorities, activates them once every agent trusts them, and taints the old
ones, so that agents renew the SVIDs they signed. It revokes the old X.509 authority once no agent has an
SVID that it signed. That takes about a minute with 5,000 connected agents. The old JWT authority
is removed when the last token that it signed expires. If federation partners poll the bundle endpoint,
the new authorities first wait until partners have fetched them, 15 minutes by default. If a JWT issuer is
set, the new JWT authority waits five minutes, until cached key sets have expired.

Each step skips the agents and servers that miss its deadline. Workloads on a skipped node cannot
authenticate until its agent reconnects. The default deadline doubles while most agents are missing.

The rotation runs on the servers, so you can interrupt the command at any time. Run it again to see the
progress. Minted SVIDs are not reissued.

Examples:
  mintmark authority rotate --keep-old --wait
  mintmark authority rotate --wait
  mintmark authority rotate --kind x509 --deadline 30s
  mintmark authority rotate --status
  mintmark authority rotate --abort")]
    Rotate(rotate::RotateArgs),
    /// Mark an authority as compromised. It stops signing, and agents renew the SVIDs it signed.
    #[command(after_help = "\
If the authority is active, the cluster prepares and activates another one. That takes a few seconds,
during which no SVID of this kind is issued. SVIDs that the tainted authority signed stay valid until
you revoke it, so workloads keep working while their agents replace them.

The successor does not wait for federation partners, so they usually need a new invitation. Nor does it
wait for Istio proxies and Pod Certificates: their connections can fail until they renew or restart.
A tainted JWT authority leaves the OpenID key set at once, and services that have cached the set can
reject its successor's tokens for five minutes.

Under an offline CA, issuance stops until you import a successor. To avoid that, import one first.

Examples:
  mintmark authority taint 3f1c9a0be77d4c51a8f2660e9d4b1c0d5e6f7a8b
  mintmark authority list
  mintmark authority revoke 3f1c9a0be77d4c51a8f2660e9d4b1c0d5e6f7a8b")]
    Taint {
        /// Full authority ID, from `mintmark authority list`.
        #[arg(value_name = "AUTHORITY_ID")]
        id: String,
    },
    /// Revoke a tainted authority permanently. The cluster rejects everything it signed.
    #[command(after_help = "\
Only a tainted authority can be revoked, and only after its successor is active. It is removed from
the trust bundle, so a workload that still has an old SVID is rejected until its agent has fetched a new
one.

Under an upstream authority, workloads trust the upstream root. They still accept what the revoked
authority signed, and whatever its key signs, until its certificate expires. To distrust it sooner, replace
the root.

Example:
  mintmark authority revoke 3f1c9a0be77d4c51a8f2660e9d4b1c0d5e6f7a8b")]
    Revoke {
        /// Full authority ID, from `mintmark authority list`.
        #[arg(value_name = "AUTHORITY_ID")]
        id: String,
    },
    /// Show an authority.
    #[command(after_help = "Example:\n  mintmark authority show 3f1c9a0b")]
    Show {
        /// Authority ID, or a prefix or suffix of it.
        #[arg(value_name = "AUTHORITY_ID")]
        id: String,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
}

/// The kind of SVID that an authority signs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AuthorityKindArg {
    /// X.509-SVIDs.
    X509,
    /// JWT-SVIDs.
    Jwt,
}

fn describe(authority: &state::Authority) -> Record {
    let state = state_name(authority.state());
    let flag = match (authority.tainted, authority.foreign) {
        (true, _) => " tainted",
        (false, true) => " foreign",
        (false, false) => "",
    };
    let last_svid = format_optional_unix_millis(authority.last_svid_not_after_ms.max(0));
    record! {
        "id": authority.id => column("ID"), label("authority");
        "kind": kind_name(authority.kind()) => column("KIND"), label("kind");
        "state": state => column("STATE"), label("state"), text(format!("{state}{flag}"));
        "tainted": authority.tainted;
        "foreign": authority.foreign => omit_empty;
        "offline": authority.offline => omit_empty;
        "hybrid": authority.hybrid;
        "post_quantum_root_id": post_quantum_root(authority).map(|root| root.id().to_owned()) => optional, wide("ML-DSA ROOT");
        "not_before": format_unix_millis(authority.not_before_ms) => wide("NOT BEFORE");
        "not_after": format_unix_millis(authority.not_after_ms) => column("NOT AFTER");
        _: authority.hybrid => wide("HYBRID");
        "published_sequence": authority.published_sequence => wide("SEQUENCE");
        "last_svid_not_after": last_svid => optional, wide("LAST SVID UNTIL");
    }
}

pub async fn run(command: AuthorityCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel.clone());
    match command {
        AuthorityCommand::List(freshness) => {
            list_authorities(&mut client, freshness, context).await
        }
        AuthorityCommand::Show { id, freshness } => {
            let records = fetch_authorities(&mut client, freshness).await?;
            resource::show(records, &id, "authority", context).await
        }
        AuthorityCommand::Prepare { kind } => prepare(&mut client, kind, context).await,
        AuthorityCommand::Csr(args) => offline::print_csr(channel, &args, context).await,
        AuthorityCommand::Import(args) => offline::import(channel, &args, context).await,
        AuthorityCommand::Rotate(args) => {
            if args.starts_rotation() {
                let is_imported =
                    |one: &state::Authority| one.offline && one.state() == Life::Active;
                if args.includes_x509() && find_authority(&mut client, is_imported).await.is_some()
                {
                    print_note(&format!(
                        "the X.509 authority can only be replaced by an import: {IMPORT_STEPS}"
                    ));
                }
                announce_to_operator(channel, AuthorityChange::Planned).await;
            }
            rotate::run(&mut client, args, context).await
        }
        AuthorityCommand::Taint { id } => {
            let known = known_authorities(&mut client).await;
            let authority = known.iter().find(|one| one.id == id);
            if let Some(active) =
                authority.filter(|one| one.state() == Life::Active && !one.foreign)
            {
                announce_to_operator(channel, AuthorityChange::Compromise(active.kind())).await;
            }
            let asked = wire::TaintAuthorityRequest { authority_id: id };
            let call = async |asked| client.taint_authority(asked).await;
            let done = send_with_approval(context, "taint the authority", asked, call).await?;
            show(done.authority, after_taint, &known, context)
        }
        AuthorityCommand::Revoke { id } => revoke(&mut client, id, context).await,
    }
}

/// Returns `None` if the authority is unknown or cannot be looked up.
async fn find_authority(
    client: &mut ClusterClient<Channel>,
    is_wanted: impl Fn(&state::Authority) -> bool,
) -> Option<state::Authority> {
    known_authorities(client).await.into_iter().find(is_wanted)
}

/// Returns an empty list if the authorities cannot be looked up.
async fn known_authorities(client: &mut ClusterClient<Channel>) -> Vec<state::Authority> {
    let request = wire::ListAuthoritiesRequest {};
    let listed = Consistency::Local.send_request("list the authorities", request, |request| {
        client.list_authorities(request)
    });
    listed
        .await
        .map(|listed| listed.authorities)
        .unwrap_or_default()
}

async fn revoke(
    client: &mut ClusterClient<Channel>,
    id: String,
    context: &Context,
) -> Result<(), Failure> {
    let known = known_authorities(client).await;
    let before = known.iter().find(|one| one.id == id).cloned();
    let asked = wire::RevokeAuthorityRequest {
        authority_id: id.clone(),
    };
    let call = async |asked| client.revoke_authority(asked).await;
    let failure = match send_with_approval(context, "revoke the authority", asked, call).await {
        Ok(done) => return show(done.authority, after_revoke, &known, context),
        Err(failure) => failure,
    };
    // If the revoked authority signed the requester's own session, the requester can no longer query the outcome of the
    // approval.
    let root = before.as_ref().map(|one| &one.post_quantum_certificate[..]);
    match is_session_signed_by_revoked_authority(&id, root.unwrap_or_default(), context).await {
        Ok(true) => {
            let authority = before.map(|mut authority| {
                authority.set_state(Life::Revoked);
                authority
            });
            show(authority, after_own_revocation, &known, context)
        }
        _ => Err(failure),
    }
}

/// Prints all authorities. Also used by `mintmark authority list`.
pub(super) async fn list_authorities(
    client: &mut ClusterClient<Channel>,
    consistency: ConsistencyArgs,
    context: &Context,
) -> Result<(), Failure> {
    let records = fetch_authorities(client, consistency).await?;
    context.output.print_records(records, "authorities")
}

async fn fetch_authorities(
    client: &mut ClusterClient<Channel>,
    consistency: ConsistencyArgs,
) -> Result<Vec<Record>, Failure> {
    let asked = wire::ListAuthoritiesRequest {};
    let listed = consistency
        .consistency
        .send_request("list the authorities", asked, |asked| {
            client.list_authorities(asked)
        })
        .await?;
    Ok(listed.authorities.iter().map(describe).collect())
}

async fn prepare(
    client: &mut ClusterClient<Channel>,
    kind: AuthorityKindArg,
    context: &Context,
) -> Result<(), Failure> {
    let kind = match kind {
        AuthorityKindArg::X509 => state::AuthorityKind::X509,
        AuthorityKindArg::Jwt => state::AuthorityKind::Jwt,
    };
    let asked = wire::PrepareAuthorityRequest { kind: kind.into() };
    let call = async |asked| client.prepare_authority(asked).await;
    let made = send_with_approval(context, "prepare an authority", asked, call).await?;
    let next =
        "the cluster publishes and activates it: follow its state with `mintmark authority list`";
    context.output.print_record(&record! {
        "authority_id": made.authority_id => label("prepared");
        _: next => label("next");
    })
}

/// Prints the state of a tainted or revoked authority, with the next step in human-readable output.
fn show(
    authority: Option<state::Authority>,
    next: fn(&state::Authority) -> String,
    known: &[state::Authority],
    context: &Context,
) -> Result<(), Failure> {
    let authority = authority
        .ok_or_else(|| invalid_response_error("the server's response contains no authority"))?;
    let mut record = describe(&authority).and_lines([("next", next(&authority))]);
    if authority.kind() == state::AuthorityKind::X509 {
        record = record.and_lines(pod_notices(known, RootChange::Forced, context.now()));
    } else if authority.activated_at_ms != 0 {
        record = record.and_lines([("verifiers", KEY_SET_NOTICE.to_owned())]);
    }
    context.output.print_record(&record)
}

fn after_taint(authority: &state::Authority) -> String {
    let id = &authority.id;
    match authority.state() {
        Life::Active if authority.offline => format!(
            "no X.509-SVIDs are issued until you import a successor:\n\
             {IMPORT_STEPS}.\nThen run `mintmark authority revoke {id}`"
        ),
        Life::Active => format!(
            "it no longer signs. The cluster activates another authority within seconds, and agents renew\nthe \
             affected SVIDs. Wait until `mintmark authority list` shows it as old, then run\n`mintmark authority \
             revoke {id}`"
        ),
        Life::Old => format!(
            "connected agents renew the affected SVIDs within ten seconds, or two minutes in a large fleet.\nThen run \
             `mintmark authority revoke {id}`"
        ),
        _ => "it was never active, so the cluster retires it, and there is nothing to revoke: see\n`mintmark \
             authority list`"
            .to_owned(),
    }
}

fn after_revoke(authority: &state::Authority) -> String {
    if authority.foreign {
        return "workloads no longer accept its SVIDs, and `mintmark import spire` does not add it again"
            .to_owned();
    }
    if !authority.upstream_chain.is_empty() {
        // The certificate issued by the upstream CA may remain valid after the cluster stops using it.
        let end = CaCertificate::parse(&authority.certificate).map_or(
            Timestamp::from_unix_millis(authority.not_after_ms),
            |certificate| certificate.validity().not_after,
        );
        return format!(
            "servers, agents and contexts no longer accept its SVIDs. Workloads accept them until {end}, \
             because\nthey trust its upstream root. If its key may be compromised, replace the root"
        );
    }
    "it was removed from the trust bundle, and its key from the vault. Connected agents get the new\nbundle \
     immediately. Replace copies kept elsewhere with the output of `mintmark bundle show`"
        .to_owned()
}

fn after_own_revocation(authority: &state::Authority) -> String {
    format!(
        "it also signed your session's SVID: run `mintmark login`.\n{}",
        after_revoke(authority)
    )
}

fn state_name(state: Life) -> &'static str {
    match state {
        Life::Prepared => "prepared",
        Life::Published => "published",
        Life::Active => "active",
        Life::Old => "old",
        Life::Retired => "retired",
        Life::Revoked => "revoked",
        Life::Unspecified => "unknown",
    }
}
