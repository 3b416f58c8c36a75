//! The `[audit]` section: sinks to which the audit log is exported.
//!
//! Sink names must be unique, because they are used as cursor keys and identify a sink across the cluster. Data sent to
//! another host is encrypted.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use mintmark_audit::sink::endpoint::WebEndpoint;
use mintmark_audit::sink::http::BodyFormat;
use mintmark_audit::sink::view::ActionFilter;
use mintmark_consensus::SINKS_MAX;
use mintmark_events::action::is_action_pattern;
use mintmark_runtime::config::SYSTEMD_CREDENTIALS_DIRECTORY;
use mintmark_runtime::http::address::WebAddress;
use mintmark_runtime::network::Address;
use rustls_pki_types::ServerName;
use serde::Deserialize;

use super::archive::RawArchive;
use super::faults::ConfigFaultCollector;

/// `[audit]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawAudit {
    /// JSON-lines files.
    pub file: Vec<RawSinkFile>,
    /// Receivers of syslog.
    pub syslog: Vec<RawSinkSyslog>,
    /// Receivers of JSON over HTTP.
    pub http: Vec<RawSinkHttp>,
    /// Receivers of OTLP.
    pub otlp: Vec<RawSinkOtlp>,
    pub archive: Option<RawArchive>,
}

/// `[[audit.file]]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSinkFile {
    pub path: PathBuf,
    /// Only leaves of these actions; default: all.
    pub actions: Vec<String>,
    /// Excludes leaves of these actions.
    pub except_actions: Vec<String>,
    /// Replaces SPIFFE IDs by commitments.
    pub hide_spiffe_ids: bool,
}

/// `[[audit.syslog]]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSinkSyslog {
    /// `host:port`.
    pub address: String,
    /// PEM file of the CA that signed the receiver's certificate.
    pub ca: PathBuf,
    /// Expected name in the receiver's certificate; default: the host.
    pub name: Option<String>,
    /// The client certificate to present: `svid` or `none`; default `svid`.
    pub certificate: Option<String>,
    /// Same as for a file sink.
    pub actions: Vec<String>,
    /// Same as for a file sink.
    pub except_actions: Vec<String>,
    /// Same as for a file sink.
    pub hide_spiffe_ids: bool,
}

/// `[[audit.http]]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSinkHttp {
    /// `https://…`
    pub url: String,
    /// PEM file of the CA that signed the receiver's certificate.
    pub ca: Option<PathBuf>,
    /// File with the key that bodies are signed with.
    pub hmac_key_file: Option<PathBuf>,
    /// File with headers to send.
    pub headers_file: Option<PathBuf>,
    /// `json_lines` or `json`; default `json_lines`.
    pub format: Option<String>,
    /// Same as for a file sink.
    pub actions: Vec<String>,
    /// Same as for a file sink.
    pub except_actions: Vec<String>,
    /// Same as for a file sink.
    pub hide_spiffe_ids: bool,
}

/// `[[audit.otlp]]`
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RawSinkOtlp {
    /// `https://…/v1/logs`
    pub url: String,
    /// PEM file of the CA that signed the receiver's certificate.
    pub ca: Option<PathBuf>,
    /// File with headers to send.
    pub headers_file: Option<PathBuf>,
    /// Same as for a file sink.
    pub actions: Vec<String>,
    /// Same as for a file sink.
    pub except_actions: Vec<String>,
    /// Same as for a file sink.
    pub hide_spiffe_ids: bool,
}

/// A validated audit sink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SinkConfig {
    pub target: SinkTarget,
    /// Selects the leaves to export.
    pub actions: ActionFilter,
    /// Whether SPIFFE IDs are replaced by commitments.
    pub hides_spiffe_ids: bool,
}

/// The destination of a sink.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SinkTarget {
    /// A JSON-lines file. Its cursor is stored beside it.
    File(PathBuf),
    /// A syslog receiver.
    Syslog {
        address: Address,
        /// The expected name in the receiver's certificate.
        name: ServerName<'static>,
        /// The CA that signed the receiver's certificate.
        ca: PathBuf,
        /// Whether this server presents its SVID as a client certificate.
        presents_svid: bool,
    },
    /// A receiver of JSON over HTTP.
    Http {
        endpoint: WebEndpoint,
        format: BodyFormat,
        /// File with the key that signs each request.
        hmac_key_file: Option<PathBuf>,
    },
    /// An OTLP receiver.
    Otlp(WebEndpoint),
}

