//! `mintmark oidc`: prints the configuration that external services need in order to trust JWT-SVIDs.
//!
//! The command is read-only, and its output is generated from the running cluster, ready to paste. The templates are in
//! `relying_parties`. `mintmark doctor` checks whether services can fetch the keys.

mod relying_parties;

use clap::{Args, Subcommand};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::federation::warn_about_foreign_ids;
use mintmark_cli_common::oidc::role_name;
use mintmark_cli_common::record;
use mintmark_cli_common::spiffe_id::spiffe_id_to_wire;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::{Exit, Failure};
use mintmark_client::notice::print_note;
use mintmark_governance::openid::check_issuer;
use mintmark_identity::spiffe_id::SpiffeId;
use mintmark_proto::code;
use mintmark_proto::mintmark::cluster::v1 as wire;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1::{JwtKey, Settings};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{ListEntriesRequest, list_entries_request};
use tonic::transport::Channel;

use self::relying_parties::{OidcTrustParams, RelyingParty};
use super::entry::requests;

/// Subcommands of `mintmark oidc`.
#[derive(Debug, Subcommand)]
pub enum OidcCommand {
    /// Print the commands or configuration needed for an external service to trust an identity.
    #[command(after_help = "\
First configure an issuer URL and serve its discovery documents. See `mintmark help guides/tokens`.

Examples:
  mintmark oidc setup aws --spiffe-id spiffe://example.org/web
  mintmark oidc setup vault --spiffe-id spiffe://example.org/web
  mintmark oidc setup kubernetes --spiffe-id spiffe://example.org/ci/deploy > authentication.yaml")]
    Setup(SetupArgs),
}

/// Arguments of `mintmark oidc setup`.
#[derive(Debug, Args)]
pub struct SetupArgs {
    /// Service to configure.
    #[arg(value_enum)]
    service: RelyingParty,
    /// Identity for the service to trust.
    #[arg(long, value_name = "SPIFFE_ID")]
    spiffe_id: SpiffeId,
    /// Token audience (default: the service's standard audience).
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    audience: Option<String>,
}

pub async fn run(command: OidcCommand, context: &Context) -> Result<(), Failure> {
    let OidcCommand::Setup(args) = command;
    let channel = context.args.connect_server(&context.host).await?;
    let mut client = ClusterClient::new(channel.clone());
    let asked = client.get_status(wire::GetStatusRequest {});
    let status = send_request("read the settings", asked).await?;
    let settings = status.settings.unwrap_or_default();
    let issuer = settings.jwt_issuer.clone();
    if issuer.is_empty() {
        let what =
            "this cluster's JWT-SVIDs have no issuer, so external services cannot trust them";
        return Err(Failure::new(code::OIDC_INCOMPLETE, what).with_next_step(
            "choose a permanent URL: mintmark cluster settings --jwt-issuer https://id.example.org --jwt-key \
             rs256",
        ));
    }
    let audience = match args.audience.as_deref().or(args.service.default_audience()) {
        Some(audience) => audience.to_owned(),
        None => {
            let what = "this service requires its own audience";
            return Err(Failure::new(code::OIDC_INCOMPLETE, what).with_exit(Exit::Usage).with_next_step(
                "add --audience with the realm's URL, such as https://sso.example.org/realms/main",
            ));
        }
    };
    let facts = OidcTrustParams {
        issuer: &issuer,
        subject: &args.spiffe_id,
        audience: &audience,
    };
    let mut warnings = warnings(args.service, &facts, &settings);
    warn_about_foreign_ids(channel.clone(), &[Some(args.spiffe_id.as_str())]).await;
    let shared = shared_name_warning(args.service, &args.spiffe_id, channel.clone());
    warnings.extend(Box::pin(shared).await);
    warnings.extend(missing_entry_warning(&args.spiffe_id, channel).await);
    for warning in &warnings {
        print_note(&format!("warning: {warning}"));
    }
    let text = args.service.instructions(&facts);
    if !context.output.is_machine_readable() {
        return context.output.print_raw(text.trim_end());
    }
    context.output.print_record(&record! {
        "service": args.service.name();
        "issuer": issuer;
        "subject": args.spiffe_id;
        "audience": audience;
        "name": args.service.object_name(&args.spiffe_id);
        "text": text;
        "warnings": warnings => omit_empty;
    })
}

