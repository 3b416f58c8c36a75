//! `mintmark issuer`: manages the issuers whose tokens `mintmark exchange` accepts.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::Record;
use mintmark_cli_common::record;
use mintmark_cli_common::resource;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_governance::id_token::ProviderKeys;
use mintmark_governance::token_issuer::TokenIssuer;
use mintmark_proto::code;
use mintmark_proto::mintmark::exchange::v1 as wire;
use mintmark_proto::mintmark::exchange::v1::exchange_client::ExchangeClient;
use mintmark_runtime::http::address::BaseUrl;
use serde::Deserialize;
use tonic::transport::Channel;

/// The default GitHub issuer. An enterprise can have a separate issuer.
const GITHUB: &str = "https://token.actions.githubusercontent.com";
const GITLAB: &str = "https://gitlab.com";
/// The claim that identifies the token's holder. It is present in every token.
const SUBJECT: &str = "sub";

/// Subcommands of `mintmark issuer`.
#[derive(Debug, Subcommand)]
pub enum IssuerCommand {
    /// Trust the tokens of a CI system, Kubernetes cluster or other issuer.
    #[command(after_help = "\
An issuer alone grants no identity: create entries that map its tokens to SPIFFE IDs. `mintmark help guides/ci-jobs` has examples.

Examples:
  mintmark issuer create github
  mintmark issuer create github --url https://github.example.org/_services/token
  mintmark issuer create gitlab --url https://gitlab.example.org
  mintmark issuer create prod --platform kubernetes --url https://kubernetes.default.svc --keys jwks.json
  mintmark issuer create circle --platform other --url https://oidc.circleci.com/org/ORG \\
      --owner-claim oidc.circleci.com/project-id")]
    #[command(name = "create", alias = "add")]
    Add(AddArgs),
    /// List issuers.
    #[command(after_help = "Example:\n  mintmark issuer list")]
    List,
    /// Delete an issuer and stop accepting its tokens. SVIDs already issued for those tokens expire within an hour.
    #[command(after_help = "Example:\n  mintmark issuer delete github")]
    #[command(name = "delete", alias = "remove")]
    Remove {
        /// Issuer name.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Show an issuer.
    #[command(after_help = "Example:\n  mintmark issuer show github")]
    Show {
        /// Issuer name.
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Change an issuer. Unspecified fields are left unchanged.
    #[command(mut_arg("replace", |arg| arg.hide(true)), after_help = "\
A repeatable flag replaces the whole list, and an empty value clears it. To stop using a --keys file, create the issuer again
with --replace.

Examples:
  mintmark issuer update prod --keys jwks.json
  mintmark issuer update circle --claim=")]
    Update(AddArgs),
}

/// The platform that issues the tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PlatformArg {
    /// GitHub Actions.
    Github,
    /// GitLab CI.
    Gitlab,
    /// Kubernetes service accounts.
    Kubernetes,
    /// Any other issuer.
    Other,
}

/// Arguments of `mintmark issuer create`.
#[derive(Debug, Args)]
pub struct AddArgs {
    /// Issuer name, which becomes part of the parent ID of its entries.
    #[arg(value_name = "NAME")]
    name: String,
    /// Platform that issues the tokens (default: inferred from the name).
    #[arg(long, value_enum)]
    platform: Option<PlatformArg>,
    /// Issuer URL, exactly as it appears in the `iss` claim (default: the issuer URL for github.com or gitlab.com).
    #[arg(long)]
    url: Option<String>,
    /// Required token audience. No other audience is allowed (default: mintmark:TRUST-DOMAIN).
    #[arg(long, value_name = "AUDIENCE")]
    audience: Option<String>,
    /// JWK Set file with the issuer's keys, if the servers cannot fetch them from the issuer.
    #[arg(long, value_name = "FILE")]
    keys: Option<PathBuf>,
    /// Claim that identifies a token's owner, for platform `other`. Each entry must select on at least one owner claim.
    /// Can be repeated (default: sub).
    #[arg(long, value_name = "CLAIM")]
    owner_claim: Vec<String>,
    /// Additional claim that entries can select on, for platform `other`. Can be repeated.
    #[arg(long, value_name = "CLAIM")]
    claim: Vec<String>,
    /// Replace the existing issuer with this name.
    #[arg(long)]
    replace: bool,
}

/// An issuer definition, from flags or from a `mintmark apply` file.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IssuerDocument {
    name: String,
    platform: Option<PlatformArg>,
    url: Option<String>,
    audience: Option<String>,
    pub keys: Option<String>,
    /// `mintmark apply` reads this file into `keys`.
    pub keys_file: Option<PathBuf>,
    #[serde(default)]
    owner_claims: Vec<String>,
    #[serde(default)]
    claims: Vec<String>,
}