impl SinkTarget {
    /// Returns the sink's name, as used in logs, metrics and messages between servers.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::File(path) => format!("file:{}", path.display()),
            Self::Syslog { address, .. } => format!("syslog:{address}"),
            Self::Http { endpoint, .. } => format!("http:{}", endpoint.address),
            Self::Otlp(endpoint) => format!("otlp:{}", endpoint.address),
        }
    }

    /// Returns the files that must exist before anything can be sent, and whether each is secret. systemd credentials
    /// are visible only to the server.
    #[must_use]
    pub fn required_files(&self) -> Vec<(&Path, bool)> {
        let (ca, secrets) = match self {
            Self::File(_) => (None, [None, None]),
            Self::Syslog { ca, .. } => (Some(ca), [None, None]),
            Self::Http {
                endpoint,
                hmac_key_file,
                ..
            } => {
                let secrets = [endpoint.headers_file.as_ref(), hmac_key_file.as_ref()];
                (endpoint.ca.as_ref(), secrets)
            }
            Self::Otlp(endpoint) => (endpoint.ca.as_ref(), [endpoint.headers_file.as_ref(), None]),
        };
        let secrets = secrets.into_iter().flatten().map(|file| (&**file, true));
        let ca = ca.into_iter().map(|file| (&**file, false));
        let files = ca.chain(secrets);
        files
            .filter(|(file, _)| !file.starts_with(SYSTEMD_CREDENTIALS_DIRECTORY))
            .collect()
    }
}

/// The configuration keys of a kind of sink, for error messages.
struct SinkKeys {
    place: &'static str,
    actions: &'static str,
    except_actions: &'static str,
}

const FILE: SinkKeys = SinkKeys {
    place: "audit.file.path",
    actions: "audit.file.actions",
    except_actions: "audit.file.except_actions",
};
const SYSLOG: SinkKeys = SinkKeys {
    place: "audit.syslog.address",
    actions: "audit.syslog.actions",
    except_actions: "audit.syslog.except_actions",
};
const HTTP: SinkKeys = SinkKeys {
    place: "audit.http.url",
    actions: "audit.http.actions",
    except_actions: "audit.http.except_actions",
};
const OTLP: SinkKeys = SinkKeys {
    place: "audit.otlp.url",
    actions: "audit.otlp.actions",
    except_actions: "audit.otlp.except_actions",
};

impl RawAudit {
    pub(super) fn check(&self, faults: &mut ConfigFaultCollector) -> Vec<SinkConfig> {
        let mut sinks = SinkConfigReader::default();
        for raw in &self.file {
            let place = raw.check(faults);
            let (only, except) = (&raw.actions, &raw.except_actions);
            sinks.add(place, only, except, raw.hide_spiffe_ids, &FILE, faults);
        }
        for raw in &self.syslog {
            let place = raw.check(faults);
            let (only, except) = (&raw.actions, &raw.except_actions);
            sinks.add(place, only, except, raw.hide_spiffe_ids, &SYSLOG, faults);
        }
        for raw in &self.http {
            let place = raw.check(faults);
            let (only, except) = (&raw.actions, &raw.except_actions);
            sinks.add(place, only, except, raw.hide_spiffe_ids, &HTTP, faults);
        }
        for raw in &self.otlp {
            let place = endpoint(
                &raw.url,
                raw.ca.as_deref(),
                raw.headers_file.as_deref(),
                "audit.otlp.url",
                "audit.otlp.ca",
                faults,
            );
            let (only, except) = (&raw.actions, &raw.except_actions);
            let place = place.map(SinkTarget::Otlp);
            sinks.add(place, only, except, raw.hide_spiffe_ids, &OTLP, faults);
        }
        if sinks.found.len() > SINKS_MAX {
            faults.add("audit", format!("lists more than {SINKS_MAX} sinks"));
        }
        sinks.found
    }
}

