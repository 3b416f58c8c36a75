//! A receiver that posts events as JSON over HTTP (`endpoint`), for use with log stores and webhooks.
//!
//! If a key is configured, bodies are signed according to Standard Webhooks, whose libraries also reject replayed
//! messages. Each event carries its log origin and index, so that receivers can deduplicate.

use std::path::{Path, PathBuf};

use async_trait::async_trait;
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header};
use mintmark_identity::clock::Timestamp;
use mintmark_identity::secret::SecretBytes;
use mintmark_identity::text;
use mintmark_runtime::host::Host;
use sha2::{Digest as _, Sha256};

use super::endpoint::{WebEndpoint, load_secret};
use super::remote::{DeliveryError, RecordReceiver};
use super::view::SinkRecord;
use super::{SinkError, failed};

/// Prefix of a Standard Webhooks key.
const KEY_PREFIX: &str = "whsec_";
/// Key lengths that Standard Webhooks allows.
const KEY_BYTES: std::ops::RangeInclusive<usize> = 24..=64;

/// The encoding of a batch of events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum BodyFormat {
    /// One object per line.
    #[default]
    JsonLines,
    /// A JSON array with one object per leaf.
    Json,
}

impl BodyFormat {
    fn body(self, records: &[SinkRecord]) -> (HeaderValue, Bytes) {
        let documents: Vec<&str> = records.iter().map(|record| record.json.as_str()).collect();
        match self {
            Self::JsonLines => (
                HeaderValue::from_static("application/x-ndjson"),
                (documents.join("\n") + "\n").into(),
            ),
            Self::Json => (
                HeaderValue::from_static("application/json"),
                format!("[{}]", documents.join(",")).into(),
            ),
        }
    }
}

/// Posts leaves as JSON over HTTP.
#[derive(Debug)]
pub struct HttpReceiver {
    pub host: Host,
    pub endpoint: WebEndpoint,
    pub format: BodyFormat,
    /// File with the key for signing bodies.
    pub hmac_key_file: Option<PathBuf>,
}

#[async_trait]
impl RecordReceiver for HttpReceiver {
    async fn deliver(&self, _log: &str, records: &[SinkRecord]) -> Result<(), DeliveryError> {
        let (kind, body) = self.format.body(records);
        let mut headers = HeaderMap::new();
        headers.insert(header::CONTENT_TYPE, kind);
        if let Some(file) = &self.hmac_key_file {
            let key = load_secret(&*self.host.disk, file).and_then(|text| key(file, &text));
            let key = key.map_err(DeliveryError::Temporary)?;
            let signed = sign(&key, self.host.clock.now(), &body);
            for (name, value) in signed {
                let value = HeaderValue::try_from(value);
                let value = value
                    .map_err(|error| DeliveryError::Temporary(self.endpoint.sink_error(error)))?;
                headers.insert(name, value);
            }
        }
        self.endpoint.post(&self.host, headers, body).await?;
        Ok(())
    }
}

/// Parses a base64 key with an optional `whsec_` prefix.
fn key(path: &Path, content: &SecretBytes) -> Result<hmac::Key, SinkError> {
    let text = text::decode_text(content.expose()).map_err(|error| failed(path, error))?;
    let text = text.trim();
    let bytes = STANDARD.decode(text.strip_prefix(KEY_PREFIX).unwrap_or(text));
    let bytes = bytes.ok().map(SecretBytes::from);
    match bytes.filter(|bytes| KEY_BYTES.contains(&bytes.expose().len())) {
        Some(bytes) => Ok(hmac::Key::new(hmac::HMAC_SHA256, bytes.expose())),
        None => Err(failed(
            path,
            "it must contain 24 to 64 base64-encoded bytes",
        )),
    }
}

/// Returns the signature headers. The message ID is derived from the body, so it is stable across retries.
fn sign(key: &hmac::Key, now: Timestamp, body: &[u8]) -> [(&'static str, String); 3] {
    let digest = hex::encode(Sha256::digest(body));
    let id = format!("msg_{}", digest.get(..32).unwrap_or(&digest));
    let time = now.unix_secs().to_string();
    let mut signing = hmac::Context::with_key(key);
    signing.update(format!("{id}.{time}.").as_bytes());
    signing.update(body);
    let signature = STANDARD.encode(signing.sign());
    [
        ("webhook-id", id),
        ("webhook-timestamp", time),
        ("webhook-signature", format!("v1,{signature}")),
    ]
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use super::*;

    /// Uses the test vector from the specification's libraries.
    #[test]
    fn a_body_is_signed_as_standard_webhooks_has_it() {
        let file = Path::new("/key");
        let text = |text: &str| SecretBytes::from(text.as_bytes().to_vec());
        let key = |content: &str| key(file, &text(content));
        let good = key("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw\n").unwrap();
        let now = Timestamp::from_unix_secs(1_614_265_330);
        let [id, time, signature] = sign(&good, now, br#"{"test": 2432232314}"#);
        let mut expected = hmac::Context::with_key(&good);
        expected.update(format!(r#"{}.1614265330.{{"test": 2432232314}}"#, id.1).as_bytes());
        assert_eq!(time.1, "1614265330");
        assert_eq!(
            signature.1,
            format!("v1,{}", STANDARD.encode(expected.sign()))
        );
        for bad in ["", "whsec_", "whsec_c2hvcnQ=", "hunter2"] {
            assert!(key(bad).is_err(), "{bad}");
        }
    }
}
