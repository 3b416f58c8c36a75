//! `mintmark federation`: manages the foreign trust domains whose identities local workloads can verify.
//!
//! `invite` prints a single line with all the information that the other trust domain needs. Entries (`mintmark entry`)
//! determine which workloads receive a bundle.

pub mod accept;
mod document;
mod invitation;
pub mod partners;

use clap::Subcommand;
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::{list_domains, suggest_domain};
use mintmark_cli_common::record;
use mintmark_client::connect::send_request;
use mintmark_client::consistency::{Consistency, ConsistencyArgs};
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_client::time_format::format_optional_unix_millis;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::mintmark::federation::v1 as wire;
use mintmark_proto::mintmark::federation::v1::federation_client::FederationClient;
use mintmark_proto::spire::trustdomain as spire;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use tonic::transport::Channel;

use self::accept::{AcceptArgs, UpdateArgs};
use self::document::{describe, key_warnings};
use self::invitation::format_invitation;
use super::withdrawal::{Withdrawn, print_delays};

/// Subcommands of `mintmark federation`.
#[derive(Debug, Subcommand)]
pub enum FederationCommand {
    /// Print an invitation for another trust domain to federate with this one.
    #[command(after_help = "\
Send the invitation to the operators of the other trust domain over an authenticated channel, because it determines whom they
trust. It contains no secret. The server needs a bundle endpoint: set `federation.listen` in its configuration.

Example:
  mintmark federation invite > invitation.txt")]
    Invite,
    /// Federate with another trust domain, from its invitation, bundle endpoint or bundle file.
    #[command(after_help = "\
Pass the output of the partner's `mintmark federation invite` with --invitation. Do not run it in a shell. The servers then poll
the partner's bundle. Workloads receive it only if their entry names the trust domain, for example after
`mintmark entry update ENTRY_ID --federates-with partner.test`.

If the partner does not run Mintmark, specify its endpoint, its bundle file, or both.

Examples:
  mintmark federation create partner.example --invitation invitation.txt
  mintmark federation create partner.example --url https://ca.partner.example/bundle --profile https_web
  mintmark federation create partner.example --url https://ca.partner.example:8443 --profile https_spiffe \\
      --endpoint-id spiffe://partner.example/spire/server --bundle partner.pem
  mintmark federation create partner.example --bundle partner.pem     a static bundle that is never refreshed")]
    #[command(name = "create", alias = "accept")]
    Accept(AcceptArgs),
    /// List federated trust domains.
    #[command(
        after_help = "Examples:\n  mintmark federation list\n  mintmark federation list -o wide"
    )]
    List(ConsistencyArgs),
    /// Show a federated trust domain and the status of its bundle.
    #[command(after_help = "Example:\n  mintmark federation show partner.example")]
    Show {
        /// Trust domain name.
        trust_domain: TrustDomain,
        #[command(flatten)]
        freshness: ConsistencyArgs,
    },
    /// Fetch the bundle of a federated trust domain now.
    #[command(after_help = "\
Servers also fetch it automatically, at the bundle's refresh hint.

Example:
  mintmark federation refresh partner.example")]
    Refresh {
        /// Trust domain name.
        trust_domain: TrustDomain,
    },
    /// Delete a federation. The bundle is removed from workloads immediately.
    #[command(after_help = "\
Entries may still refer to the trust domain. The partner keeps trusting this cluster until it deletes its own federation.

Example:
  mintmark federation delete partner.example")]
    #[command(name = "delete", alias = "remove")]
    Remove {
        /// Trust domain name.
        trust_domain: TrustDomain,
    },
    /// Change the bundle endpoint or the bundle of a federated trust domain.
    #[command(after_help = "\
Unspecified fields are left unchanged. If the trust domain has a bundle endpoint, the servers fetch its bundle immediately.

Examples:
  mintmark federation update partner.example --invitation invitation.txt
  mintmark federation update partner.example --url https://ca2.partner.example:8443")]
    Update(UpdateArgs),
}

pub async fn run(command: FederationCommand, context: &Context) -> Result<(), Failure> {
    let channel = context.args.connect_server(&context.host).await?;
    match command {
        FederationCommand::Invite => invite(channel, context).await,
        FederationCommand::Accept(args) => {
            let name = &args.trust_domain;
            let known = list_domains(channel.clone(), Consistency::Linearizable).await;
            let mut known = known.unwrap_or_default().into_iter();
            let before = known.find(|domain| domain.trust_domain == name.as_str());
            let endpoint = before.as_ref().and_then(|one| one.endpoint.as_ref());
            let warnings = accept::run(&args, endpoint, channel.clone(), context).await?;
            show_change(channel, name, before.as_ref(), warnings, context).await
        }
        FederationCommand::Update(args) => update(args, channel, context).await,
        FederationCommand::List(freshness) => {
            let domains = list_domains(channel, freshness.consistency).await?;
            context
                .output
                .print_records(domains.iter().map(describe), "federations")
        }
        FederationCommand::Show {
            trust_domain,
            freshness,
        } => {
            let domain = find(channel, &trust_domain, freshness.consistency).await?;
            context.output.print_record(&describe(&domain))
        }
        FederationCommand::Refresh { trust_domain } => {
            let mut client = TrustDomainClient::new(channel.clone());
            let asked = spire::RefreshBundleRequest {
                trust_domain: trust_domain.to_string(),
            };
            let operation = format!("refresh the bundle of {trust_domain}");
            let refreshed = send_request(&operation, client.refresh_bundle(asked)).await;
            suggest_if_unknown(refreshed, &trust_domain, channel.clone()).await?;
            show_change(channel, &trust_domain, None, Vec::new(), context).await
        }
        FederationCommand::Remove { trust_domain } => remove(channel, trust_domain, context).await,
    }
}

