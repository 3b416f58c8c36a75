//! `mintmark federation create` and `update`.
//!
//! Both are idempotent. An existing bundle is replaced only if the endpoint cannot be authenticated with it.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use mintmark_cli_common::context::Context;
use mintmark_client::approvals::send_with_approval;
use mintmark_client::connect::send_request;
use mintmark_client::failure::Failure;
use mintmark_client::notice::print_note;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::bundle::document::SkippedKey;
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::partner_bundle::parse_bundle;
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::svid::x509::usability::check_bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::convert::federation::relationship_to_spire;
use mintmark_proto::legacy_messages::is_trust_problem;
use mintmark_proto::mintmark::state::v1 as state;
use mintmark_proto::spire::bundle as bundles;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::trustdomain as wire;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use mintmark_proto::spire::types;
use mintmark_records::authority::other_trust_domain_of;
use mintmark_records::federation::{limit_skipped_keys, post_quantum_url, url_with_pin};
use mintmark_runtime::error_text::describe_with_causes;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::invitation::{parse_authorities, parse_invitation};

/// The authentication profile of a bundle endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum EndpointProfileArg {
    /// Authenticate the endpoint with a Web PKI certificate.
    #[value(name = "https_web")]
    HttpsWeb,
    /// Authenticate the endpoint with an X.509-SVID from its trust domain.
    #[value(name = "https_spiffe")]
    HttpsSpiffe,
}

/// Arguments of `mintmark federation create`.
#[derive(Debug, Args)]
pub struct AcceptArgs {
    /// Trust domain to federate with.
    pub trust_domain: TrustDomain,
    /// File with the output of the partner's `mintmark federation invite`, or - for standard input.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["url", "profile", "endpoint_id", "authorities", "bundle"]
    )]
    invitation: Option<PathBuf>,
    /// URL of the partner's bundle endpoint.
    #[arg(long, value_name = "URL", requires = "profile")]
    url: Option<EndpointUrl>,
    /// Authentication profile of the bundle endpoint.
    #[arg(long, value_enum, requires = "url")]
    profile: Option<EndpointProfileArg>,
    /// SPIFFE ID of the bundle endpoint, for https_spiffe.
    #[arg(
        long,
        value_name = "SPIFFE_ID",
        required_if_eq("profile", "https_spiffe")
    )]
    endpoint_id: Option<String>,
    /// CA certificates from an invitation, used to authenticate an https_spiffe endpoint on first contact.
    #[arg(long, value_name = "BASE64,…", value_delimiter = ',')]
    authorities: Vec<String>,
    /// Bundle file, containing PEM certificates or a SPIFFE bundle document.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with = "authorities",
        required_unless_present_any = ["url", "invitation"]
    )]
    bundle: Option<PathBuf>,
}

/// Arguments of `mintmark federation update`.
#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// Trust domain name.
    pub trust_domain: TrustDomain,
    /// File with the output of the partner's `mintmark federation invite`, or - for standard input.
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["url", "profile", "endpoint_id", "bundle"],
        required_unless_present_any = ["url", "profile", "endpoint_id", "bundle"]
    )]
    invitation: Option<PathBuf>,
    /// URL of the partner's bundle endpoint.
    #[arg(long, value_name = "URL")]
    url: Option<EndpointUrl>,
    /// Authentication profile of the bundle endpoint.
    #[arg(long, value_enum)]
    profile: Option<EndpointProfileArg>,
    /// SPIFFE ID of the bundle endpoint, for https_spiffe.
    #[arg(long, value_name = "SPIFFE_ID")]
    endpoint_id: Option<String>,
    /// Bundle file, containing PEM certificates or a SPIFFE bundle document.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

impl UpdateArgs {
    /// Returns the equivalent arguments of `create`. If the flags change the endpoint, `old` supplies the rest of it.
    pub fn merge(mut self, old: Option<&state::BundleEndpoint>) -> Result<AcceptArgs, Failure> {
        use EndpointProfileArg::{HttpsSpiffe, HttpsWeb};

        if self.url.is_some() || self.profile.is_some() || self.endpoint_id.is_some() {
            if let Some(old) = old {
                let old_id = Some(old.spiffe_id.clone()).filter(|id| !id.is_empty());
                let old_profile = old_id.as_ref().map_or(HttpsWeb, |_| HttpsSpiffe);
                if *self.profile.get_or_insert(old_profile) == HttpsSpiffe {
                    self.endpoint_id = self.endpoint_id.or(old_id);
                }
                self.url = self.url.or_else(|| EndpointUrl::parse(&old.url).ok());
            }
            if self.url.is_none() || self.profile.is_none() {
                let what = format!("{} has no bundle endpoint yet", self.trust_domain);
                let failure = Failure::new(code::USAGE, what);
                return Err(failure.with_next_step("specify both --url and --profile"));
            }
        }
        Ok(AcceptArgs {
            trust_domain: self.trust_domain,
            invitation: self.invitation,
            url: self.url,
            profile: self.profile,
            endpoint_id: self.endpoint_id,
            authorities: Vec::new(),
            bundle: self.bundle,
        })
    }
}

