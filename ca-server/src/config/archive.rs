//! The `[audit.archive]` section.

use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mintmark_archive::{ArchiveConfig, ArchiveUrl, S3Encryption};
use mintmark_runtime::config::DurationText;
use serde::Deserialize;

use super::RawAudit;
use super::faults::ConfigFaultCollector;

/// With a longer interval, `doctor` and the alerts would report a working archive as stalled.
const INTERVALS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(15 * 60);

/// `[audit.archive]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawArchive {
    /// `file:///PATH` or `s3://BUCKET/PREFIX`.
    pub url: String,
    /// The URL of an S3-compatible server; default: AWS.
    pub endpoint: Option<String>,
    pub region: Option<String>,
    /// PEM file of the CA that signed the endpoint's certificate.
    pub ca_file: Option<PathBuf>,
    /// The server-side encryption that uploads request; default: the bucket's.
    pub sse: Option<String>,
    pub sse_kms_key_id: Option<String>,
    pub read_only: bool,
    /// How often new events are archived; default `1m`.
    pub interval: Option<String>,
}

impl RawAudit {
    pub(super) fn check_archive(
        &self,
        data_dir: &Path,
        faults: &mut ConfigFaultCollector,
    ) -> Option<ArchiveConfig> {
        let config = self.archive.as_ref()?.check(faults)?;
        if let ArchiveUrl::Directory(root) = &config.url
            && data_dir.is_absolute()
            && root.starts_with(data_dir)
        {
            faults.add(
                "audit.archive.url",
                "is inside data_dir, which is emptied when a server is replaced; use another disk",
            );
        }
        Some(config)
    }
}

impl RawArchive {
    fn check(&self, faults: &mut ConfigFaultCollector) -> Option<ArchiveConfig> {
        let key = "audit.archive.interval";
        let interval = self
            .interval
            .as_deref()
            .and_then(|text| faults.ok_or_add(key, DurationText::parse(text)));
        let interval = interval.map_or(ArchiveConfig::DEFAULT_INTERVAL, |parsed| parsed.0);
        if !INTERVALS.contains(&interval) {
            faults.add(
                key,
                format!("is {interval:?}, but must be between 1s and 15m"),
            );
        }
        let url = faults.ok_or_add("audit.archive.url", self.url.parse::<ArchiveUrl>())?;
        let encryption = S3Encryption::new(self.sse.as_deref(), self.sse_kms_key_id.as_deref());
        let config = ArchiveConfig {
            encryption: faults.ok_or_add("audit.archive.sse", encryption)?,
            read_only: self.read_only,
            endpoint: self.endpoint.clone(),
            region: self.region.clone(),
            ca_file: self.ca_file.clone(),
            interval,
            ..ArchiveConfig::from_url(url)
        };
        faults.ok_or_add("audit.archive", config.check())?;
        Some(config)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use mintmark_runtime::error_text::describe_with_causes;

    #[test]
    fn an_invalid_setting_is_reported_with_its_key() {
        let parse = |section: &str| {
            let text = format!(
                "trust_domain = 'example.org'\ndata_dir = '/data'\n\
                 [listen]\nadvertise_api = 'ca:1'\nadvertise_peer = 'ca:2'\n[audit.archive]\n{section}"
            );
            crate::config::parse(text.as_bytes(), Path::new("/server.toml"), &|_| None)
        };
        let archive = parse("url = 'file:///archive/'")
            .unwrap()
            .audit_archive
            .unwrap();
        assert_eq!(archive.url.to_string(), "file:///archive");
        for (section, expected) in [
            ("url = 's3://logs'\nsse = 'kms'", "audit.archive.sse"),
            ("", "audit.archive.url"),
            ("url = 'file:///data/archive'", "inside data_dir"),
            ("url = 'file://relative'", "audit.archive.url"),
            (
                "url = 's3://logs'\ninterval = '1d'",
                "audit.archive.interval",
            ),
            ("url = 's3://logs'\nendpoint = 'localhost'", "endpoint"),
            (
                "url = 'file:///archive'\nregion = 'auto'",
                "only to an s3:// URL",
            ),
        ] {
            let error = describe_with_causes(&parse(section).unwrap_err());
            assert!(error.contains(expected), "{error}");
        }
    }
}
