//! Reads a SPIRE server's records from its API or from the output of its CLI.
//!
//! A file may have a byte order mark, Windows line endings and any number of JSON documents. Every document is either
//! parsed or reported in an error; none is silently ignored.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mintmark_cli_common::context::Context;
use mintmark_client::connect::{RESPONSE_BYTES_MAX, channel_options, send_request};
use mintmark_client::consistency::Consistency;
use mintmark_client::failure::Failure;
use mintmark_client::pagination::fetch_all;
use mintmark_identity::bundle::Bundle;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_proto::code;
use mintmark_proto::convert::bundle::bundle_to_spire;
use mintmark_proto::spire::bundle::bundle_client::BundleClient;
use mintmark_proto::spire::bundle::{GetBundleRequest, ListFederatedBundlesRequest};
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::list_entries_request::Filter;
use mintmark_proto::spire::trustdomain::ListFederationRelationshipsRequest;
use mintmark_proto::spire::trustdomain::trust_domain_client::TrustDomainClient;
use mintmark_proto::spire::types;
use mintmark_proto::spire::types::federation_relationship::BundleEndpointProfile;
use mintmark_runtime::dial::DialTarget;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::grpc::create_channel;
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use tonic::transport::Channel;

use super::report::ImportReport;
use crate::command::entry::document::EntryDocument;
use crate::command::entry::field_formats::{deserialize_number, null_as_default};
use crate::command::entry::requests;

/// The records read from SPIRE.
#[derive(Debug, Default)]
pub struct SpireRecords {
    /// The server's trust domain, or `None` if the records came from files.
    pub trust_domain: Option<String>,
    pub entries: Vec<EntryDocument>,
    /// The bundles of the server's own trust domain and of federated trust domains.
    pub bundles: Vec<types::Bundle>,
    pub relationships: Vec<types::FederationRelationship>,
    /// Unusable keys found in bundle documents, with the reason why each was skipped.
    pub skipped_keys: Vec<(String, String)>,
    /// The lists that are incomplete because their last page in the files has a next-page token.
    pub incomplete_lists: BTreeSet<&'static str>,
}

impl SpireRecords {
    /// Checks that the trust domains match, since the cluster could not otherwise issue the same identities.
    pub fn check_trust_domain(&self, local_domain: &TrustDomain) -> Result<(), Failure> {
        match self.trust_domain.as_deref() {
            Some(theirs) if theirs != local_domain.as_str() => {
                let what = format!(
                    "the SPIRE server's trust domain is {theirs}, but this cluster's is {local_domain}"
                );
                Err(Failure::new(code::SPIRE_DOMAIN_DIFFERS, what))
            }
            _ => Ok(()),
        }
    }

    pub fn bundle_of(&self, domain: &TrustDomain) -> Option<&types::Bundle> {
        let mut bundles = self.bundles.iter();
        bundles.find(|bundle| bundle.trust_domain == domain.as_str())
    }

    /// Reports the parts of the input that are dropped before the import steps run.
    pub fn report_omissions(&self, own: &TrustDomain, report: &mut ImportReport) {
        for (key, reason) in &self.skipped_keys {
            report.record_skipped(key, reason);
        }
        let first = self.bundle_of(own);
        let bundles = self.bundles.iter();
        let mut of_own = bundles.filter(|bundle| bundle.trust_domain == own.as_str());
        if of_own.any(|bundle| Some(bundle) != first) {
            let why = "only the first one is read: import each one separately";
            report.record_skipped(format!("additional bundles for {own}"), why);
        }
        for list in &self.incomplete_lists {
            let why = "the file ends with a `next_page_token`: export the remaining pages too";
            report.record_skipped(format!("further {list}"), why);
        }
    }

    /// Returns the foreign bundles for which SPIRE reports no endpoint.
    pub fn bundles_without_endpoint(
        &self,
        local_domain: &TrustDomain,
    ) -> impl Iterator<Item = &types::Bundle> {
        self.bundles.iter().filter(move |bundle| {
            let mut relationships = self.relationships.iter();
            bundle.trust_domain != local_domain.as_str()
                && !relationships.any(|one| one.trust_domain == bundle.trust_domain)
        })
    }