/// Returns a warning if no entry has this ID. The configuration is still printed if the caller lacks permission to list
/// entries.
async fn missing_entry_warning(id: &SpiffeId, channel: Channel) -> Option<String> {
    let request = ListEntriesRequest {
        filter: Some(list_entries_request::Filter {
            by_spiffe_id: Some(spiffe_id_to_wire("--spiffe-id", id.as_str()).ok()?),
            ..list_entries_request::Filter::default()
        }),
        page_size: 1,
        ..ListEntriesRequest::default()
    };
    let listed = EntryClient::new(channel).list_entries(request).await.ok()?;
    listed.into_inner().entries.is_empty().then(|| {
        format!(
            "no entry found for {id}, so workloads cannot get its tokens: check the ID with `mintmark entry \
             list`, or run `mintmark entry create`"
        )
    })
}

/// Returns a warning if another registered ID maps to the same name, as `/a-web` and `/a/web` do. Vault would silently
/// rebind the existing role, with its policies, to this ID.
async fn shared_name_warning(
    service: RelyingParty,
    id: &SpiffeId,
    channel: Channel,
) -> Option<String> {
    let mut client = EntryClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let all = list_entries_request::Filter::default();
    let entries = requests::list(&mut client, all, Consistency::Local).await;
    let name = service.object_name(id);
    let other = entries
        .ok()?
        .into_iter()
        .filter_map(|entry| SpiffeId::parse(&entry.spiffe_id).ok())
        .find(|other| other != id && service.object_name(other).eq_ignore_ascii_case(&name))?;
    Some(format!(
        "{other} also maps to the name {name}: if you set up both, change the name in the output, or one identity \
         can take over the role of the other"
    ))
}