impl AddArgs {
    /// Builds the issuer from the flags. `old` supplies the fields that they omit.
    fn issuer(
        &self,
        old: Option<wire::TokenIssuer>,
        context: &Context,
    ) -> Result<wire::TokenIssuer, Failure> {
        let keys = self.keys.as_deref().map(|path| context.read_text(path));
        let mut old = old.unwrap_or_default();
        let old_platform = PlatformArg::from_str(platform_name(&old), true).ok();
        let text = |old: String| Some(old).filter(|old| !old.is_empty());
        // The other platforms have predefined claims.
        if self.platform.is_some_and(|new| new != PlatformArg::Other) {
            old.owner_claims.clear();
            old.claims.clear();
        }
        let document = IssuerDocument {
            name: self.name.clone(),
            platform: self.platform.or(old_platform),
            url: self.url.clone().or(text(old.url)),
            audience: self.audience.clone().or(text(old.audience)),
            keys: keys.transpose()?.or(String::from_utf8(old.keys).ok()),
            keys_file: None,
            owner_claims: resource::updated_list(&self.owner_claim, old.owner_claims),
            claims: resource::updated_list(&self.claim, old.claims),
        };
        document.to_wire()
    }
}

impl IssuerDocument {
    /// Fills in the platform's defaults.
    pub fn to_wire(&self) -> Result<wire::TokenIssuer, Failure> {
        let named = PlatformArg::from_str(&self.name, true).ok();
        let platform = self.platform.or(named).ok_or_else(|| {
            let what = format!("cannot infer the platform of {}", self.name);
            Failure::new(code::ISSUER_INCOMPLETE, what)
                .with_next_step("add --platform github, gitlab, kubernetes or other")
        })?;
        let (kind, usual) = match platform {
            PlatformArg::Github => (wire::TokenPlatform::Github, Some(GITHUB)),
            PlatformArg::Gitlab => (wire::TokenPlatform::Gitlab, Some(GITLAB)),
            PlatformArg::Kubernetes => (wire::TokenPlatform::Kubernetes, None),
            PlatformArg::Other => (wire::TokenPlatform::Other, None),
        };
        let url = self.url.as_deref().or(usual).ok_or_else(|| {
            let what = "the issuer has no URL";
            Failure::new(code::ISSUER_INCOMPLETE, what).with_next_step(
                "add --url with the `iss` claim of its tokens; for Kubernetes, `kubectl get --raw \
                     /.well-known/openid-configuration` shows it",
            )
        })?;
        let is_other = platform == PlatformArg::Other;
        if !is_other && (!self.owner_claims.is_empty() || !self.claims.is_empty()) {
            let what = "this platform has predefined claims";
            return Err(Failure::new(code::ISSUER_INCOMPLETE, what)
                .with_next_step("omit --claim and --owner-claim, or use --platform other"));
        }
        let owner_claims = match (is_other, self.owner_claims.is_empty()) {
            (true, true) => vec![SUBJECT.to_owned()],
            _ => self.owner_claims.clone(),
        };
        Ok(wire::TokenIssuer {
            name: self.name.clone(),
            platform: kind.into(),
            url: url.to_owned(),
            audience: self.audience.clone().unwrap_or_default(),
            keys: self.keys.clone().unwrap_or_default().into_bytes(),
            owner_claims,
            claims: self.claims.clone(),
        })
    }
}

pub fn platform_name(issuer: &wire::TokenIssuer) -> &'static str {
    match issuer.platform() {
        wire::TokenPlatform::Github => "github",
        wire::TokenPlatform::Gitlab => "gitlab",
        wire::TokenPlatform::Kubernetes => "kubernetes",
        wire::TokenPlatform::Other => "other",
        wire::TokenPlatform::Unspecified => "unknown",
    }
}

/// Lists reasons why tokens of this issuer may be rejected.
pub fn issuer_warnings(issuer: &wire::TokenIssuer) -> Vec<String> {
    let (name, url) = (&issuer.name, &issuer.url);
    let mut warnings = Vec::new();
    if let Some(expected) = expected_url(issuer).filter(|expected| expected != url) {
        warnings.push(format!(
            "issuer {name}: the URL must equal the `iss` claim of the tokens, which is probably {expected}, not {url}"
        ));
    }
    let keys = ProviderKeys::parse(&issuer.keys).unwrap_or_default();
    if !keys.skipped().is_empty() {
        let skipped = keys.skipped().join("; ");
        warnings.push(format!(
            "issuer {name}: tokens signed with these keys are rejected: {skipped}"
        ));
    }
    warnings
}

/// Returns the issuer URL that is expected for this host, according to the GitHub or GitLab documentation.
fn expected_url(issuer: &wire::TokenIssuer) -> Option<String> {
    let url = issuer
        .url
        .trim_end_matches("/.well-known/openid-configuration");
    let url = url.trim_end_matches('/');
    let parsed = url.parse::<BaseUrl>().ok().filter(BaseUrl::is_https)?;
    let address = parsed.host_and_port().to_string();
    let host = address.strip_suffix(":443").unwrap_or(&address);
    match issuer.platform() {
        wire::TokenPlatform::Gitlab => Some(url.to_owned()),
        wire::TokenPlatform::Github => Some(match host {
            "github.com" | "api.github.com" => GITHUB.to_owned(),
            // An enterprise can append its slug.
            _ if host.starts_with("token.actions.") => url.to_owned(),
            _ if host.ends_with(".ghe.com") => format!("https://token.actions.{host}"),
            _ => format!("https://{host}/_services/token"),
        }),
        _ => None,
    }
}

