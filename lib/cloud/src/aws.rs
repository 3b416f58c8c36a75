//! AWS support: credentials, the instance metadata service, S3, and the STS, EC2 and IAM calls needed for attestation.

pub mod caller_proof;
mod client;
mod credentials;
pub mod ec2;
mod imds;
mod names;
mod profile;
pub mod s3;
mod signing;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests;
mod xml;

pub use aws_credential_types::Credentials;

pub use self::client::{AwsClient, Service};
pub use self::imds::Imds;
pub use self::names::{Arn, Region, is_account_id, is_iam_name, is_instance_id};

/// Runs all response and credential file parsers on arbitrary bytes, for fuzzing.
pub fn parse_as_any_response(bytes: &[u8]) {
    let _ = ec2::parse_instances(bytes);
    let _ = ec2::parse_profile_roles(bytes);
    let _ = caller_proof::parse_caller(bytes);
    let _ = credentials::from_json("fuzz", bytes);
    let _ = credentials::from_sts(bytes);
    let _ = client::error_code_and_message(bytes);
    let _ = s3::parse_listing(bytes, "");
    let text = String::from_utf8_lossy(bytes);
    let _ = profile::section(&text, "default");
    let _ = Arn::parse(&text);
    let _ = Region::parse(&text);
}