    /// Adds one JSON document from any of SPIRE's commands.
    fn add(&mut self, document: Value, own: &TrustDomain) -> Result<(), String> {
        let fields = match document {
            // Some commands print an array of responses.
            Value::Array(items) => {
                return items.into_iter().try_for_each(|item| self.add(item, own));
            }
            Value::Object(fields) => fields,
            other => return Err(format!("{other} is not valid SPIRE command output")),
        };
        let lists = ["entries", "bundles", "federation_relationships"];
        if lists.iter().any(|name| fields.contains_key(*name)) {
            let token = fields.get("next_page_token").and_then(Value::as_str);
            for list in lists.into_iter().filter(|name| fields.contains_key(*name)) {
                if token.is_some_and(|token| !token.is_empty()) {
                    self.incomplete_lists.insert(list)
                } else {
                    self.incomplete_lists.remove(list)
                };
            }
            for (name, value) in fields {
                match name.as_str() {
                    "entries" => self.entries.extend(read::<Vec<EntryDocument>>(value)?),
                    "bundles" => {
                        let bundles = read::<Vec<BundleRecord>>(value)?;
                        self.bundles.extend(bundles.into_iter().map(Into::into));
                    }
                    "federation_relationships" => {
                        let all = read::<Vec<RelationshipRecord>>(value)?;
                        self.relationships.extend(all.into_iter().map(Into::into));
                    }
                    "next_page_token" => {}
                    other => return Err(format!("unexpected field `{other}` next to a list")),
                }
            }
            return Ok(());
        }
        let has = |name: &str| fields.contains_key(name);
        if has("spiffe_id") {
            self.entries.push(read(Value::Object(fields))?);
        } else if has("bundle_endpoint_url") {
            let relationship: RelationshipRecord = read(Value::Object(fields))?;
            self.relationships.push(relationship.into());
        } else if has("x509_authorities") || has("jwt_authorities") {
            let bundle: BundleRecord = read(Value::Object(fields))?;
            self.bundles.push(bundle.into());
        } else if has("keys") {
            self.add_own_document(fields, own)?;
        } else {
            let names: Vec<_> = fields.keys().take(5).cloned().collect();
            let names = names.join(", ");
            return Err(format!("cannot import an object with the fields [{names}]"));
        }
        Ok(())
    }

    /// Adds the output of `bundle show -format spiffe`, which does not include a trust domain name. If it is actually a
    /// partner's bundle, this can only be detected from its certificates.
    fn add_own_document(
        &mut self,
        fields: Map<String, Value>,
        own: &TrustDomain,
    ) -> Result<(), String> {
        let text = Value::Object(fields).to_string();
        let read = Bundle::from_document(own, text.as_bytes());
        let (bundle, skipped) = read.map_err(|error| error.to_string())?;
        self.bundles.push(bundle_to_spire(&bundle, None));
        self.skipped_keys.extend(skipped.iter().map(|key| {
            let name = format!("keys[{}] of SPIRE's bundle", key.index);
            (name, describe_with_causes(&key.reason))
        }));
        Ok(())
    }
}

fn read<T: DeserializeOwned>(value: Value) -> Result<T, String> {
    serde_json::from_value(value).map_err(|error| error.to_string())
}

/// A bundle as printed by SPIRE's CLI.
#[derive(Deserialize)]
struct BundleRecord {
    trust_domain: String,
    #[serde(default, deserialize_with = "null_as_default")]
    x509_authorities: Vec<X509Record>,
    #[serde(default, deserialize_with = "null_as_default")]
    jwt_authorities: Vec<JwtRecord>,
    #[serde(default, deserialize_with = "null_as_default")]
    wit_authorities: Vec<JwtRecord>,
    #[serde(default, deserialize_with = "deserialize_number")]
    refresh_hint: i64,
}

#[derive(Deserialize)]
struct X509Record {
    #[serde(deserialize_with = "base64_bytes")]
    asn1: Vec<u8>,
    #[serde(default)]
    tainted: bool,
}

#[derive(Deserialize)]
struct JwtRecord {
    #[serde(deserialize_with = "base64_bytes")]
    public_key: Vec<u8>,
    key_id: String,
    #[serde(default, deserialize_with = "deserialize_number")]
    expires_at: i64,
    #[serde(default)]
    tainted: bool,
}

/// A federation relationship as printed by SPIRE's CLI.
#[derive(Deserialize)]
struct RelationshipRecord {
    trust_domain: String,
    bundle_endpoint_url: String,
    https_spiffe: Option<HttpsSpiffeRecord>,
    trust_domain_bundle: Option<BundleRecord>,
}

#[derive(Deserialize)]
struct HttpsSpiffeRecord {
    endpoint_spiffe_id: String,
}

