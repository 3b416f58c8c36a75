//! An SVID, as the log knows it.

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

/// What a token begins with: `{"` in base64.
const JWT_PREFIX: &[u8] = b"eyJ";

/// A leaf is not further from the beginning of its SVID.
const ISSUANCE_TIME_TOLERANCE: Duration = Duration::from_secs(5 * 60);

/// What finds an SVID's leaf.
#[derive(Debug)]
pub struct LoggedSvid {
    pub(super) svid_hash: Vec<u8>,
    /// Since when it is valid: a few seconds before its leaf.
    pub valid_from: Timestamp,
}

impl LoggedSvid {
    /// Reads a certificate, the first of its chain, or a token.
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

    /// Whether a leaf is of an SVID that was issued at that time, whoever it is for.
    pub fn matches_issuance_time(&self, leaf: &Leaf) -> bool {
        leaf.action.ends_with(".issue")
            && !self.was_issued_long_before(leaf)
            && !self.was_issued_long_after(leaf)
    }

    /// Whether it was issued long before a leaf.
    pub fn was_issued_long_before(&self, leaf: &Leaf) -> bool {
        Timestamp::from_unix_millis(leaf.time_ms).since(self.valid_from) > ISSUANCE_TIME_TOLERANCE
    }

    /// Whether it was issued long after a leaf.
    pub fn was_issued_long_after(&self, leaf: &Leaf) -> bool {
        self.valid_from
            .since(Timestamp::from_unix_millis(leaf.time_ms))
            > ISSUANCE_TIME_TOLERANCE
    }

    /// Whether a leaf says that this SVID was issued.
    pub fn is_recorded_in(&self, leaf: &Leaf) -> bool {
        let issuance = leaf.issuance.as_ref();
        leaf.decision == "accepted" && issuance.is_some_and(|it| it.svid_hash == self.svid_hash)
    }
}
