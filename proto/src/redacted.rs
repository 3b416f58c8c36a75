//! `Debug` implementations for messages that contain keys or tokens, so that a stray `{:?}` leaks nothing.
//!
//! A secret field is printed as its length, and all other fields as usual. The messages are listed in `SECRET` in
//! `examples/regenerate/generate.rs`; a listed message without an implementation here fails to compile.

use std::fmt::{Debug, Formatter, Result};

use crate::envoy::config::core::v3::{DataSource, data_source::Specifier};
use crate::envoy::service::discovery::v3::{DiscoveryResponse, Resource};
use crate::mintmark::agent::v1::IssueJwtResponse;
use crate::mintmark::backup::v1::DataKey;
use crate::mintmark::cluster::v1::{CreateServerTokenResponse, JoinRequest};
use crate::mintmark::exchange::v1::{ExchangeTokenRequest, ExchangeTokenResponse};
use crate::mintmark::secrets::v1::{
    CreateSecretRequest, FetchSecretResponse, ReadSecretResponse, UpdateSecretRequest,
    WatchSecretResponse,
};
use crate::mintmark::signin::v1::{
    CreateKeyResponse, RenewRequest, SignInByKeyRequest, SignInByTokenRequest,
};
use crate::redaction::{Redacted, redact};
use crate::spire::agent::CreateJoinTokenRequest;
use crate::spire::types;

/// An `Any` whose contents may be secret.
struct RedactedAny<'a>(&'a prost_types::Any);

impl Debug for RedactedAny<'_> {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("Any")
            .field("type_url", &self.0.type_url)
            .field("value", &Redacted(self.0.value.len()))
            .finish()
    }
}

redact! {
    types::AttestationData as "AttestationData" { r#type; payload }
    types::JoinToken as "JoinToken" { expires_at; value }
    types::Jwtsvid as "Jwtsvid" { id, expires_at, issued_at, hint; token }
    types::Witsvid as "Witsvid" { id, expires_at, issued_at, hint; token }
    CreateJoinTokenRequest as "CreateJoinTokenRequest" { ttl, agent_id; token }
    DataKey as "DataKey" { version; key }
    IssueJwtResponse as "IssueJwtResponse" { leaf, expires_at_ms, issued_at_ms; token }
    JoinRequest as "JoinRequest" {
        name, peer_csr, incarnation, peer_address, api_address, vault_public_key; token
    }
    CreateServerTokenResponse as "CreateServerTokenResponse" { pin, expires_at_ms; token }
    ExchangeTokenRequest as "ExchangeTokenRequest" { csr, spiffe_id, audiences; token }
    ExchangeTokenResponse as "ExchangeTokenResponse" {
        spiffe_id, certificate_chain, not_after_ms, jwt_not_after_ms; jwt_svids
    }
    CreateSecretRequest as "CreateSecretRequest" { name, scope, owner, rotate_every_seconds; value }
    ReadSecretResponse as "ReadSecretResponse" { version; value }
    FetchSecretResponse as "FetchSecretResponse" { version; value }
    WatchSecretResponse as "WatchSecretResponse" { ; value }
    SignInByTokenRequest as "SignInByTokenRequest" { nonce, csr; id_token }
    SignInByKeyRequest as "SignInByKeyRequest" { csr; key }
    RenewRequest as "RenewRequest" { certificate_chain, csr; id_token }
    CreateKeyResponse as "CreateKeyResponse" { id, until_ms; key }
}

impl Debug for UpdateSecretRequest {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let value = self.value.as_ref().map(|value| Redacted(value.len()));
        f.debug_struct("UpdateSecretRequest")
            .field("name", &self.name)
            .field("value", &value)
            .field("owner", &self.owner)
            .field("rotate_every_seconds", &self.rotate_every_seconds)
            .finish()
    }
}

impl Debug for DataSource {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("DataSource")
            .field("specifier", &self.specifier)
            .finish()
    }
}

impl Debug for Specifier {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        match self {
            Self::Filename(name) => f.debug_tuple("Filename").field(name).finish(),
            Self::InlineBytes(bytes) => f
                .debug_tuple("InlineBytes")
                .field(&Redacted(bytes.len()))
                .finish(),
            Self::InlineString(text) => f
                .debug_tuple("InlineString")
                .field(&Redacted(text.len()))
                .finish(),
            Self::EnvironmentVariable(name) => {
                f.debug_tuple("EnvironmentVariable").field(name).finish()
            }
        }
    }
}

impl Debug for DiscoveryResponse {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        let resources: Vec<_> = self.resources.iter().map(RedactedAny).collect();
        f.debug_struct("DiscoveryResponse")
            .field("version_info", &self.version_info)
            .field("resources", &resources)
            .field("type_url", &self.type_url)
            .field("nonce", &self.nonce)
            .finish()
    }
}

