//! The text form of an invitation.
//!
//! An invitation is a single line. A partner with release 0.3 runs it as a command, so it must keep that release's
//! spelling, `federation accept`. Because it comes from another organization, [`parse_invitation`] treats it as data
//! and accepts only the options that [`format_invitation`] writes. File names and global options are never accepted.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mintmark_client::shell::quote;
use mintmark_identity::bundle::{Bundle, BundleCertificate};
use mintmark_identity::federation::{BundleEndpoint, EndpointProfile, EndpointUrl};
use mintmark_identity::statement::TrustDomainKeyPin;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::mintmark::federation::v1::Invitation;
use mintmark_records::federation::{pin_in_url, url_with_pin};

pub fn format_invitation(invitation: &Invitation) -> String {
    let endpoint = invitation.endpoint.clone().unwrap_or_default();
    let domain = quote(&invitation.trust_domain);
    let mut url = url_with_pin(&endpoint.url, &invitation.pin);
    // A `#` within a word needs no quotes, which would break scripts that split the line at spaces.
    if quote(&endpoint.url) != endpoint.url {
        url = quote(&url).into_owned();
    }
    let start = format!("mintmark federation accept {domain} --url {url}");
    if endpoint.spiffe_id.is_empty() {
        return format!("{start} --profile https_web");
    }
    let authorities = invitation.authorities.iter();
    let authorities: Vec<_> = authorities.map(|der| URL_SAFE_NO_PAD.encode(der)).collect();
    format!(
        "{start} --profile https_spiffe --endpoint-id {} --authorities {}",
        quote(&endpoint.spiffe_id),
        authorities.join(",")
    )
}

/// Returns the endpoint, bundle and pin from an invitation issued by `expected`. The operator must specify this
/// trust domain, so that a partner cannot replace another partner's authorities.
pub fn parse_invitation(
    text: &str,
    expected: &TrustDomain,
) -> Result<(BundleEndpoint, Option<Bundle>, Option<TrustDomainKeyPin>), String> {
    const MALFORMED: &str = "it is not the unmodified output of `mintmark federation invite`";
    // No value contains whitespace.
    let words: Vec<String> = text.split_whitespace().map(unquote).collect();
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let [
        "mintmark",
        "federation",
        "accept",
        domain,
        "--url",
        url,
        "--profile",
        profile,
        rest @ ..,
    ] = words.as_slice()
    else {
        return Err(MALFORMED.to_owned());
    };
    let (endpoint_id, authorities) = match rest {
        [] => (None, None),
        ["--endpoint-id", id, "--authorities", authorities] => (Some(*id), Some(*authorities)),
        _ => return Err(MALFORMED.to_owned()),
    };
    let domain = TrustDomain::parse(domain).map_err(|error| format!("trust domain: {error}"))?;
    if domain != *expected {
        return Err(format!("it is for the trust domain {domain}"));
    }
    let endpoint = BundleEndpoint {
        url: EndpointUrl::parse(url).map_err(|error| format!("the URL {error}"))?,
        profile: EndpointProfile::parse(profile, endpoint_id).map_err(|error| error.to_string())?,
    };
    let bundle = authorities.map(|list| parse_authorities(expected, list.split(',')));
    Ok((endpoint, bundle.transpose()?, pin_in_url(url)))
}

/// Parses the base64url certificates of `--authorities`.
pub fn parse_authorities<'a>(
    trust_domain: &TrustDomain,
    authorities: impl Iterator<Item = &'a str>,
) -> Result<Bundle, String> {
    let parse = |text: &str| {
        let der = URL_SAFE_NO_PAD.decode(text.trim_end_matches('='));
        let der = der.map_err(|error| error.to_string())?;
        BundleCertificate::parse(&der).map_err(|error| error.to_string())
    };
    Ok(Bundle {
        x509: authorities.map(parse).collect::<Result<_, _>>()?,
        ..Bundle::empty(trust_domain.clone())
    })
}

/// Reverses [`quote`].
fn unquote(word: &str) -> String {
    let quoted = word
        .strip_prefix('\'')
        .and_then(|rest| rest.strip_suffix('\''));
    quoted.map_or_else(|| word.to_owned(), |inner| inner.replace("'\\''", "'"))
}

#[cfg(test)]
mod tests {
    use mintmark_proto::mintmark::state::v1 as state;

    use super::*;

    fn partner() -> TrustDomain {
        TrustDomain::parse("partner.test").unwrap()
    }

    fn line(url: &str) -> String {
        format_invitation(&Invitation {
            trust_domain: "partner.test".to_owned(),
            endpoint: Some(state::BundleEndpoint {
                url: url.to_owned(),
                spiffe_id: String::new(),
            }),
            ..Invitation::default()
        })
    }

    #[test]
    fn an_invitation_is_written_and_read_as_in_release_0_3() {
        let url = "https://ca.partner.test/";
        let released = "mintmark federation accept partner.test --url https://ca.partner.test/ --profile https_web";
        assert_eq!(line(url), released);
        let (endpoint, ..) = parse_invitation(released, &partner()).unwrap();
        assert_eq!(endpoint.url.as_str(), url);
    }

    #[test]
    fn a_url_with_shell_characters_is_read_as_data() {
        let url = "https://[2001:db8::1]:8443/it's?a=$(b)&c=;d";
        let (endpoint, bundle, _) = parse_invitation(&(line(url) + "\r\n"), &partner()).unwrap();
        assert_eq!((endpoint.url.as_str(), bundle), (url, None));
    }

    #[test]
    fn an_invitation_with_anything_added_or_for_another_domain_is_refused() {
        let line = line("https://ca.partner.test/");
        for text in [
            format!("{line}; true"),
            format!("{line}\ntrue"),
            format!("{line} --bundle bundle.pem"),
            format!("{line} --server-socket other.sock"),
            format!("true && {line}"),
            line.replace("accept partner.test", "accept other.test"),
            line.replace("https_web", "https_spiffe"),
            String::new(),
        ] {
            assert!(parse_invitation(&text, &partner()).is_err(), "{text}");
        }
    }
}