fn describe(issuer: &wire::TokenIssuer, parent_id: &str) -> Record {
    let known = TokenIssuer::try_from(issuer).map(|one| one.platform.describe_owner_selectors());
    let selectors = known.unwrap_or_default();
    let next = format!(
        "create an entry with --parent-id {parent_id}\nand one of the selectors {selectors}"
    );
    record! {
        "name": issuer.name => column("NAME"), label("issuer");
        "platform": platform_name(issuer) => column("PLATFORM");
        "url": issuer.url => column("URL"), label("url");
        "audience": issuer.audience => column("AUDIENCE"), label("audience");
        "keys": if issuer.keys.is_empty() { "published" } else { "given" } => wide("KEYS");
        "parent_id": parent_id => wide("PARENT ID");
        "owner_selectors": selectors;
        "owner_claims": issuer.owner_claims => omit_empty, optional_label("owner claims");
        "claims": issuer.claims => omit_empty, optional_label("claims");
        "warnings": issuer_warnings(issuer) => omit_empty;
        _: next => label("next");
    }
}

fn describe_all(listed: &wire::ListIssuersResponse) -> Vec<Record> {
    let parent = format!("spiffe://{}/spire/issuer", listed.trust_domain);
    let issuers = listed.issuers.iter();
    issuers
        .map(|one| describe(one, &format!("{parent}/{}", one.name)))
        .collect()
}

async fn list(client: &mut ExchangeClient<Channel>) -> Result<wire::ListIssuersResponse, Failure> {
    let request = client.list_issuers(wire::ListIssuersRequest {});
    send_request("list the issuers", request).await
}

async fn put(
    client: &mut ExchangeClient<Channel>,
    args: &AddArgs,
    old: Option<wire::TokenIssuer>,
    context: &Context,
) -> Result<(), Failure> {
    let asked = wire::PutIssuerRequest {
        replace: args.replace || old.is_some(),
        issuer: Some(args.issuer(old, context)?),
    };
    let call = async |asked| client.put_issuer(asked).await;
    let put = send_with_approval(context, "save the issuer", asked, call).await?;
    let issuer = put.issuer.unwrap_or_default();
    if !issuer.url.contains("://") {
        print_note(
            "Most issuer URLs start with https://. Compare the URL with the `iss` claim of a token.",
        );
    }
    for warning in issuer_warnings(&issuer) {
        print_note(&format!("warning: {warning}"));
    }
    context
        .output
        .print_record(&describe(&issuer, &put.parent_id))
}

pub async fn run(command: IssuerCommand, context: &Context) -> Result<(), Failure> {
    let mut client = ExchangeClient::new(context.args.connect_server(&context.host).await?);
    match command {
        IssuerCommand::Add(args) => put(&mut client, &args, None, context).await,
        IssuerCommand::Update(args) => {
            let mut issuers = list(&mut client).await?.issuers.into_iter();
            let old = issuers.find(|one| one.name == args.name);
            let old = old.ok_or_else(|| resource::not_found(&args.name, "issuer"))?;
            put(&mut client, &args, Some(old), context).await
        }
        IssuerCommand::List => {
            let records = describe_all(&list(&mut client).await?);
            context.output.print_records(records, "issuers")
        }
        IssuerCommand::Show { name } => {
            let records = describe_all(&list(&mut client).await?);
            resource::show(records, &name, "issuer", context).await
        }
        IssuerCommand::Remove { name } => {
            let asked = wire::RemoveIssuerRequest { name: name.clone() };
            send_request("remove the issuer", client.remove_issuer(asked)).await?;
            context
                .output
                .print_record(&record! { "removed": name => label("removed") })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_that_the_platform_does_not_use_as_its_issuer_is_flagged() {
        use wire::TokenPlatform::{Github, Gitlab};
        let server = "https://git.example.org/_services/token";
        let slug = format!("{GITHUB}/acme");
        for (platform, wrong, right) in [
            (Github, "https://github.com", GITHUB),
            (Github, "https://git.example.org", server),
            (
                Github,
                "https://acme.ghe.com",
                "https://token.actions.acme.ghe.com",
            ),
            (Github, &*format!("{slug}/"), &*slug),
            (
                Gitlab,
                "https://example.org/gitlab/",
                "https://example.org/gitlab",
            ),
            (
                Gitlab,
                "https://gitlab.com/.well-known/openid-configuration",
                GITLAB,
            ),
        ] {
            let warnings = |url: &str| {
                issuer_warnings(&wire::TokenIssuer {
                    platform: platform.into(),
                    url: url.to_owned(),
                    ..wire::TokenIssuer::default()
                })
            };
            assert!(
                warnings(wrong)
                    .concat()
                    .contains(&format!("probably {right},")),
                "{wrong}"
            );
            assert_eq!(warnings(right), [""; 0]);
        }
    }
}
