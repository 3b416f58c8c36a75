//! Loads Web PKI certificates for the public listeners: the `https_web` bundle endpoint and OpenID discovery. The
//! server's own SVID (`own_svid`) is trusted only by clients that have this trust domain's bundle.
//!
//! The files are polled and reloaded when they change, so the server does not need to be signalled after an external
//! renewal. While the files are unusable, the previous certificate is served and `mintmark doctor` reports the problem.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use mintmark_identity::clock::Timestamp;
use mintmark_identity::svid::x509::Certificate;
use mintmark_identity::validity::Validity;
use mintmark_identity::{pem, text};
use mintmark_runtime::config::SYSTEMD_CREDENTIALS_DIRECTORY;
use mintmark_runtime::disk::Disk;
use mintmark_runtime::error_text::describe_with_causes;
use mintmark_runtime::host::Host;
use mintmark_runtime::job_failures::{JobFailures, ServerJob};
use mintmark_runtime::task::Tasks;
use mintmark_runtime::task::periodic::{LoopWaker, PeriodicSchedule};
use parking_lot::{Mutex, RwLock};
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::server::{ClientHello, ParsedCertificate, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_util::sync::CancellationToken;
use zeroize::Zeroizing;

/// How often the files are read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The files of a Web PKI certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebCertificateFiles {
    /// PEM: the certificate, followed by its chain.
    pub certificate: PathBuf,
    /// PEM: its private key.
    pub key: PathBuf,
}

/// The certificate currently being served. Clones share their state.
#[derive(Clone)]
pub struct WebCertificate(Arc<WebCertificateState>);

/// The externally renewed files, and the certificate loaded from them.
struct WebCertificateState {
    files: WebCertificateFiles,
    /// The host name to validate, if clients trust only public CAs.
    public_hostname: Option<String>,
    shown: RwLock<Option<Arc<CertifiedKey>>>,
    parsed: Mutex<Option<ParsedFiles>>,
}

/// The last contents of the files, and the result of parsing them.
struct ParsedFiles {
    content: FileContents,
    outcome: Result<CertificateCheck, String>,
}

#[derive(PartialEq, Eq)]
struct FileContents {
    certificate: Vec<u8>,
    key: Zeroizing<Vec<u8>>,
}

/// The properties that determine whether clients accept a certificate.
struct CertificateCheck {
    validity: Validity,
    /// A problem that does not depend on the current time.
    objection: Option<String>,
}

impl fmt::Debug for WebCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WebCertificate(..)")
    }
}

impl ResolvesServerCert for WebCertificate {
    fn resolve(&self, _client_hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let shown = self.0.shown.read();
        shown.clone()
    }
}

impl WebCertificate {
    /// Creates a resolver that has no certificate until the files are loaded. `public_hostname` is the name that
    /// clients connect to, if they trust only public CAs.
    #[must_use]
    pub fn new(files: WebCertificateFiles, public_hostname: Option<String>) -> Self {
        Self(Arc::new(WebCertificateState {
            files,
            public_hostname,
            shown: RwLock::default(),
            parsed: Mutex::default(),
        }))
    }

    /// Reads the files and installs the certificate if they have changed. A certificate that clients would reject is
    /// installed anyway.
    ///
    /// # Errors
    /// Fails if the files are unusable, or if clients would reject the certificate at `now`.
    pub fn load(&self, disk: &dyn Disk, now: Timestamp) -> Result<(), String> {
        let files = &self.0.files;
        let content = read(disk, files)?;
        let mut last = self.0.parsed.lock();
        let parsed = match last.take() {
            Some(same) if same.content == content => same,
            _ => ParsedFiles {
                outcome: self.take_over(&content),
                content,
            },
        };
        // Check validity on every call, because a certificate can expire without its file changing.
        let outcome = match &parsed.outcome {
            Ok(verdict) => verdict
                .check(now)
                .map_err(|problem| failed(&files.certificate, &problem)),
            Err(problem) => Err(problem.clone()),
        };
        *last = Some(parsed);
        outcome
    }

    /// Installs the files' contents if they contain a certificate and the matching key.
    fn take_over(&self, content: &FileContents) -> Result<CertificateCheck, String> {
        let files = &self.0.files;
        let certified = parse(files, content)?;
        let verdict = judge(&certified, self.0.public_hostname.as_deref());
        let mut shown = self.0.shown.write();
        *shown = Some(Arc::new(certified));
        verdict.map_err(|problem| failed(&files.certificate, &problem))
    }
}

fn failed(path: &Path, problem: &dyn fmt::Display) -> String {
    format!("{}: {problem}", path.display())
}