fn base64_bytes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let text = String::deserialize(deserializer)?;
    STANDARD.decode(text).map_err(D::Error::custom)
}

impl From<BundleRecord> for types::Bundle {
    fn from(record: BundleRecord) -> Self {
        let x509 = record.x509_authorities.into_iter();
        let jwt = record.jwt_authorities.into_iter();
        let wit = record.wit_authorities.into_iter();
        Self {
            trust_domain: record.trust_domain,
            x509_authorities: x509
                .map(|one| types::X509Certificate {
                    asn1: one.asn1,
                    tainted: one.tainted,
                })
                .collect(),
            jwt_authorities: jwt
                .map(|one| types::JwtKey {
                    public_key: one.public_key,
                    key_id: one.key_id,
                    expires_at: one.expires_at,
                    tainted: one.tainted,
                })
                .collect(),
            post_quantum_authorities: Vec::new(),
            wit_authorities: wit
                .map(|one| types::WitKey {
                    public_key: one.public_key,
                    key_id: one.key_id,
                    expires_at: one.expires_at,
                    tainted: one.tainted,
                })
                .collect(),
            refresh_hint: record.refresh_hint,
            ..Self::default()
        }
    }
}

impl From<RelationshipRecord> for types::FederationRelationship {
    fn from(record: RelationshipRecord) -> Self {
        let profile = match record.https_spiffe {
            None => BundleEndpointProfile::HttpsWeb(types::HttpsWebProfile::default()),
            Some(HttpsSpiffeRecord { endpoint_spiffe_id }) => {
                BundleEndpointProfile::HttpsSpiffe(types::HttpsspiffeProfile { endpoint_spiffe_id })
            }
        };
        Self {
            trust_domain: record.trust_domain,
            bundle_endpoint_url: record.bundle_endpoint_url,
            bundle_endpoint_profile: Some(profile),
            trust_domain_bundle: record.trust_domain_bundle.map(Into::into),
        }
    }
}

/// Reads files written by SPIRE's CLI.
pub fn read_files(
    files: &[PathBuf],
    local_domain: &TrustDomain,
    context: &Context,
) -> Result<SpireRecords, Failure> {
    let mut records = SpireRecords::default();
    for path in files {
        parse_text(&context.read_text(path)?, local_domain, &mut records)
            .map_err(|why| unreadable(path, why))?;
    }
    Ok(records)
}

fn unreadable(path: &Path, why: String) -> Failure {
    let what = format!(
        "{} is not the output of a SPIRE command with `-output json`",
        path.display()
    );
    Failure::new(code::SPIRE_DATA_INVALID, what).with_reason(why)
}

/// Parses every document in the text, since users may concatenate the output of several commands.
fn parse_text(text: &str, own: &TrustDomain, records: &mut SpireRecords) -> Result<(), String> {
    let documents = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let mut count = 0_usize;
    for document in documents {
        records.add(document.map_err(|error| error.to_string())?, own)?;
        count = count.saturating_add(1);
    }
    match count {
        0 => Err("it is empty".to_owned()),
        _ => Ok(()),
    }
}

/// Connects to a SPIRE server that runs as `expected_uid` (by default, root or the current user). The check is needed
/// because any local user can create SPIRE's default socket if its directory is missing.
pub async fn connect(
    socket: &Path,
    expected_uid: Option<u32>,
    context: &Context,
) -> Result<Channel, Failure> {
    let network = &context.host.network;
    let connected = network.connect_unix_with_peer_uid(socket).await;
    let (_, uid) = connected.map_err(|error| {
        let what = format!("cannot reach the SPIRE server at {}", socket.display());
        Failure::new(code::SOCKET_UNREACHABLE, what)
            .with_cause(&error)
            .with_next_step(
                "run the command as root on the SPIRE server's host, and pass its configured `socket_path` with \
                 --spire-socket",
            )
    })?;
    if !is_trusted_user(uid, expected_uid, nix::unistd::geteuid().as_raw()) {
        let what = format!(
            "{} is served by uid {uid}, which is not trusted",
            socket.display()
        );
        return Err(Failure::new(code::SPIRE_SOCKET_UNTRUSTED, what).with_next_step(
            "look up the user that your SPIRE server runs as, and pass its ID with --spire-uid; if the IDs \
             differ, this socket does not belong to SPIRE",
        ));
    }
    let target = DialTarget::UnixOfUser(socket.to_owned(), uid);
    Ok(create_channel(network.clone(), target, channel_options()))
}