/// The partner's details, from an invitation or from flags.
struct Partner {
    endpoint: Option<BundleEndpoint>,
    bundle: Option<Bundle>,
    pin: Option<TrustDomainKeyPin>,
}

impl AcceptArgs {
    /// Returns true if the arguments specify a bundle and no endpoint.
    pub fn is_bundle_only(&self) -> bool {
        self.invitation.is_none() && self.url.is_none()
    }

    fn partner(&self, warnings: &mut Vec<String>, context: &Context) -> Result<Partner, Failure> {
        let Some(path) = &self.invitation else {
            if self.endpoint_id.is_some() && self.url.is_none() {
                warnings.push(
                    "--endpoint-id is ignored without --url, so this bundle is never refreshed"
                        .to_owned(),
                );
            }
            let bundle = self.bundle(warnings, context)?;
            return Ok(Partner {
                endpoint: self.endpoint()?,
                bundle,
                pin: None,
            });
        };
        let parsed = parse_invitation(&context.read_text(path)?, &self.trust_domain);
        let (endpoint, bundle, pin) = parsed.map_err(|problem| {
            let what = format!(
                "{} is not a valid invitation from {}",
                path.display(),
                self.trust_domain
            );
            Failure::new(code::BUNDLE_INVALID, what).with_reason(problem)
        })?;
        // The pin expires with the invitation, because its key may have been compromised since.
        let is_current = bundle
            .as_ref()
            .is_some_and(|one| check_bundle(one, context.now()).is_ok());
        Ok(Partner {
            endpoint: Some(endpoint),
            bundle,
            pin: pin.filter(|_| is_current),
        })
    }

    fn endpoint(&self) -> Result<Option<BundleEndpoint>, Failure> {
        let Some((url, profile)) = self.url.clone().zip(self.profile) else {
            return Ok(None);
        };
        let name = match profile {
            EndpointProfileArg::HttpsWeb => "https_web",
            EndpointProfileArg::HttpsSpiffe => "https_spiffe",
        };
        let profile = EndpointProfile::parse(name, self.endpoint_id.as_deref());
        let profile = profile.map_err(|error| {
            let what = "cannot use the federated trust domain's bundle endpoint";
            Failure::new(code::PROFILE_INVALID, what).with_cause(&error)
        })?;
        Ok(Some(BundleEndpoint { url, profile }))
    }

    /// Returns the bundle given on the command line, if any.
    fn bundle(
        &self,
        warnings: &mut Vec<String>,
        context: &Context,
    ) -> Result<Option<Bundle>, Failure> {
        if let Some(path) = &self.bundle {
            let text = context.read_text(path)?;
            let parsed = parse_bundle(&self.trust_domain, &text);
            let (bundle, skipped_keys) = parsed.map_err(|problem| {
                let what = format!("{} contains no usable bundle", path.display());
                Failure::new(code::BUNDLE_INVALID, what).with_reason(problem)
            })?;
            let source = path.display().to_string();
            warnings.extend(skipped_key_warnings(&source, &skipped_keys));
            let domain = &self.trust_domain;
            let other = bundle
                .all_x509_authorities()
                .find_map(|one| other_trust_domain_of(&one.certificate, domain));
            warnings.extend(other.map(|other| {
                format!(
                    "{source} contains an authority of {other}, which will be trusted to issue identities of \
                     {domain}: check the file and the name of the trust domain"
                )
            }));
            return Ok(Some(bundle));
        }
        if self.authorities.is_empty() {
            return Ok(None);
        }
        let authorities = self.authorities.iter().map(String::as_str);
        let bundle = parse_authorities(&self.trust_domain, authorities).map_err(|problem| {
            let what = "--authorities has an invalid certificate; the invitation may be truncated";
            Failure::new(code::BUNDLE_INVALID, what).with_reason(problem)
        })?;
        Ok(Some(bundle))
    }
}

