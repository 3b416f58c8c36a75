//! Regions, partitions and ARNs.

use std::fmt;

use crate::Environment;

/// A partition's region prefix, name and DNS suffix, followed by the host and signing region of its IAM endpoint.
type Partition = [&'static str; 5];

#[rustfmt::skip]
const COMMERCIAL: Partition = ["", "aws", "amazonaws.com", "iam", "us-east-1"];
#[rustfmt::skip]
const OTHER_PARTITIONS: [Partition; 7] = [
    ["cn-", "aws-cn", "amazonaws.com.cn", "iam.cn-north-1", "cn-north-1"],
    ["us-gov-", "aws-us-gov", "amazonaws.com", "iam.us-gov", "us-gov-west-1"],
    ["eusc-", "aws-eusc", "amazonaws.eu", "iam.eusc-de-east-1", "eusc-de-east-1"],
    ["us-iso-", "aws-iso", "c2s.ic.gov", "iam.us-iso-east-1", "us-iso-east-1"],
    ["us-isob-", "aws-iso-b", "sc2s.sgov.gov", "iam.us-isob-east-1", "us-isob-east-1"],
    ["eu-isoe-", "aws-iso-e", "cloud.adc-e.uk", "iam.eu-isoe-west-1", "eu-isoe-west-1"],
    ["us-isof-", "aws-iso-f", "csp.hci.ic.gov", "iam.us-isof-south-1", "us-isof-south-1"],
];

/// A region name. It must be a single DNS label, so it cannot be used to redirect a request to a host outside AWS.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Region(String);

impl Region {
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let (rest, number) = text.rsplit_once('-')?;
        let is_word = |word: &str| consists_of(word, 1..=16, u8::is_ascii_lowercase);
        let is_valid = (2..=4).contains(&rest.split('-').count())
            && rest.split('-').all(is_word)
            && consists_of(number, 1..=2, u8::is_ascii_digit);
        is_valid.then(|| Self(text.to_owned()))
    }

    /// Returns the region in `AWS_REGION` or `AWS_DEFAULT_REGION`.
    #[must_use]
    pub fn from_environment(environment: &Environment) -> Option<Self> {
        let name = environment.get("AWS_REGION");
        Self::parse(name.or_else(|| environment.get("AWS_DEFAULT_REGION"))?)
    }

    /// Returns the region that hosts a partition's IAM service. This region is enabled in every account.
    #[must_use]
    pub fn home_of(partition: &str) -> Option<Self> {
        let mut all = OTHER_PARTITIONS.into_iter().chain([COMMERCIAL]);
        let [.., home] = all.find(|[_, name, ..]| *name == partition)?;
        Some(Self(home.to_owned()))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    #[must_use]
    pub fn partition(&self) -> &'static str {
        self.row()[1]
    }

    pub(super) fn host_of(&self, service: &str) -> String {
        format!("{service}.{self}.{}", self.row()[2])
    }

    /// Returns the host of the partition's only IAM endpoint, and the region to sign for.
    pub(super) fn iam(&self) -> (String, Self) {
        let [_, _, suffix, host, home] = self.row();
        (format!("{host}.{suffix}"), Self(home.to_owned()))
    }

    fn row(&self) -> Partition {
        let mut others = OTHER_PARTITIONS.into_iter();
        let found = others.find(|[prefix, ..]| self.0.starts_with(prefix));
        found.unwrap_or(COMMERCIAL)
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The fields of `arn:PARTITION:SERVICE:REGION:ACCOUNT:RESOURCE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Arn<'a> {
    pub partition: &'a str,
    pub service: &'a str,
    pub region: &'a str,
    pub account: &'a str,
    pub resource: &'a str,
}

impl<'a> Arn<'a> {
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        let mut fields = text.strip_prefix("arn:")?.splitn(5, ':');
        let arn = Self {
            partition: fields.next()?,
            service: fields.next()?,
            region: fields.next()?,
            account: fields.next()?,
            resource: fields.next()?,
        };
        (text.len() <= 2048 && is_account_id(arn.account)).then_some(arn)
    }

    /// Returns the name of an IAM resource without its path.
    #[must_use]
    pub fn name(&self) -> &'a str {
        self.resource.rsplit('/').next().unwrap_or_default()
    }

    /// Returns the role's name and the session's name, if this is the ARN of a role session.
    #[must_use]
    pub fn role_session(&self) -> Option<(&'a str, &'a str)> {
        let (role, session) = self
            .resource
            .strip_prefix("assumed-role/")?
            .split_once('/')?;
        (!session.contains('/')).then_some((role, session))
    }
}

#[must_use]
pub fn is_account_id(text: &str) -> bool {
    consists_of(text, 12..=12, u8::is_ascii_digit)
}

#[must_use]
pub fn is_instance_id(text: &str) -> bool {
    let digits = text.strip_prefix("i-");
    digits.is_some_and(|digits| consists_of(digits, 8..=32, u8::is_ascii_hexdigit))
}

/// Returns true if the text is a valid IAM role name or session name.
#[must_use]
pub fn is_iam_name(text: &str) -> bool {
    consists_of(text, 1..=64, |byte| {
        byte.is_ascii_alphanumeric() || b"_+=,.@-".contains(byte)
    })
}

pub(super) fn consists_of(
    text: &str,
    length: std::ops::RangeInclusive<usize>,
    is_allowed: impl Fn(&u8) -> bool,
) -> bool {
    length.contains(&text.len()) && text.as_bytes().iter().all(is_allowed)
}