fn is_trusted_user(uid: u32, expected_uid: Option<u32>, own_uid: u32) -> bool {
    expected_uid.map_or(uid == 0 || uid == own_uid, |expected| uid == expected)
}

/// Builds a name for a SPIRE server from its host and socket, because SPIRE has no stable identifier.
pub fn server_name(socket: &Path, context: &Context) -> String {
    let host = context.host.machine_name().unwrap_or_default();
    let socket = std::path::absolute(socket).unwrap_or_else(|_| socket.to_owned());
    format!("{host}:{}", socket.display())
}

/// Fetches all records from a SPIRE server.
pub async fn fetch_from_spire_server(channel: Channel) -> Result<SpireRecords, Failure> {
    let asked = GetBundleRequest { output_mask: None };
    let mut client = BundleClient::new(channel.clone());
    let own = send_request("get SPIRE's bundle", client.get_bundle(asked)).await?;
    let mut entries =
        EntryClient::new(channel.clone()).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let entries = requests::list(&mut entries, Filter::default(), Consistency::Local).await?;
    let others = read_bundles(channel.clone()).await?;
    Ok(SpireRecords {
        trust_domain: Some(own.trust_domain.clone()),
        // SPIRE's revisions and creation times do not apply here.
        entries: entries
            .into_iter()
            .map(|entry| EntryDocument {
                revision: 0,
                created_at: 0,
                ..entry
            })
            .collect(),
        bundles: [vec![own], others].concat(),
        relationships: read_relationships(channel).await?,
        ..SpireRecords::default()
    })
}

async fn read_bundles(channel: Channel) -> Result<Vec<types::Bundle>, Failure> {
    let mut client = BundleClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    fetch_all(async |page_token| {
        let call = client.list_federated_bundles(ListFederatedBundlesRequest {
            page_token,
            ..ListFederatedBundlesRequest::default()
        });
        let page = send_request("list SPIRE's federated bundles", call).await?;
        Ok((page.bundles, page.next_page_token))
    })
    .await
}

async fn read_relationships(
    channel: Channel,
) -> Result<Vec<types::FederationRelationship>, Failure> {
    let mut client = TrustDomainClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    fetch_all(async |page_token| {
        let request = ListFederationRelationshipsRequest {
            page_token,
            ..ListFederationRelationshipsRequest::default()
        };
        let call = async { unless_unknown(client.list_federation_relationships(request).await) };
        let page = send_request("list SPIRE's federations", call).await?;
        Ok((page.federation_relationships, page.next_page_token))
    })
    .await
}