fn skipped_key_warnings(source: &str, skipped: &[SkippedKey]) -> Vec<String> {
    let reasons = Vec::from_iter(skipped.iter().map(|key| describe_with_causes(key)));
    let warning = |reason| format!("skipped in {source}: {reason}");
    limit_skipped_keys(&reasons)
        .into_iter()
        .map(warning)
        .collect()
}

/// Warns about keys in a bundle that will not be delivered to workloads. `source` describes where the bundle came from.
pub fn warn_about_unusable_keys(source: &str, bundle: &Bundle, skipped: &[SkippedKey]) {
    let unportable = bundle.clone().remove_unportable_keys();
    let unportable = Vec::from_iter(unportable.iter().map(ToString::to_string));
    print_warnings(&skipped_key_warnings(source, skipped));
    for key in limit_skipped_keys(&unportable) {
        print_note(&format!("warning: skipped in {source}: {key}"));
    }
}

pub fn expiry_warning(bundle: &Bundle, context: &Context) -> Option<String> {
    let (domain, problem) = (
        &bundle.trust_domain,
        check_bundle(bundle, context.now()).err()?,
    );
    Some(format!(
        "in the given bundle of {domain}, {problem}; ask its operators for the current one"
    ))
}

pub fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        print_note(&format!("warning: {warning}"));
    }
}

/// Creates or updates the federation and fetches its bundle. Prints and returns the warnings about the bundle file.
pub async fn run(
    args: &AcceptArgs,
    old_endpoint: Option<&state::BundleEndpoint>,
    channel: Channel,
    context: &Context,
) -> Result<Vec<String>, Failure> {
    let mut warnings = Vec::new();
    let mut partner = args.partner(&mut warnings, context)?;
    // An invitation always has the classical URL, and must not undo the opt-in to ML-DSA roots.
    if (args.invitation.is_some() || !args.authorities.is_empty())
        && old_endpoint.is_some_and(|old| post_quantum_url(&old.url).is_none())
        && let Some(endpoint) = &mut partner.endpoint
        && let Some(Ok(url)) =
            post_quantum_url(endpoint.url.as_str()).map(|url| EndpointUrl::parse(&url))
    {
        endpoint.url = url;
    }
    warnings.extend(
        partner
            .bundle
            .as_ref()
            .and_then(|one| expiry_warning(one, context)),
    );
    print_warnings(&warnings);
    federate(args, old_endpoint.is_some(), partner, channel, context).await?;
    Ok(warnings)
}

async fn federate(
    args: &AcceptArgs,
    has_endpoint: bool,
    Partner {
        endpoint,
        bundle,
        pin,
    }: Partner,
    channel: Channel,
    context: &Context,
) -> Result<(), Failure> {
    let Some(endpoint) = endpoint else {
        return set_bundle(args, bundle, channel, context).await;
    };
    let domain = &args.trust_domain;
    let mut wanted = relationship_to_spire(domain, &endpoint, bundle.as_ref(), None);
    if let Some(pin) = pin {
        wanted.bundle_endpoint_url = url_with_pin(endpoint.url.as_str(), &pin);
    }
    let mut client = TrustDomainClient::new(channel);
    // With approvals, trying to create an existing federation would open a request that can only fail.
    if !has_endpoint {
        match create(&mut client, wanted.clone(), context).await? {
            Ok(()) => return refresh(&mut client, domain).await,
            Err(refused) if refused.code() == Code::AlreadyExists => {}
            Err(refused) => {
                let operation = format!("federate with {domain}");
                return Err(Failure::from_status(&operation, &refused));
            }
        }
    }
    if args.bundle.is_none() {
        // Prefer the existing bundle, because it contains data that an invitation lacks, such as JWT keys.
        update(&mut client, wanted.clone(), false, context).await?;
        let refreshed = refresh(&mut client, domain).await;
        // If the endpoint is merely unreachable, an old invitation must not restore authorities that the partner has
        // since revoked.
        let needs_bundle = |failure: &Failure| is_trust_problem(failure.reason());
        if bundle.is_none() || !refreshed.as_ref().is_err_and(needs_bundle) {
            return refreshed;
        }
    }
    update(&mut client, wanted, true, context).await?;
    refresh(&mut client, domain).await
}

/// Triggers an immediate bundle fetch on the servers.
pub async fn refresh(
    client: &mut TrustDomainClient<Channel>,
    domain: &TrustDomain,
) -> Result<(), Failure> {
    let operation = format!(
        "fetch the bundle of {domain} yet; the federation is configured, and the servers retry automatically"
    );
    let asked = wire::RefreshBundleRequest {
        trust_domain: domain.to_string(),
    };
    send_request(&operation, client.refresh_bundle(asked)).await
}

