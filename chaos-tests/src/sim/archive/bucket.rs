//! A fake S3 bucket on a machine of its own, which the servers reach over TLS with their ordinary client.
//!
//! Partitions do not affect it, so a deposed leader can still write to it. It does not verify request signatures.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Query, State};
use http::header::IF_NONE_MATCH;
use http::request::Parts;
use http::{Method, StatusCode};
use mintmark_runtime::Host;
use mintmark_runtime::disk::{Disk as _, MODE_DIRECTORY, MODE_SECRET};
use rustls::ServerConfig;

use super::{ArchiveFault, BUNDLE_WIDTH, Objects, Victim, WINDOW, find_tile, split_bundle};
use crate::oracle::decode_leaf;
use crate::sim::disk::SimDisk;
use crate::sim::https::{create_tls, serve_https};

pub const BUCKET_MACHINE: &str = "archive";
pub(super) const BUCKET_PORT: u16 = 9000;
pub(super) const BUCKET_NAME: &str = "audit";
pub(super) const CA_FILE: &str = "/etc/bucket-ca.pem";

type Response = (StatusCode, Vec<u8>);

#[derive(Debug)]
pub struct Bucket {
    tls: Arc<ServerConfig>,
    ca_pem: String,
    contents: Mutex<Contents>,
}

#[derive(Debug, Default)]
struct Contents {
    is_write_once: bool,
    objects: Objects,
    faults: Vec<ArchiveFault>,
    /// The original of each damaged object, and the fault that damaged it.
    originals: BTreeMap<String, (ArchiveFault, Vec<u8>)>,
    /// A fault for each request or object that it affected.
    effects: Vec<ArchiveFault>,
}

/// Static credentials, so that a server uses neither the simulator's environment nor a metadata service.
pub const CREDENTIALS: [(&str, &str); 2] = [
    ("AWS_ACCESS_KEY_ID", "id"),
    ("AWS_SECRET_ACCESS_KEY", "key"),
];

impl Bucket {
    pub fn new(is_write_once: bool) -> Self {
        let (tls, ca_pem) = create_tls(&[BUCKET_MACHINE]);
        let contents = Mutex::new(Contents {
            is_write_once,
            ..Contents::default()
        });
        Self {
            tls,
            ca_pem,
            contents,
        }
    }

    /// Writes the file that a server's configuration names.
    pub fn provision(&self, disk: &SimDisk) {
        let file = Path::new(CA_FILE);
        disk.create_dir_all(file.parent().unwrap(), MODE_DIRECTORY)
            .unwrap();
        disk.write_atomic(file, self.ca_pem.as_bytes(), MODE_SECRET)
            .unwrap();
    }

    pub async fn serve(self: Arc<Self>, host: Host) -> turmoil::Result {
        let tls = Arc::clone(&self.tls);
        let router = Router::new().fallback(handle).with_state(self);
        serve_https(host, BUCKET_PORT, tls, router).await
    }

    pub fn objects(&self) -> Objects {
        self.contents().objects.clone()
    }

    /// Deletes an entry bundle for good.
    pub fn lose_bundle(&self, index: u64) {
        let suffix = format!("/tile/entries/{index:03}");
        self.contents()
            .objects
            .retain(|path, _| !path.ends_with(&suffix));
    }

    /// Returns how many requests or objects this fault has affected.
    pub fn effects_of(&self, fault: ArchiveFault) -> u64 {
        self.contents()
            .effects
            .iter()
            .filter(|one| **one == fault)
            .count() as u64
    }

    /// Replaces the faults. The objects that an ended fault damaged are restored, as an operator would do.
    pub fn set_faults(&self, faults: Vec<ArchiveFault>) {
        let contents = &mut *self.contents();
        contents.originals.retain(|path, (fault, original)| {
            let lasts = faults.contains(fault);
            if !lasts {
                contents.objects.insert(path.clone(), original.clone());
            }
            lasts
        });
        contents.faults = faults;
    }

    /// Damages one object for each fault that was still waiting for a suitable one.
    pub fn damage_objects(&self, released: u64, now_ms: i64) {
        let mut contents = self.contents();
        for fault in contents.faults.clone() {
            if let ArchiveFault::Lost(victim) | ArchiveFault::Altered(victim) = fault
                && contents.originals.values().all(|(by, _)| *by != fault)
                && let Some(path) = contents.find_victim(victim, released, now_ms)
                && !contents.originals.contains_key(&path)
            {
                contents.damage(path, fault);
            }
        }
    }

    fn contents(&self) -> MutexGuard<'_, Contents> {
        self.contents.lock().unwrap()
    }
}