#[derive(Default)]
struct SinkConfigReader {
    found: Vec<SinkConfig>,
    names: BTreeSet<String>,
}

impl SinkConfigReader {
    fn add(
        &mut self,
        place: Option<SinkTarget>,
        only: &[String],
        except: &[String],
        hides_spiffe_ids: bool,
        keys: &SinkKeys,
        faults: &mut ConfigFaultCollector,
    ) {
        for (key, patterns) in [(keys.actions, only), (keys.except_actions, except)] {
            for pattern in patterns
                .iter()
                .filter(|pattern| !is_action_pattern(pattern))
            {
                let problem =
                    format!("{pattern:?} is not an action, such as entry.create or entry.*");
                faults.add(key, problem);
            }
        }
        let Some(place) = place else { return };
        let name = place.name();
        if !self.names.insert(name.clone()) {
            let name = name.split_once(':').map_or(&*name, |(_, name)| name);
            faults.add(keys.place, format!("{name} is listed twice"));
            return;
        }
        let actions = ActionFilter {
            only: only.to_vec(),
            except: except.to_vec(),
        };
        self.found.push(SinkConfig {
            target: place,
            actions,
            hides_spiffe_ids,
        });
    }
}

impl RawSinkFile {
    fn check(&self, faults: &mut ConfigFaultCollector) -> Option<SinkTarget> {
        if self.path.as_os_str().is_empty() {
            faults.add("audit.file.path", "is required");
            return None;
        }
        Some(SinkTarget::File(self.path.clone()))
    }
}

impl RawSinkSyslog {
    fn check(&self, faults: &mut ConfigFaultCollector) -> Option<SinkTarget> {
        if self.ca.as_os_str().is_empty() {
            let problem =
                "is required: a PEM file with the CA that issued the receiver's certificate";
            faults.add("audit.syslog.ca", problem);
        }
        let presents_svid = match self.certificate.as_deref() {
            None | Some("svid") => true,
            Some("none") => false,
            Some(other) => {
                let problem = format!("is {other:?}, but must be svid or none");
                faults.add("audit.syslog.certificate", problem);
                false
            }
        };
        let address = faults.ok_or_add("audit.syslog.address", Address::parse(&self.address))?;
        let name = self
            .name
            .clone()
            .unwrap_or_else(|| address.host().to_owned());
        let Ok(name) = ServerName::try_from(name) else {
            faults.add("audit.syslog.name", "is not a valid name for a certificate");
            return None;
        };
        Some(SinkTarget::Syslog {
            address,
            name,
            ca: self.ca.clone(),
            presents_svid,
        })
    }
}

impl RawSinkHttp {
    fn check(&self, faults: &mut ConfigFaultCollector) -> Option<SinkTarget> {
        let format = match self.format.as_deref() {
            None | Some("json_lines") => BodyFormat::JsonLines,
            Some("json") => BodyFormat::Json,
            Some(other) => {
                let problem = format!("is {other:?}, but must be json_lines or json");
                faults.add("audit.http.format", problem);
                BodyFormat::default()
            }
        };
        let endpoint = endpoint(
            &self.url,
            self.ca.as_deref(),
            self.headers_file.as_deref(),
            "audit.http.url",
            "audit.http.ca",
            faults,
        )?;
        Some(SinkTarget::Http {
            endpoint,
            format,
            hmac_key_file: self.hmac_key_file.clone(),
        })
    }
}

/// Validates a URL and its files, reporting errors under the given keys.
fn endpoint(
    url: &str,
    ca: Option<&Path>,
    headers_file: Option<&Path>,
    url_key: &'static str,
    ca_key: &'static str,
    faults: &mut ConfigFaultCollector,
) -> Option<WebEndpoint> {
    let address: WebAddress = faults.ok_or_add(url_key, url.parse())?;
    if address.is_https() && ca.is_none() {
        let problem = "is required: a PEM file with the CA that issued the receiver's certificate";
        faults.add(ca_key, problem);
    }
    Some(WebEndpoint {
        address,
        ca: ca.map(Path::to_owned),
        headers_file: headers_file.map(Path::to_owned),
    })
}

#[cfg(test)]
mod tests;