/// Converts the status of a single-item batch to a result.
fn only(status: Option<types::Status>) -> Result<(), Status> {
    match status {
        Some(status) if status.code == 0 => Ok(()),
        Some(status) => Err(Status::new(Code::from(status.code), status.message)),
        None => Err(Status::internal("the server's response is empty")),
    }
}

/// Creates a federation relationship. A rejection by the server is returned as the inner error.
pub async fn create(
    client: &mut TrustDomainClient<Channel>,
    relationship: types::FederationRelationship,
    context: &Context,
) -> Result<Result<(), Status>, Failure> {
    let operation = format!("federate with {}", relationship.trust_domain);
    let asked = wire::BatchCreateFederationRelationshipRequest {
        federation_relationships: vec![relationship],
        output_mask: None,
    };
    let call = async |asked| client.batch_create_federation_relationship(asked).await;
    let answer = send_with_approval(context, &operation, asked, call).await?;
    let mut results = answer.results.into_iter();
    Ok(only(results.next().and_then(|result| result.status)))
}

/// Changes the endpoint of a federation, and optionally its bundle.
pub async fn update(
    client: &mut TrustDomainClient<Channel>,
    wanted: types::FederationRelationship,
    with_bundle: bool,
    context: &Context,
) -> Result<(), Failure> {
    let operation = format!("update the federation with {}", wanted.trust_domain);
    let asked = wire::BatchUpdateFederationRelationshipRequest {
        federation_relationships: vec![wanted],
        input_mask: Some(types::FederationRelationshipMask {
            bundle_endpoint_url: true,
            bundle_endpoint_profile: true,
            trust_domain_bundle: with_bundle,
        }),
        output_mask: None,
    };
    let call = async |asked| client.batch_update_federation_relationship(asked).await;
    let answer = send_with_approval(context, &operation, asked, call).await?;
    let mut results = answer.results.into_iter();
    let updated = only(results.next().and_then(|result| result.status));
    updated.map_err(|refused| Failure::from_status(&operation, &refused))
}

/// Sets a static bundle for a trust domain that has no endpoint. The bundle changes only when an operator replaces it.
async fn set_bundle(
    args: &AcceptArgs,
    bundle: Option<Bundle>,
    channel: Channel,
    context: &Context,
) -> Result<(), Failure> {
    let bundle = bundle.unwrap_or_else(|| Bundle::empty(args.trust_domain.clone()));
    put_bundle(bundle_to_spire(&bundle, None), channel, context).await
}

