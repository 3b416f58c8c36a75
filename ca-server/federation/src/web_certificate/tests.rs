#![allow(clippy::unwrap_used, reason = "tests")]

use mintmark_runtime::testing::CapturedLog;
use mintmark_runtime::testing::MemoryHost;
use mintmark_signer::testing::START_TIME;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};

use super::*;

const CERTIFICATE: &str = "/web.pem";
const KEY: &str = "/web.key";

fn files() -> WebCertificateFiles {
    WebCertificateFiles {
        certificate: CERTIFICATE.into(),
        key: KEY.into(),
    }
}

fn write(disk: &dyn Disk, path: &str, text: &str) {
    disk.write_atomic(Path::new(path), text.as_bytes(), 0o600)
        .unwrap();
}

/// A certificate and its key, in PEM.
fn make_pair(name: &str, is_signed: bool) -> (String, String) {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name
        .push(rcgen::DnType::CommonName, "a CA");
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new([name.to_owned()]).unwrap();
    let made = match is_signed {
        true => params.signed_by(&key, &ca).unwrap(),
        false => params.self_signed(&key).unwrap(),
    };
    (made.pem(), key.serialize_pem())
}

fn write_pair(disk: &dyn Disk, name: &str, is_signed: bool) {
    let (certificate, key) = make_pair(name, is_signed);
    write(disk, CERTIFICATE, &certificate);
    write(disk, KEY, &key);
}

fn shown(certificate: &WebCertificate) -> Option<Arc<CertifiedKey>> {
    certificate.0.shown.read().clone()
}

#[test]
fn fed_18_19_a_certificate_that_clients_refuse_is_noticed_and_the_last_one_stays() {
    let disk = MemoryHost::new(START_TIME, 1).host().disk;
    let certificate = WebCertificate::new(files(), Some("ca.test".to_owned()));
    let load = || certificate.load(&*disk, START_TIME);
    assert!(load().unwrap_err().starts_with("/web.pem: "));
    assert!(shown(&certificate).is_none());
    write_pair(&*disk, "ca.test", true);
    assert_eq!(load(), Ok(()));
    let good = shown(&certificate).unwrap();
    write(&*disk, CERTIFICATE, "half a file");
    assert!(load().is_err());
    assert!(Arc::ptr_eq(&good, &shown(&certificate).unwrap()));
    write_pair(&*disk, "other.test", true);
    assert!(load().unwrap_err().contains("not valid for ca.test"));
    let other = shown(&certificate).unwrap();
    assert!(!Arc::ptr_eq(&good, &other), "it is reloaded");
    write_pair(&*disk, "ca.test", false);
    assert!(load().unwrap_err().contains("self-signed"));
    let for_private_clients = WebCertificate::new(files(), None);
    assert_eq!(for_private_clients.load(&*disk, START_TIME), Ok(()));
}

#[test]
fn a_renewed_certificate_counts_and_a_broken_one_does_not() {
    let disk = MemoryHost::new(START_TIME, 1).host().disk;
    let certificate = WebCertificate::new(files(), None);
    let load = || certificate.load(&*disk, START_TIME);
    write_pair(&*disk, "id.example.org", true);
    assert_eq!(load(), Ok(()));
    let before = shown(&certificate).unwrap();
    let (renewed, its_key) = make_pair("id.example.org", true);
    // Between the two files of a renewal.
    write(&*disk, CERTIFICATE, &renewed);
    let problem = load().unwrap_err();
    assert_eq!(problem, "/web.key: it does not match the certificate");
    assert!(Arc::ptr_eq(&before, &shown(&certificate).unwrap()));
    write(&*disk, KEY, &its_key);
    assert_eq!(load(), Ok(()));
    assert!(!Arc::ptr_eq(&before, &shown(&certificate).unwrap()));
}

#[test]
fn files_that_stay_as_they_are_are_not_parsed_again_and_still_expire() {
    let disk = MemoryHost::new(START_TIME, 1).host().disk;
    let certificate = WebCertificate::new(files(), None);
    write_pair(&*disk, "id.example.org", true);
    assert_eq!(certificate.load(&*disk, START_TIME), Ok(()));
    let first = shown(&certificate).unwrap();
    assert_eq!(certificate.load(&*disk, START_TIME), Ok(()));
    // The year 4188; without a date of ours, `rcgen` ends certificates in 4096.
    let later = Timestamp::from_unix_millis(70_000_000_000_000);
    let problem = certificate.load(&*disk, later).unwrap_err();
    assert!(problem.contains("it is valid from"), "{problem}");
    assert!(Arc::ptr_eq(&first, &shown(&certificate).unwrap()));
}

#[test]
fn a_group_may_read_the_key_and_others_may_not() {
    let disk = MemoryHost::new(START_TIME, 1).host().disk;
    let (chain, key) = make_pair("id.example.org", true);
    write(&*disk, CERTIFICATE, &chain);
    for (mode, is_accepted) in [(0o600, true), (0o640, true), (0o660, false), (0o644, false)] {
        disk.write_atomic(Path::new(KEY), key.as_bytes(), mode)
            .unwrap();
        let loaded = WebCertificate::new(files(), None).load(&*disk, START_TIME);
        assert_eq!(loaded.is_ok(), is_accepted, "{mode:o}: {loaded:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_broken_pair_that_stays_is_told_once_and_is_a_trouble_until_it_is_mended() {
    let host = MemoryHost::new(START_TIME, 1).host();
    let (disk, job_failures, tasks) = (&*host.disk, JobFailures::default(), Tasks::new());
    write_pair(disk, "id.example.org", true);
    write(disk, CERTIFICATE, &make_pair("id.example.org", true).0);
    let (log, _guard) = CapturedLog::start();
    let options = WebCertificateOptions {
        files: files(),
        public_hostname: None,
        job: ServerJob::OpenIdListener,
    };
    let certificate = spawn_web_certificate(&host, &job_failures, &tasks, options);
    let is_trouble = || {
        let failures = job_failures.list();
        failures
            .iter()
            .any(|(job, _)| job.id() == "openid-listener")
    };
    tokio::time::sleep(RELOAD_INTERVAL * 10).await;
    let lines = log.lines();
    let told = lines.iter().filter(|line| line.contains("/web.key: "));
    assert_eq!(told.count(), 1, "{lines:#?}");
    assert!(is_trouble() && shown(&certificate).is_none());
    write_pair(disk, "id.example.org", true);
    tokio::time::sleep(RELOAD_INTERVAL * 2).await;
    assert!(!is_trouble() && shown(&certificate).is_some());
}
