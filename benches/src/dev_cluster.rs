//! A development cluster of one build, with as many entries as wanted.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use chaos_tests::real_processes::dev::Endpoints;
use mintmark_proto::spire::entry::{BatchCreateEntryRequest, CountEntriesRequest};
use mintmark_proto::spire::types;

use crate::admin;

/// Entries of one request.
const CHUNK: usize = 500;

/// A development cluster of one build; it ends with the value.
pub struct DevCluster {
    child: Child,
    /// Where its daemons are.
    pub endpoints: Endpoints,
}

impl DevCluster {
    /// Starts it and waits until it answers, and has so many entries.
    #[expect(
        clippy::zombie_processes,
        reason = "the value waits for it when it is dropped"
    )]
    pub async fn start(binary: &Path, directory: &Path, entries: usize) -> Self {
        std::fs::create_dir_all(directory).unwrap();
        let endpoints = directory.join("endpoints.json");
        let _ = std::fs::remove_file(&endpoints);
        let log = std::fs::File::create(directory.join("output.log")).unwrap();
        let child = Command::new(binary)
            .arg("dev")
            .arg("--dir")
            .arg(directory)
            .stdin(Stdio::null())
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn()
            .unwrap();
        loop {
            tokio::time::sleep(Duration::from_millis(10)).await;
            if let Ok(text) = std::fs::read_to_string(&endpoints) {
                let cluster = Self {
                    child,
                    endpoints: serde_json::from_str(&text).unwrap(),
                };
                while cluster
                    .entry_count()
                    .await
                    .is_none_or(|count| count < entries)
                {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
                return cluster;
            }
        }
    }

    /// How many entries it has, if it answers.
    pub async fn entry_count(&self) -> Option<usize> {
        let mut client = admin::entry_client(&self.endpoints.servers[0].admin_socket);
        let counted = client.count_entries(CountEntriesRequest::default()).await;
        counted.ok()?.into_inner().count.try_into().ok()
    }

    /// Creates so many entries.
    pub async fn create_entries(&self, entries: usize) {
        let id = |path: String| {
            let trust_domain = self.endpoints.trust_domain.clone();
            Some(types::Spiffeid { trust_domain, path })
        };
        let entry = |number: usize| types::Entry {
            spiffe_id: id(format!("/ns/team-{}/sa/service-{number}", number % 100)),
            parent_id: id(format!("/node/{}", number % 1000)),
            selectors: vec![types::Selector {
                r#type: "unix".to_owned(),
                value: format!("uid:{}", number % 5000),
            }],
            ..Default::default()
        };
        let mut client = admin::entry_client(&self.endpoints.servers[0].admin_socket);
        for start in (0..entries).step_by(CHUNK) {
            let asked = BatchCreateEntryRequest {
                entries: (start..entries.min(start + CHUNK)).map(entry).collect(),
                output_mask: None,
            };
            let made = client.batch_create_entry(asked).await.unwrap().into_inner();
            let failed = made.results.iter().find(|one| one.entry.is_none());
            assert!(failed.is_none(), "{failed:?}");
        }
    }
}

impl Drop for DevCluster {
    fn drop(&mut self) {
        let id = self.child.id().to_string();
        let _ = Command::new("kill").args(["-INT", &id]).status();
        let _ = self.child.wait();
    }
}