fn read(disk: &dyn Disk, files: &WebCertificateFiles) -> Result<FileContents, String> {
    let content = |path: &Path| disk.read(path).map_err(|error| failed(path, &error));
    let certificate = content(&files.certificate)?;
    let exposed = disk.shared_key_mode_if_exposed(&files.key).ok().flatten();
    // systemd restricts access to its credentials itself, so their file modes are irrelevant.
    let is_given = files.key.starts_with(SYSTEMD_CREDENTIALS_DIRECTORY);
    if let Some(mode) = exposed.filter(|_| !is_given) {
        let problem = format!(
            "its mode is {mode:o}; it must be 0600, or 0640 if it belongs to root or the server's user"
        );
        return Err(failed(&files.key, &problem));
    }
    let key = Zeroizing::new(content(&files.key)?);
    Ok(FileContents { certificate, key })
}

fn parse(files: &WebCertificateFiles, content: &FileContents) -> Result<CertifiedKey, String> {
    let chain = pem::parse_certificates(&content.certificate)
        .map_err(|error| failed(&files.certificate, &error))?;
    if chain.is_empty() {
        return Err(failed(&files.certificate, &"it contains no certificate"));
    }
    let of_key = |problem: &dyn fmt::Display| failed(&files.key, problem);
    let key = text::decode_text(&content.key).map_err(|error| of_key(&error))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| of_key(&error))?;
    let key = any_supported_type(&key).map_err(|error| of_key(&error))?;
    let certified = CertifiedKey::new(chain, key);
    match certified.keys_match() {
        Err(rustls::Error::InconsistentKeys(rustls::InconsistentKeys::KeyMismatch)) => {
            Err(of_key(&"it does not match the certificate"))
        }
        _ => Ok(certified),
    }
}

fn judge(certified: &CertifiedKey, host: Option<&str>) -> Result<CertificateCheck, String> {
    let leaf = certified.end_entity_cert().map_err(|e| e.to_string())?;
    let read = Certificate::parse(leaf).map_err(|error| describe_with_causes(&error))?;
    Ok(CertificateCheck {
        validity: read.content.validity,
        objection: host.and_then(|host| check_for_host(leaf, &read, host).err()),
    })
}

/// Checks that the certificate is valid for `host` and not self-signed, as clients that trust public CAs require.
fn check_for_host(
    leaf: &CertificateDer<'_>,
    read: &Certificate<'_>,
    host: &str,
) -> Result<(), String> {
    let parsed = ParsedCertificate::try_from(leaf).map_err(|error| error.to_string())?;
    let name = ServerName::try_from(host).map_err(|error| error.to_string())?;
    if verify_server_name(&parsed, &name).is_err() {
        return Err(format!(
            "it is not valid for {host}, the host in `federation.url`"
        ));
    }
    if read.is_self_issued() {
        return Err("it is self-signed, so clients will not trust it".to_owned());
    }
    Ok(())
}

impl CertificateCheck {
    fn check(&self, now: Timestamp) -> Result<(), String> {
        if !self.validity.contains(now) {
            let (begin, end) = (self.validity.not_before, self.validity.not_after);
            return Err(format!("it is valid from {begin} to {end}"));
        }
        self.objection.clone().map_or(Ok(()), Err)
    }
}

/// The options of a listener's certificate.
pub struct WebCertificateOptions {
    pub files: WebCertificateFiles,
    /// See [`WebCertificate::new`].
    pub public_hostname: Option<String>,
    /// The job under which `mintmark doctor` reports problems.
    pub job: ServerJob,
}

/// Spawns a task that reloads the files until shutdown. TLS handshakes fail until the first successful load.
pub fn spawn_web_certificate(
    host: &Host,
    job_failures: &JobFailures,
    tasks: &Tasks,
    options: WebCertificateOptions,
) -> WebCertificate {
    let WebCertificateOptions {
        files,
        public_hostname,
        job,
    } = options;
    let certificate = WebCertificate::new(files, public_hostname);
    let token = tasks.cancellation_token();
    let host = host.clone();
    let failures = job_failures.clone();
    let shared = certificate.clone();
    tasks.spawn_supervised("web certificate", move || {
        follow_files(host, failures, shared, job, token)
    });
    certificate
}

async fn follow_files(
    host: Host,
    job_failures: JobFailures,
    certificate: WebCertificate,
    job: ServerJob,
    token: CancellationToken,
) {
    let mut schedule = PeriodicSchedule::new(RELOAD_INTERVAL, LoopWaker::new(), token);
    let mut told = String::new();
    while schedule.next().await {
        let now = host.clock.now();
        let disk = Arc::clone(&host.disk);
        let reading = certificate.clone();
        let load = move || reading.load(&*disk, now);
        let problem = match host.disk.run(load).await {
            Ok(loaded) => loaded.err().unwrap_or_default(),
            Err(error) => error.to_string(),
        };
        if problem.is_empty() {
            job_failures.clear_failure(job);
        } else {
            job_failures.record_failure(job, problem.clone());
        }
        // Log each problem once, since unchanged files fail in the same way every time.
        if problem != told && !problem.is_empty() {
            let listener = job.id();
            tracing::warn!(
                listener,
                problem,
                "clients may reject this certificate; its files are reloaded automatically"
            );
        }
        told = problem;
    }
}

#[cfg(test)]
mod tests;
