//! Matches an SVID to the audit event that records its issuance.

use std::path::{Path, PathBuf};
use std::time::Duration;

use mintmark_client::failure::Failure;
use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::jwt::{UnverifiedJwtSvid, svid_hash_of_token};
use mintmark_identity::svid::x509::certificate::Certificate;
use mintmark_identity::svid::x509::svid_hash_of_certificate;
use mintmark_proto::code;
use mintmark_proto::mintmark::audit::v1::Leaf;

/// Maximum difference between an event's time and the start of its SVID's validity.
const ISSUANCE_TIME_TOLERANCE: Duration = Duration::from_secs(5 * 60);

/// The properties of an SVID that identify its audit event.
#[derive(Debug)]
pub struct LoggedSvid {
    /// The file path to report in errors.
    pub(crate) file: PathBuf,
    pub(crate) svid_hash: Vec<u8>,
    /// Start of the SVID's validity period, which is a few seconds before its audit event.
    pub(crate) valid_from: Timestamp,
}

impl LoggedSvid {
    /// Parses a JWT-SVID that was read from `file`.
    pub fn from_jwt(file: &Path, token: &str) -> Result<Self, Failure> {
        let svid = UnverifiedJwtSvid::parse(token).map_err(|e| not_an_svid(file, &e))?;
        Ok(Self {
            file: file.to_owned(),
            svid_hash: svid_hash_of_token(token).to_vec(),
            valid_from: svid.issued_at.unwrap_or(Timestamp::from_unix_secs(0)),
        })
    }

    /// Parses the DER leaf certificate of an X.509-SVID that was read from `file`.
    pub fn from_certificate(file: &Path, der: &[u8]) -> Result<Self, Failure> {
        let svid_hash = svid_hash_of_certificate(der).map_err(|e| not_an_svid(file, &e))?;
        let certificate = Certificate::parse(der).map_err(|e| not_an_svid(file, &e))?;
        Ok(Self {
            file: file.to_owned(),
            svid_hash: svid_hash.to_vec(),
            valid_from: certificate.content.validity.not_before,
        })
    }

    /// Returns true if the leaf records an issuance, of any SVID, at about the time when this SVID was issued.
    pub(crate) fn matches_issuance_time(&self, leaf: &Leaf) -> bool {
        leaf.action.ends_with(".issue")
            && !self.was_issued_long_before(leaf)
            && !self.was_issued_long_after(leaf)
    }

    pub(crate) fn was_issued_long_before(&self, leaf: &Leaf) -> bool {
        Timestamp::from_unix_millis(leaf.time_ms).since(self.valid_from) > ISSUANCE_TIME_TOLERANCE
    }

    pub(crate) fn was_issued_long_after(&self, leaf: &Leaf) -> bool {
        self.valid_from
            .since(Timestamp::from_unix_millis(leaf.time_ms))
            > ISSUANCE_TIME_TOLERANCE
    }

    /// Returns true if the leaf records the issuance of this SVID.
    pub(crate) fn is_recorded_in(&self, leaf: &Leaf) -> bool {
        let issuance = leaf.issuance.as_ref();
        leaf.decision == "accepted" && issuance.is_some_and(|it| it.svid_hash == self.svid_hash)
    }
}

fn not_an_svid(file: &Path, cause: &dyn std::error::Error) -> Failure {
    let what = format!("{} contains no SVID", file.display());
    Failure::new(code::NO_SVID_TO_PROVE, what).with_cause(cause)
}
