//! Matches an SVID to the audit event that records its issuance.

use std::path::Path;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::jwt::{UnverifiedJwtSvid, svid_hash_of_token};
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::svid_hash_of_certificate;
use mintmark_proto::mintmark::audit::v1::Leaf;

use crate::command::x509::inspect;
use crate::context::Context;
use crate::failure::{Exit, Failure};

/// The start of every JWT: `{"` in base64.
const JWT_PREFIX: &[u8] = b"eyJ";

/// Maximum difference between an event's time and the start of its SVID's validity.
const ISSUANCE_TIME_TOLERANCE: Duration = Duration::from_secs(5 * 60);

/// The properties of an SVID that identify its audit event.
#[derive(Debug)]
pub struct LoggedSvid {
    pub(super) svid_hash: Vec<u8>,
    /// Start of the SVID's validity, a few seconds before its event.
    pub valid_from: Timestamp,
}

impl LoggedSvid {
    /// Reads a JWT or the first certificate of a chain.
    pub fn from_file(file: &Path, context: &Context) -> Result<Self, Failure> {
        let wrong = |error: &dyn std::error::Error| {
            let what = format!("{} holds no SVID", file.display());
            Failure::new("MM-3508", Exit::Usage, what).with_cause(error)
        };
        let text = context.read(file)?;
        if text.starts_with(JWT_PREFIX) {
            let token = String::from_utf8_lossy(&text);
            let token = token.trim();
            let svid = UnverifiedJwtSvid::parse(token).map_err(|e| wrong(&e))?;
            return Ok(Self {
                svid_hash: svid_hash_of_token(token).to_vec(),
                valid_from: svid.issued_at.unwrap_or(Timestamp::from_unix_secs(0)),
            });
        }
        let chain = inspect::parse_certificates(file, text)?;
        let certificate = chain.first().map(|it| it.as_ref()).unwrap_or_default();
        let svid_hash = svid_hash_of_certificate(certificate).map_err(|e| wrong(&e))?;
        let certificate = Certificate::parse(certificate).map_err(|e| wrong(&e))?;
        Ok(Self {
            svid_hash: svid_hash.to_vec(),
            valid_from: certificate.content.validity.not_before,
        })
    }

    /// Returns true if the leaf records any issuance at about the same time as this SVID's.
    pub fn matches_issuance_time(&self, leaf: &Leaf) -> bool {
        leaf.action.ends_with(".issue")
            && !self.was_issued_long_before(leaf)
            && !self.was_issued_long_after(leaf)
    }

    pub fn was_issued_long_before(&self, leaf: &Leaf) -> bool {
        Timestamp::from_unix_millis(leaf.time_ms).since(self.valid_from) > ISSUANCE_TIME_TOLERANCE
    }

    pub fn was_issued_long_after(&self, leaf: &Leaf) -> bool {
        self.valid_from
            .since(Timestamp::from_unix_millis(leaf.time_ms))
            > ISSUANCE_TIME_TOLERANCE
    }

    /// Returns true if the leaf records the issuance of this SVID.
    pub fn is_recorded_in(&self, leaf: &Leaf) -> bool {
        let issuance = leaf.issuance.as_ref();
        leaf.decision == "accepted" && issuance.is_some_and(|it| it.svid_hash == self.svid_hash)
    }
}