async fn update(args: UpdateArgs, channel: Channel, context: &Context) -> Result<(), Failure> {
    let name = &args.trust_domain.clone();
    let before = find(channel.clone(), name, Consistency::Linearizable).await?;
    let args = args.merge(before.endpoint.as_ref())?;
    let endpoint = before.endpoint.as_ref();
    let mut warnings = accept::run(&args, endpoint, channel.clone(), context).await?;
    // Any change clears the recorded failure, so a failing endpoint would appear healthy until the next fetch.
    if args.is_bundle_only() && endpoint.is_some() {
        let refreshed = accept::refresh(&mut TrustDomainClient::new(channel.clone()), name).await;
        if let Err(failure) = refreshed {
            let warning = format!(
                "the bundle is saved, but not refreshed: {}",
                failure.reason()
            );
            print_note(&format!("warning: {warning}"));
            warnings.push(warning);
        }
    }
    show_change(channel, name, Some(&before), warnings, context).await
}

async fn invite(channel: Channel, context: &Context) -> Result<(), Failure> {
    let mut client = FederationClient::new(channel);
    let asked = client.get_invitation(wire::GetInvitationRequest {});
    let invitation = send_request("create an invitation", asked).await?;
    let valid_until = format_optional_unix_millis(invitation.valid_until_ms.max(0));
    let command = format_invitation(&invitation);
    if context.output.is_machine_readable() {
        return context.output.print_record(&record! {
            "trust_domain": invitation.trust_domain;
            "command": command;
            "valid_until": valid_until => optional;
        });
    }
    context.output.print_lines(&command)?;
    let until = valid_until.map_or_else(String::new, |end| {
        format!(" It is valid until {end}, or until you rotate the authorities.")
    });
    print_note(&format!(
        "Send this invitation to the other trust domain, which passes it to `mintmark federation create {} --invitation \
         FILE`.{until}",
        invitation.trust_domain
    ));
    Ok(())
}

async fn find(
    channel: Channel,
    trust_domain: &TrustDomain,
    consistency: Consistency,
) -> Result<wire::Domain, Failure> {
    let mut domains = list_domains(channel.clone(), consistency)
        .await?
        .into_iter();
    let found = domains.find(|domain| domain.trust_domain == trust_domain.as_str());
    let found = found.ok_or_else(|| {
        let what = format!("no federation with {trust_domain} exists");
        Failure::new(code::FEDERATION_NOT_FOUND, what)
    });
    suggest_if_unknown(found, trust_domain, channel).await
}

/// Suggests another federated trust domain if `result` indicates that the requested trust domain does not exist.
pub async fn suggest_if_unknown<T>(
    result: Result<T, Failure>,
    trust_domain: &TrustDomain,
    channel: Channel,
) -> Result<T, Failure> {
    match result {
        Err(failure) if failure.exit() == Exit::NotFound => {
            let suggestion = suggest_domain(channel, trust_domain.as_str()).await;
            Err(failure.with_next_step(suggestion))
        }
        result => result,
    }
}

/// Shows a federation after a change, and warns about keys that are not delivered to workloads. The caller has already
/// printed `warnings`.
async fn show_change(
    channel: Channel,
    trust_domain: &TrustDomain,
    before: Option<&wire::Domain>,
    mut warnings: Vec<String>,
    context: &Context,
) -> Result<(), Failure> {
    let domain = find(channel, trust_domain, Consistency::Linearizable).await?;
    let about_keys = key_warnings(&domain, before);
    accept::print_warnings(&about_keys);
    warnings.extend(about_keys);
    let warnings = record! { "warnings": warnings => omit_empty };
    context
        .output
        .print_record(&describe(&domain).and(warnings))
}

async fn remove(
    channel: Channel,
    trust_domain: TrustDomain,
    context: &Context,
) -> Result<(), Failure> {
    let mut client = FederationClient::new(channel.clone());
    let asked = wire::RemoveDomainRequest {
        trust_domain: trust_domain.to_string(),
    };
    let operation = format!("remove the federation with {trust_domain}");
    let answer = send_request(&operation, client.remove_domain(asked)).await;
    let answer = suggest_if_unknown(answer, &trust_domain, channel.clone()).await?;
    context.output.print_record(&record! {
        "removed": trust_domain => label("removed");
        "entries": answer.entries => label("entries that still name it");
    })?;
    print_delays(Withdrawn::Federation, channel, context).await;
    Ok(())
}
