//! The updater behind `mintmark export`, and a service that may read its files between any two file operations.

use std::path::Path;
use std::sync::{Arc, Mutex};

use mintmark_cli_common::context::Context;
use mintmark_cli_common::output::{Output, OutputFormat};
use mintmark_client::connect::ConnectArgs;
use mintmark_client::failure::Failure;
use mintmark_client::workload_api::IdentityChoice;
use mintmark_identity::pem::parse_certificates;
use mintmark_runtime::Host;
use mintmark_runtime::disk::Disk as _;
use mintmark_svid_files::agent_sources::AgentSources;
use mintmark_svid_files::file_layout::{FileLayout, FileOptions};
use mintmark_svid_files::svid_file_updater::{ExportTarget, SvidFileUpdater};
use mintmark_workload_api::client::Client;
use mintmark_workload_api::client::x509::X509Update;
use mintmark_workload_api::connector::{Connecting, Connector};
use mintmark_workload_api::source::Settings;
use tonic::transport::Channel;

use super::tmpfs::Tmpfs;
use super::{Consumer, Credential};
use crate::sim::federation::FOREIGN_DOMAIN;

const DIRECTORY: &str = "/tls";

pub async fn export(consumer: Consumer, host: &Host, channel: Channel) {
    let reader = Arc::new(Reader {
        consumer,
        loaded: Mutex::default(),
    });
    let watcher = Arc::clone(&reader);
    let disk = Arc::new(Tmpfs::new(move |disk| watcher.reload(disk)));
    let host = Host {
        disk: disk.clone(),
        ..host.clone()
    };
    let sources = AgentSources::spawn(Settings {
        clock: Arc::clone(&host.clock),
        entropy: Arc::clone(&host.entropy),
        ..Settings::new(AgentChannel(channel))
    });
    let target = ExportTarget {
        directory: DIRECTORY.into(),
        layout: FileLayout::SingleIdentity {
            choice: IdentityChoice::First,
            file_options: FileOptions::default(),
        },
        reload_action: None,
    };
    let start_service = |_: &X509Update, _: &[String]| -> Result<(), Failure> {
        reader.loaded.lock().unwrap().get_or_insert_default();
        reader.reload(&disk);
        Ok(())
    };
    let context = Context::new(
        host,
        Output::new(OutputFormat::Table),
        ConnectArgs::default(),
    );
    let result = SvidFileUpdater::new(&target, &start_service, &context)
        .run(&sources)
        .await;
    panic!("the export ended: {result:?}");
}

struct Reader {
    consumer: Consumer,
    /// The contents of the files. `None` until the first set is complete.
    loaded: Mutex<Option<[Vec<u8>; 4]>>,
}

impl Reader {
    fn reload(&self, disk: &Tmpfs) {
        let mut loaded = self.loaded.lock().unwrap();
        let foreign = format!("federated_bundle.{FOREIGN_DOMAIN}.pem");
        let files = ["svid.key", "svid.pem", "bundle.pem", &foreign].map(|name| {
            disk.read(&Path::new(DIRECTORY).join(name))
                .unwrap_or_default()
        });
        if loaded.as_ref().is_none_or(|before| *before == files) {
            return;
        }
        let [key, chain, own, foreign] = &files;
        let [chain, own, foreign] =
            [chain, own, foreign].map(|pem| parse_certificates(pem).unwrap_or_default());
        let svid = chain
            .first()
            .filter(|_| !key.is_empty())
            .and_then(|der| Credential::from_leaf(der));
        let anchors = own
            .iter()
            .chain(&foreign)
            .filter_map(|der| Credential::from_anchor(der));
        self.consumer
            .hold(svid.into_iter().chain(anchors).collect());
        *loaded = Some(files);
    }
}

#[derive(Debug)]
struct AgentChannel(Channel);

impl Connector for AgentChannel {
    fn connect(&self) -> Connecting<'_> {
        Box::pin(std::future::ready(Ok(Client::over(self.0.clone()))))
    }
}
