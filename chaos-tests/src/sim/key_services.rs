//! Two key services on machines of their own. Each wraps a copy of every server's KEK, and the first also holds the root
//! key, which makes it the upstream CA.
//!
//! They are fakes of Vault's transit engine. The servers reach them over TLS with their ordinary configuration and client.

use std::collections::BTreeMap;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::extract::Request;
use axum::middleware::map_request;
use mintmark_identity::entropy::SeededEntropy;
use mintmark_identity::key_manager::KeyAlgorithm;
use mintmark_identity::pem;
use mintmark_identity::trust_domain::TrustDomain;
use mintmark_identity::validity::Validity;
use mintmark_key_services::testing::{FakeKey, FakeVault};
use mintmark_key_services::{ErrorKind, KeyService};
use mintmark_runtime::Host;
use mintmark_runtime::disk::{Disk as _, MODE_DIRECTORY, MODE_SECRET};
use mintmark_upstreams::key_service::KeyServiceAuthority;
use rustls::ServerConfig;
use serde_json::{Value, json};

use super::clock::SIMULATION_START;
use super::disk::SimDisk;
use super::https::{create_tls, serve_https};
use super::plan::RunParameters;

pub const KEY_SERVICE_MACHINES: [&str; 2] = [ROOT_MACHINE, "key-service-2"];
/// The longest delay between a server's retries, which follows a rejection, and a minute for all that follows.
pub const RECOVERY_LIMIT: Duration = Duration::from_secs(360);

const ROOT_MACHINE: &str = "key-service-1";
const PORT: u16 = 8200;
const TOKEN: &str = "token";
const DIRECTORY: &str = "/etc";
const TOKEN_FILE: &str = "/etc/vault-token";
const CA_FILE: &str = "/etc/vault-ca.pem";
const ROOT_FILE: &str = "/etc/root.pem";

/// How a running key service fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyServiceFault {
    /// It responds with 503.
    Unavailable,
    /// It delays each response. Servers give up after 10 s.
    Slow(Duration),
    WrongCredentials,
    KeyDisabled,
}

/// The keys and certificates of a run. They outlive the processes that serve them.
#[derive(Debug)]
pub struct KeyServices {
    services: BTreeMap<&'static str, Service>,
    tls: Arc<ServerConfig>,
    ca_pem: String,
    root_pem: String,
    hybrid: bool,
}

#[derive(Debug)]
struct Service {
    vault: FakeVault,
    keys: Vec<FakeKey>,
    requests: Arc<AtomicU64>,
}

impl KeyServices {
    pub fn new(trust_domain: &str, hybrid: bool) -> Self {
        let root_key = FakeKey::signing("root", KeyAlgorithm::EcP256);
        let ml_dsa_key = hybrid.then(|| FakeKey::signing("root-ml-dsa", KeyAlgorithm::MlDsa65));
        let root_pem = create_root(trust_domain, &root_key, ml_dsa_key.as_ref());
        let services = KEY_SERVICE_MACHINES.map(|name| {
            let mut keys = vec![FakeKey::wrapping(name)];
            if name == ROOT_MACHINE {
                keys.push(root_key.clone());
                keys.extend(ml_dsa_key.clone());
            }
            let vault = FakeVault::new(TOKEN);
            keys.iter().for_each(|key| vault.add_key(key.clone()));
            let requests = Arc::default();
            (
                name,
                Service {
                    vault,
                    keys,
                    requests,
                },
            )
        });
        let (tls, ca_pem) = create_tls(&KEY_SERVICE_MACHINES);
        Self {
            services: services.into(),
            tls,
            ca_pem,
            root_pem,
            hybrid,
        }
    }

    /// Writes the files that a server's configuration names.
    pub fn provision(&self, disk: &SimDisk) {
        disk.create_dir_all(Path::new(DIRECTORY), MODE_DIRECTORY)
            .unwrap();
        for (path, content) in [
            (TOKEN_FILE, TOKEN),
            (CA_FILE, &self.ca_pem),
            (ROOT_FILE, &self.root_pem),
        ] {
            disk.write_atomic(Path::new(path), content.as_bytes(), MODE_SECRET)
                .unwrap();
        }
    }

    pub fn configure(&self, config: &mut Value, shape: &RunParameters) {
        for name in KEY_SERVICE_MACHINES
            .into_iter()
            .filter(|_| shape.key_services)
        {
            config["kek"]["services"][name] = key_table(name, name);
        }
        if shape.upstream {
            let upstream = &mut config["upstream"]["key_service"];
            *upstream =
                json!({ "certificate": ROOT_FILE, "signing_key": key_table(ROOT_MACHINE, "root") });
            if self.hybrid {
                upstream["ml_dsa_key"] = key_table(ROOT_MACHINE, "root-ml-dsa");
            }
        }
    }

    /// Serves one of them until its machine stops.
    pub async fn serve(&self, name: &str, host: Host) -> turmoil::Result {
        let service = &self.services[name];
        let requests = Arc::clone(&service.requests);
        let count = move |request: Request| {
            requests.fetch_add(1, Ordering::SeqCst);
            std::future::ready(request)
        };
        let router = service.vault.router().layer(map_request(count));
        serve_https(host, PORT, Arc::clone(&self.tls), router).await
    }

    /// Replaces the faults of one service.
    pub fn set_faults(&self, name: &str, faults: impl IntoIterator<Item = KeyServiceFault>) {
        let (mut token, mut delay, mut error) = (TOKEN, Duration::ZERO, None);
        for fault in faults {
            match fault {
                KeyServiceFault::Unavailable => error = Some(ErrorKind::Unavailable),
                KeyServiceFault::Slow(by) => delay = delay.max(by),
                KeyServiceFault::WrongCredentials => token = "another token",
                KeyServiceFault::KeyDisabled => error = Some(ErrorKind::KeyDisabled),
            }
        }
        let service = &self.services[name];
        service.vault.set_token(token);
        for key in &service.keys {
            key.set_delay(delay);
            key.fail_with(error);
        }
    }

    /// Returns the number of HTTP requests that this service has received.
    pub fn requests_to(&self, name: &str) -> u64 {
        self.services[name].requests.load(Ordering::SeqCst)
    }

    pub fn requests(&self) -> u64 {
        self.services
            .keys()
            .map(|name| self.requests_to(name))
            .sum()
    }
}

fn key_table(machine: &str, key: &str) -> Value {
    json!({
        "service": "vault",
        "address": format!("https://{machine}:{PORT}"),
        "key": key,
        "ca_file": CA_FILE,
        "token_file": TOKEN_FILE,
    })
}

/// Creates the root certificate as `mintmark server root-certificate` does.
fn create_root(trust_domain: &str, key: &FakeKey, ml_dsa_key: Option<&FakeKey>) -> String {
    let service = |key: &FakeKey| Arc::new(key.clone()) as Arc<dyn KeyService>;
    let (disk, file) = (Arc::new(SimDisk::new(0)), Path::new(ROOT_FILE));
    let authority = KeyServiceAuthority::new(disk, file, service(key), ml_dsa_key.map(service));
    let (domain, entropy) = (
        TrustDomain::parse(trust_domain).unwrap(),
        SeededEntropy::new(0),
    );
    let validity = Validity::issued_at(SIMULATION_START, Duration::from_hours(24 * 365 * 20));
    let root = pin!(authority.create_root(&domain, validity, &entropy));
    let Poll::Ready(root) = root.poll(&mut Context::from_waker(Waker::noop())) else {
        unreachable!("a fake key without a delay never waits");
    };
    pem::encode_certificates([root.unwrap()])
}