async fn handle(State(bucket): State<Arc<Bucket>>, request: Parts, body: Bytes) -> Response {
    let faults = bucket.contents().faults.clone();
    for fault in faults {
        if let ArchiveFault::Slow(delay) = fault {
            bucket.contents().effects.push(fault);
            tokio::time::sleep(delay).await;
        }
    }
    bucket.contents().respond(&request, &body)
}

impl Contents {
    fn respond(&mut self, request: &Parts, body: &[u8]) -> Response {
        if self.trigger_fault(ArchiveFault::Down) {
            return error(StatusCode::SERVICE_UNAVAILABLE, "ServiceUnavailable");
        }
        let Some(path) = request.uri.path()[1..].strip_prefix(BUCKET_NAME) else {
            return error(StatusCode::NOT_FOUND, "NoSuchBucket");
        };
        match (&request.method, path.trim_start_matches('/')) {
            (&Method::GET, "") => self.list(&Query::try_from_uri(&request.uri).unwrap().0),
            (&Method::GET, path) => self.get(path),
            (&Method::PUT, path) => {
                self.put(path, body, request.headers.contains_key(IF_NONE_MATCH))
            }
            (&Method::DELETE, _) if self.is_write_once => {
                error(StatusCode::FORBIDDEN, "AccessDenied")
            }
            (&Method::DELETE, path) => {
                self.objects.remove(path);
                (StatusCode::NO_CONTENT, Vec::new())
            }
            (method, path) => panic!("a server sent {method} {path} to the archive"),
        }
    }

    fn get(&self, path: &str) -> Response {
        let Some(content) = self.objects.get(path) else {
            return error(StatusCode::NOT_FOUND, "NoSuchKey");
        };
        (StatusCode::OK, content.clone())
    }

    fn put(&mut self, path: &str, body: &[u8], only_if_absent: bool) -> Response {
        let exists = self.objects.contains_key(path);
        if exists && only_if_absent {
            return error(StatusCode::PRECONDITION_FAILED, "PreconditionFailed");
        }
        if exists && self.is_write_once {
            return error(StatusCode::FORBIDDEN, "AccessDenied");
        }
        if self.trigger_fault(ArchiveFault::Full) {
            return error(StatusCode::INSUFFICIENT_STORAGE, "StorageFull");
        }
        if !self.trigger_fault(ArchiveFault::DropsWrites) {
            self.objects.insert(path.to_owned(), body.to_vec());
        }
        (StatusCode::OK, Vec::new())
    }

    /// Implements `ListObjectsV2` with the delimiter `/`.
    fn list(&self, query: &BTreeMap<String, String>) -> Response {
        let prefix = &query["prefix"];
        let names = self
            .objects
            .keys()
            .filter(|path| Some(*path) > query.get("start-after"))
            .filter_map(|path| path.strip_prefix(prefix)?.split_inclusive('/').next());
        let names: BTreeSet<&str> = names.collect();
        let items = names.iter().map(|name| {
            if name.ends_with('/') {
                format!("<CommonPrefixes><Prefix>{prefix}{name}</Prefix></CommonPrefixes>")
            } else {
                format!("<Contents><Key>{prefix}{name}</Key></Contents>")
            }
        });
        let items: String = items.take(query["max-keys"].parse().unwrap()).collect();
        (
            StatusCode::OK,
            format!("<ListBucketResult>{items}</ListBucketResult>").into(),
        )
    }

    /// Returns true if the fault is active, and counts its effect.
    fn trigger_fault(&mut self, fault: ArchiveFault) -> bool {
        let is_active = self.faults.contains(&fault);
        self.effects.extend(is_active.then_some(fault));
        is_active
    }

    fn find_victim(&self, victim: Victim, released: u64, now_ms: i64) -> Option<String> {
        let first_local = released as usize / BUNDLE_WIDTH;
        let bundle = |index| find_tile(&self.objects, "entries", index);
        if victim == Victim::Released {
            return Some(bundle(first_local.checked_sub(1)?)?.0.clone());
        }
        let (path, content) = (first_local..).map_while(bundle).last()?;
        let age_ms = now_ms - decode_leaf(split_bundle(content)?.last()?).time_ms;
        let is_recent = age_ms < WINDOW.as_millis() as i64 * 2 / 3;
        is_recent.then(|| path.clone())
    }

    fn damage(&mut self, path: String, fault: ArchiveFault) {
        let original = self.objects.remove(&path).unwrap();
        if let ArchiveFault::Altered(_) = fault {
            let mut altered = original.clone();
            // This byte is in the first event, so the bundle stays well-formed.
            altered[4] ^= 1;
            self.objects.insert(path.clone(), altered);
        }
        self.originals.insert(path, (fault, original));
        self.effects.push(fault);
    }
}

fn error(status: StatusCode, code: &str) -> Response {
    (status, format!("<Error><Code>{code}</Code></Error>").into())
}