/// Treats an RPC that older SPIRE servers do not implement as an empty response.
fn unless_unknown<T: Default>(
    answer: Result<tonic::Response<T>, tonic::Status>,
) -> Result<tonic::Response<T>, tonic::Status> {
    match answer {
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            Ok(tonic::Response::new(T::default()))
        }
        answer => answer,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

    use super::*;

    const ENTRIES: &str = r#"{"entries":[{"id":"6f1c","spiffe_id":{"trust_domain":"example.org","path":"/web"},
        "parent_id":{"trust_domain":"example.org","path":"/node/a"},"selectors":[{"type":"unix","value":"uid:1"}],
        "x509_svid_ttl":0,"federates_with":[],"admin":false,"downstream":false,"expires_at":"0","dns_names":[],
        "revision_number":"3","store_svid":false,"jwt_svid_ttl":0,"hint":"","created_at":"1790000000",
        "additional_attributes":{"disable_x509_svid_prefetch":false,"jwt_svid_include_jti":false}}],
        "next_page_token":""}"#;
    const BUNDLE: &str = r#"{"trust_domain":"example.org","x509_authorities":[{"asn1":"AQI=","tainted":false}],
        "jwt_authorities":[{"public_key":"AwQ=","key_id":"k","expires_at":"1790000000","tainted":true}],
        "refresh_hint":"300","sequence_number":"1","wit_authorities":[]}"#;
    const FEDERATIONS: &str = r#"{"federation_relationships":[{"trust_domain":"a.test","bundle_endpoint_url":"https://a.test",
        "https_web":{}},{"trust_domain":"b.test","bundle_endpoint_url":"https://b.test",
        "https_spiffe":{"endpoint_spiffe_id":"spiffe://b.test/s"}}],"next_page_token":""}"#;

    fn parse(text: &str) -> Result<SpireRecords, String> {
        let own = TrustDomain::parse("example.org").unwrap();
        let mut records = SpireRecords::default();
        parse_text(text, &own, &mut records).map(|()| records)
    }

    #[test]
    fn one_file_may_have_the_output_of_many_commands_with_any_line_ends() {
        let others = BUNDLE.replace("example.org", "c.test");
        let others = format!("{{\"bundles\":[{others}],\"next_page_token\":\"\"}}");
        let all = [ENTRIES, BUNDLE, &others, FEDERATIONS].join("\n");
        for text in [
            all.clone(),
            all.replace('\n', "\r\n"),
            format!("[{}]", all.replace("}\n{", "},{")),
        ] {
            let records = parse(&text).unwrap();
            assert_eq!(records.entries[0].spiffe_id, "spiffe://example.org/web");
            let own = TrustDomain::parse("example.org").unwrap();
            let bundle = records.bundle_of(&own).unwrap();
            assert_eq!(bundle.x509_authorities[0].asn1, [1, 2]);
            assert!(bundle.jwt_authorities[0].tainted);
            let alone: Vec<_> = records.bundles_without_endpoint(&own).collect();
            assert_eq!(alone[0].trust_domain, "c.test");
            let web = &records.relationships[0].bundle_endpoint_profile;
            assert!(matches!(web, Some(BundleEndpointProfile::HttpsWeb(_))));
            let spiffe = &records.relationships[1].bundle_endpoint_profile;
            assert!(matches!(
                spiffe,
                Some(BundleEndpointProfile::HttpsSpiffe(_))
            ));
        }
    }

    #[test]
    fn unusable_keys_further_bundles_and_missing_pages_are_reported() {
        let omitted = |text: &str| {
            let mut report = ImportReport::default();
            let own = TrustDomain::parse("example.org").unwrap();
            parse(text).unwrap().report_omissions(&own, &mut report);
            Vec::from_iter(report.left_out.into_values().flatten())
        };
        let document = r#"{"keys":[{"use":"sig"}]}"#;
        assert_eq!(omitted(document), ["keys[0] of SPIRE's bundle"]);
        assert_eq!(omitted(&[BUNDLE, BUNDLE].concat()), [""; 0]);
        let two = [BUNDLE, r#"{"keys":[]}"#].concat();
        assert_eq!(omitted(&two), ["additional bundles for example.org"]);
        let page = r#"{"entries":[],"next_page_token":"7"}"#;
        assert_eq!(omitted(page), ["further entries"]);
        assert_eq!(omitted(&[page, ENTRIES].concat()), [""; 0]);
        let wit = r#""wit_authorities":[{"public_key":"AQI=","key_id":"w"}]"#;
        let records = parse(&BUNDLE.replace(r#""wit_authorities":[]"#, wit)).unwrap();
        assert_eq!(records.bundles[0].wit_authorities[0].key_id, "w");
    }

    #[test]
    fn only_root_the_current_user_or_the_named_user_may_serve_the_socket() {
        assert!(!is_trusted_user(65_534, None, 0));
        assert!(is_trusted_user(0, None, 1_000));
        assert!(is_trusted_user(1_000, None, 1_000));
        assert!(is_trusted_user(990, Some(990), 0));
        assert!(!is_trusted_user(1_000, Some(990), 1_000));
    }

    #[test]
    fn what_is_no_export_is_named() {
        for (text, says) in [
            ("", "empty"),
            ("Found 1 entry\nEntry ID", "line 1"),
            (r#"{"agents":[]}"#, "agents"),
            (r#"{"entries":[{"spiffe_id":"spiffe://a/b"}]}"#, "parent_id"),
            ("7", "7"),
            (&ENTRIES[..200], "EOF"),
        ] {
            let why = parse(text).unwrap_err();
            assert!(why.contains(says), "{text}: {why}");
        }
    }

    #[test]
    fn a_server_of_another_trust_domain_is_refused() {
        let own = TrustDomain::parse("example.org").unwrap();
        let records = |domain: Option<&str>| SpireRecords {
            trust_domain: domain.map(str::to_owned),
            ..SpireRecords::default()
        };
        assert!(records(None).check_trust_domain(&own).is_ok());
        assert!(
            records(Some("example.org"))
                .check_trust_domain(&own)
                .is_ok()
        );
        let refused = records(Some("other.example")).check_trust_domain(&own);
        assert!(refused.unwrap_err().to_string().contains("MM-3791"));
    }
}