/// Sets the bundle of a federated trust domain.
pub async fn put_bundle(
    bundle: types::Bundle,
    channel: Channel,
    context: &Context,
) -> Result<(), Failure> {
    let operation = format!("set the bundle of {}", bundle.trust_domain);
    let asked = bundles::BatchSetFederatedBundleRequest {
        bundle: vec![bundle],
        output_mask: None,
    };
    let mut client = BundleClient::new(channel);
    let call = async |asked| client.batch_set_federated_bundle(asked).await;
    let answer = send_with_approval(context, &operation, asked, call).await?;
    let mut results = answer.results.into_iter();
    let set = only(results.next().and_then(|result| result.status));
    set.map_err(|refused| Failure::from_status(&operation, &refused))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;
    use mintmark_identity::authority_key::AuthorityKey;
    use mintmark_identity::clock::Timestamp;
    use mintmark_identity::svid::x509::{CaSubject, Serial, self_signed_authority};
    use mintmark_identity::validity::Validity;
    use mintmark_proto::mintmark::federation::v1::Invitation;
    use mintmark_runtime::host::Host;

    use super::*;
    use crate::args::{Cli, Command};
    use crate::command::federation::FederationCommand;
    use crate::command::federation::invitation::format_invitation;
    use mintmark_cli_common::output::{Output, OutputFormat};

    fn authority() -> Vec<u8> {
        let domain = TrustDomain::parse("partner.test").unwrap();
        let key = AuthorityKey::generate(false).unwrap();
        let validity = Validity {
            not_before: Timestamp::from_unix_secs(1_800_000_000),
            not_after: Timestamp::from_unix_secs(1_800_086_400),
        };
        let serial = Serial::from_bytes([1; 16]).unwrap();
        self_signed_authority(&domain, &key, serial, validity, &CaSubject::default()).unwrap()
    }

    /// Parses a command line into its arguments and context.
    fn parse(line: &str) -> Result<(AcceptArgs, Context), clap::Error> {
        let cli = Cli::try_parse_from(line.split(' '))?;
        let context = Context::new(Host::os(), Output::new(OutputFormat::Json), cli.global.args);
        match cli.command {
            Command::Federation(FederationCommand::Accept(args)) => Ok((args, context)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn an_invitation_is_one_line_that_has_everything() {
        let (first, second) = (authority(), authority());
        let mut invitation = Invitation {
            pin: Vec::new(),
            trust_domain: "partner.test".to_owned(),
            endpoint: Some(state::BundleEndpoint {
                url: "https://ca.partner.test:8443/".to_owned(),
                spiffe_id: "spiffe://partner.test/spire/server".to_owned(),
            }),
            authorities: vec![first.clone(), second.clone()],
            valid_until_ms: 0,
        };
        let line = format_invitation(&invitation);
        let (args, context) = parse(&line).unwrap();
        let endpoint = args.endpoint().unwrap().unwrap();
        assert_eq!(invitation.endpoint, Some((&endpoint).into()));
        let bundle = args.bundle(&mut Vec::new(), &context).unwrap().unwrap();
        let known: Vec<_> = bundle.x509.iter().map(|one| &one.certificate[..]).collect();
        assert_eq!(known, [&first[..], &second[..]]);
        let as_data = parse_invitation(&line, &args.trust_domain).unwrap();
        assert_eq!(as_data, (endpoint, Some(bundle), None));

        // A truncated copy of the line.
        let (args, context) = parse(&line[..line.len() - 20]).unwrap();
        let refused = args
            .bundle(&mut Vec::new(), &context)
            .unwrap_err()
            .to_string();
        assert!(refused.contains("MM-3662"), "{refused}");

        invitation.endpoint.as_mut().unwrap().spiffe_id.clear();
        let (args, context) = parse(&format_invitation(&invitation)).unwrap();
        let endpoint = args.endpoint().unwrap().unwrap();
        assert_eq!(endpoint.profile, EndpointProfile::HttpsWeb);
        assert_eq!(args.bundle(&mut Vec::new(), &context).unwrap(), None);
    }

    #[test]
    fn an_update_keeps_the_unspecified_parts_of_the_endpoint() {
        let endpoint = |url: &str, spiffe_id: &str| state::BundleEndpoint {
            url: url.to_owned(),
            spiffe_id: spiffe_id.to_owned(),
        };
        let update = |flags: &str, old: Option<&state::BundleEndpoint>| {
            let start = ["mintmark", "federation", "update", "partner.test"];
            let cli = Cli::try_parse_from(start.into_iter().chain(flags.split(' '))).unwrap();
            let Command::Federation(FederationCommand::Update(args)) = cli.command else {
                panic!("{flags}");
            };
            let new = args.merge(old).and_then(|args| args.endpoint());
            let new = new.map_err(|failure| failure.code().to_string())?;
            Ok::<_, String>(new.as_ref().map(state::BundleEndpoint::from))
        };
        let (a, b) = ("https://a.test/", "https://b.test/");
        let (first, second) = ("spiffe://partner.test/a", "spiffe://partner.test/b");
        let (spiffe, web) = (endpoint(a, first), endpoint(a, ""));
        for (flags, old, new) in [
            (&*format!("--url {b}"), &spiffe, endpoint(b, first)),
            (&format!("--url {b}"), &web, endpoint(b, "")),
            (
                &format!("--endpoint-id {second}"),
                &spiffe,
                endpoint(a, second),
            ),
            ("--profile https_web", &spiffe, web.clone()),
        ] {
            assert_eq!(update(flags, Some(old)), Ok(Some(new)), "{flags}");
        }
        assert_eq!(update("--bundle b.pem", Some(&spiffe)), Ok(None));
        for flags in ["--profile https_spiffe", &format!("--endpoint-id {first}")] {
            assert_eq!(update(flags, Some(&web)).unwrap_err(), "MM-3661");
        }
        assert_eq!(update(&format!("--url {b}"), None).unwrap_err(), "MM-3004");
    }

    #[test]
    fn fed_13_36_what_is_missing_is_asked_for_and_not_guessed() {
        let start = "mintmark federation create partner.test";
        for rest in [
            "",
            " --url https://partner.test",
            " --profile https_web",
            " --url http://partner.test --profile https_web",
            " --url https://partner.test --profile https_spiffe",
        ] {
            assert!(parse(&format!("{start}{rest}")).is_err(), "{rest}");
        }
        let needless = " --url https://partner.test --profile https_web --endpoint-id spiffe://a/b";
        let (args, _) = parse(&format!("{start}{needless}")).unwrap();
        assert!(args.endpoint().unwrap_err().to_string().contains("MM-3661"));
    }
}