impl Debug for Resource {
    fn fmt(&self, f: &mut Formatter<'_>) -> Result {
        f.debug_struct("Resource")
            .field("version", &self.version)
            .field("resource", &self.resource.as_ref().map(RedactedAny))
            .field("name", &self.name)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spiffe::workload;

    const TEXT: &str = "hunter2-hunter2";

    fn assert_hidden(message: &dyn Debug, shown: &str) {
        let printed = format!("{message:?}");
        assert!(!printed.contains("hunter2"), "{printed}");
        assert!(!printed.contains("104, 117, 110"), "{printed}");
        assert!(printed.contains("(15 bytes)"), "{printed}");
        assert!(printed.contains(shown), "{printed}");
    }

    #[test]
    fn debug_prints_no_secret_of_the_workload_api() {
        let key = workload::X509svid {
            spiffe_id: "spiffe://td/w".into(),
            x509_svid_key: TEXT.into(),
            ..Default::default()
        };
        assert_hidden(&key, "spiffe://td/w");
        assert_hidden(
            &workload::X509svidResponse {
                svids: vec![key],
                ..Default::default()
            },
            "spiffe://td/w",
        );
        assert_hidden(
            &workload::Jwtsvid {
                hint: "inner".into(),
                svid: TEXT.into(),
                ..Default::default()
            },
            "inner",
        );
        assert_hidden(
            &workload::Witsvid {
                hint: "inner".into(),
                wit_svid: TEXT.into(),
                wit_svid_key: TEXT.into(),
                ..Default::default()
            },
            "inner",
        );
        assert_hidden(
            &workload::ValidateJwtsvidRequest {
                audience: "spiffe://td/db".into(),
                svid: TEXT.into(),
            },
            "spiffe://td/db",
        );
    }

    #[test]
    fn debug_prints_no_secret_of_the_server_api() {
        assert_hidden(
            &types::AttestationData {
                r#type: "join_token".into(),
                payload: TEXT.into(),
            },
            "join_token",
        );
        assert_hidden(
            &types::JoinToken {
                value: TEXT.into(),
                expires_at: 77,
            },
            "77",
        );
        assert_hidden(
            &types::Jwtsvid {
                token: TEXT.into(),
                issued_at: 77,
                ..Default::default()
            },
            "77",
        );
        assert_hidden(
            &types::Witsvid {
                token: TEXT.into(),
                issued_at: 77,
                ..Default::default()
            },
            "77",
        );
        assert_hidden(
            &CreateJoinTokenRequest {
                ttl: 77,
                token: TEXT.into(),
                agent_id: None,
            },
            "77",
        );
    }

    #[test]
    fn debug_prints_no_secret_of_our_own_protocols() {
        assert_hidden(
            &IssueJwtResponse {
                token: TEXT.into(),
                issued_at_ms: 77,
                ..Default::default()
            },
            "77",
        );
        assert_hidden(
            &JoinRequest {
                token: TEXT.into(),
                name: "ca-2".into(),
                ..Default::default()
            },
            "ca-2",
        );
        assert_hidden(
            &CreateServerTokenResponse {
                token: TEXT.into(),
                expires_at_ms: 77,
                ..Default::default()
            },
            "77",
        );
    }

    #[test]
    fn debug_prints_no_token_of_an_exchange() {
        let csr = vec![77];
        let asked = ExchangeTokenRequest {
            token: TEXT.into(),
            csr,
            ..Default::default()
        };
        assert_hidden(&asked, "77");
        let given = ExchangeTokenResponse {
            certificate_chain: vec![vec![77]],
            jwt_svids: vec![TEXT.into()],
            ..Default::default()
        };
        let printed = format!("{given:?}");
        assert!(!printed.contains("hunter2"), "{printed}");
        assert!(printed.contains("77"), "{printed}");
    }

    #[test]
    fn debug_prints_no_secret_of_a_sign_in() {
        let csr = vec![77];
        let by_token = SignInByTokenRequest {
            id_token: TEXT.into(),
            csr: csr.clone(),
            ..Default::default()
        };
        assert_hidden(&by_token, "77");
        let renewal = RenewRequest {
            id_token: TEXT.into(),
            csr: csr.clone(),
            ..Default::default()
        };
        assert_hidden(&renewal, "77");
        let key = TEXT.to_owned();
        assert_hidden(&SignInByKeyRequest { key, csr }, "77");
        let made = CreateKeyResponse {
            key: TEXT.into(),
            until_ms: 77,
            ..Default::default()
        };
        assert_hidden(&made, "77");
    }

    #[test]
    fn debug_prints_no_secret_of_a_workload() {
        let name = "db".to_owned();
        let created = CreateSecretRequest {
            name: name.clone(),
            value: TEXT.into(),
            ..Default::default()
        };
        assert_hidden(&created, "db");
        let updated = UpdateSecretRequest {
            name,
            value: Some(TEXT.into()),
            ..Default::default()
        };
        assert_hidden(&updated, "db");
        let value = TEXT.as_bytes().to_vec();
        let read = ReadSecretResponse {
            value: value.clone(),
            version: 77,
        };
        assert_hidden(&read, "77");
        let fetched = FetchSecretResponse {
            value: value.clone(),
            version: None,
        };
        assert_hidden(&fetched, "None");
        assert_hidden(&WatchSecretResponse { value }, "value");
    }

    #[test]
    fn debug_prints_no_secret_of_envoy() {
        let inline = DataSource {
            specifier: Some(Specifier::InlineBytes(TEXT.into())),
        };
        assert_hidden(&inline, "InlineBytes");
        let inline = DataSource {
            specifier: Some(Specifier::InlineString(TEXT.into())),
        };
        assert_hidden(&inline, "InlineString");
        let any = prost_types::Any {
            type_url: "type/Secret".into(),
            value: TEXT.into(),
        };
        assert_hidden(
            &DiscoveryResponse {
                resources: vec![any.clone()],
                ..Default::default()
            },
            "type/Secret",
        );
        assert_hidden(
            &Resource {
                resource: Some(any),
                ..Default::default()
            },
            "type/Secret",
        );
        let file = DataSource {
            specifier: Some(Specifier::Filename("/etc/ca.pem".into())),
        };
        assert!(format!("{file:?}").contains("/etc/ca.pem"));
    }
}