/// Lists reasons why the service would reject these tokens.
fn warnings(
    service: RelyingParty,
    facts: &OidcTrustParams<'_>,
    settings: &Settings,
) -> Vec<String> {
    let mut warnings = Vec::new();
    if service.fetches_jwks()
        && let Err(problem) = check_issuer(facts.issuer)
    {
        warnings.push(format!("the issuer {} {problem}", facts.issuer));
    }
    if service.needs_rs256() && settings.jwt_key() != JwtKey::Rs256 {
        warnings.push(
            "this service accepts RS256 only: mintmark cluster settings --jwt-key rs256".to_owned(),
        );
    }
    let claims = [
        ("issuer", facts.issuer),
        ("subject", facts.subject.as_str()),
        ("audience", facts.audience),
    ];
    for ((claim, value), limit) in claims.into_iter().zip(service.claim_bytes_max()) {
        if let Some(limit) = limit.filter(|limit| value.len() > *limit) {
            let length = value.len();
            warnings.push(format!("the {claim} is {length} bytes long, but this service accepts at most {limit}: choose a shorter one"));
        }
    }
    if service == RelyingParty::Keycloak && facts.audience.ends_with('/') {
        warnings.push(
            "the audience must be the realm's issuer URL: remove the trailing slash".to_owned(),
        );
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ":/._-@+=%~".contains(c);
    if let Some(special) = facts.audience.chars().find(|c| !is_plain(*c)) {
        warnings.push(format!(
            "the audience contains {special:?}: quote it in the output before you use it"
        ));
    }
    let (name, usual) = (service.object_name(facts.subject), role_name(facts.subject));
    if name != usual {
        let flag = match service {
            RelyingParty::Openbao | RelyingParty::Vault => {
                format!(": pass --vault-role {name} to `mintmark run`")
            }
            _ => String::new(),
        };
        warnings.push(format!(
            "this service would reject the name {usual:?}, so the output uses {name}{flag}"
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_role_is_named_after_the_whole_path() {
        for (subject, role) in [
            ("spiffe://example.org/web", "role/web "),
            ("spiffe://example.org/a/web", "role/a-web "),
            ("spiffe://example.org/b/c/web", "role/b-c-web "),
        ] {
            let facts = OidcTrustParams {
                issuer: "https://id.example.org",
                subject: &SpiffeId::parse(subject).unwrap(),
                audience: "a",
            };
            for service in [
                RelyingParty::Openbao,
                RelyingParty::Vault,
                RelyingParty::Aws,
            ] {
                let text = service.instructions(&facts);
                assert!(text.contains(role), "{text}");
            }
        }
    }

    #[test]
    fn names_stay_within_the_limits_of_each_service_and_stay_distinct() {
        let name = |service: RelyingParty, path: &str| {
            let id = SpiffeId::parse(&format!("spiffe://example.org/{path}")).unwrap();
            service.object_name(&id)
        };
        let longest = "a".repeat(64);
        assert_eq!(name(RelyingParty::Aws, &longest), longest);
        let [one, other] =
            ["b", "c"].map(|end| name(RelyingParty::Aws, &format!("{longest}{end}")));
        assert!(one.len() == 64 && other.len() == 64 && one != other);
        for path in ["db", "host/web.example.org", "_web", "_", &"a".repeat(121)] {
            let name = name(RelyingParty::Azure, path);
            assert!(
                (3..=120).contains(&name.len()) && !name.contains('.'),
                "{name}"
            );
            assert!(
                name.starts_with(|c: char| c.is_ascii_alphanumeric()),
                "{name}"
            );
        }
        assert_ne!(
            name(RelyingParty::Azure, "a.b"),
            name(RelyingParty::Azure, "a-b")
        );
        assert_eq!(
            name(RelyingParty::Vault, "host/web.example.org"),
            "host-web.example.org"
        );
        assert!(!name(RelyingParty::Vault, "web-").ends_with('-'));
    }

    #[test]
    fn each_service_gets_the_commands_of_its_own_cli() {
        let facts = OidcTrustParams {
            issuer: "https://id.example.org",
            subject: &SpiffeId::parse("spiffe://example.org/web").unwrap(),
            audience: "a",
        };
        let vault = RelyingParty::Vault.instructions(&facts);
        assert!(
            vault.contains("\nvault auth enable") && !vault.contains("bao"),
            "{vault}"
        );
        assert!(
            RelyingParty::Openbao
                .instructions(&facts)
                .contains("\nbao auth enable")
        );
        let azure = RelyingParty::Azure.instructions(&facts);
        assert!(
            azure.contains("az identity federated-credential create")
                && azure.contains("az ad app")
        );
    }

    #[test]
    fn warns_about_parameters_that_the_relying_party_would_reject() {
        let long = format!("spiffe://example.org/{}", "a".repeat(120));
        let facts = OidcTrustParams {
            issuer: "https://id.example.org:8444",
            subject: &SpiffeId::parse(&long).unwrap(),
            audience: "a",
        };
        let settings = Settings::default();
        let count = |service| warnings(service, &facts, &settings).len();
        assert_eq!(
            count(RelyingParty::Aws),
            2,
            "the port, and the shortened name"
        );
        assert_eq!(count(RelyingParty::Azure), 2);
        assert_eq!(count(RelyingParty::Gcp), 2);
        let good = OidcTrustParams {
            issuer: "https://id.example.org",
            subject: &SpiffeId::parse("spiffe://example.org/web").unwrap(),
            audience: "a",
        };
        let settings = Settings {
            jwt_key: JwtKey::Rs256.into(),
            ..settings
        };
        for service in RelyingParty::ALL {
            assert_eq!(warnings(service, &good, &settings), [""; 0]);
            let text = service.instructions(&good);
            assert!(text.contains(good.subject.as_str()), "{text}");
        }
    }
}
