//! Starts the configured audit sinks, each in its own task. Only the leader sends to remote sinks.

use std::sync::Arc;

use ca_server_api::Components;
use mintmark_audit::sink::AuditSink;
use mintmark_audit::sink::coordinator::{ClusterSinkCoordinator, SinkCoordinator};
use mintmark_audit::sink::file::FileSink;
use mintmark_audit::sink::http::HttpReceiver;
use mintmark_audit::sink::otlp::OtlpReceiver;
use mintmark_audit::sink::remote::{RecordReceiver, RemoteSink};
use mintmark_audit::sink::syslog::SyslogReceiver;
use mintmark_audit::sink::view::{IdHidingSecret, SinkRecordFormatter};
use mintmark_identity::tls::SvidSource;
use mintmark_runtime::task::Tasks;

use crate::config::Config;
use crate::config::sinks::{SinkConfig, SinkTarget};

pub fn start_audit_sinks(server: &Components, config: &Config, tasks: &Tasks) {
    for sink in &config.sinks {
        let (sink, relay) = build(server, config, sink);
        let metrics = &server.metrics.audit_sinks;
        server
            .audit
            .start_sink(sink, relay, &server.host, metrics, tasks);
    }
    let consensus = server.consensus.clone();
    server
        .audit
        .start_retention(&server.host, consensus, &config.data_dir, tasks);
}

fn build(
    server: &Components,
    config: &Config,

    sink: &SinkConfig,
) -> (Box<dyn AuditSink>, Option<Arc<dyn SinkCoordinator>>) {
    let host = server.host.clone();
    let view = SinkRecordFormatter {
        actions: sink.actions.clone(),
        id_hiding_secret: sink.hides_spiffe_ids.then(|| {
            let log_key = server.signer.log_key.clone();
            IdHidingSecret::new(move || log_key.id_hiding_key())
        }),
    };
    let receiver: Box<dyn RecordReceiver> = match &sink.target {
        SinkTarget::File(path) => {
            return (Box::new(FileSink::new(host.disk, path, view)), None);
        }
        SinkTarget::Syslog {
            address,
            name,
            ca,
            presents_svid,
        } => Box::new(SyslogReceiver {
            host,
            address: address.clone(),
            tls_server_name: name.clone(),
            ca_file: ca.clone(),
            client_svid: presents_svid
                .then(|| Arc::new(server.own_svid.clone()) as Arc<dyn SvidSource>),
            sender_hostname: config.name.clone(),
        }),
        SinkTarget::Http {
            endpoint,
            format,
            hmac_key_file,
        } => Box::new(HttpReceiver {
            host,
            endpoint: endpoint.clone(),
            format: *format,
            hmac_key_file: hmac_key_file.clone(),
        }),
        SinkTarget::Otlp(endpoint) => Box::new(OtlpReceiver {
            host,
            endpoint: endpoint.clone(),
        }),
    };
    let name = sink.target.name();
    let refused = server.metrics.audit_sinks.placeholder_counter(&name);
    let disk = Arc::clone(&server.host.disk);
    let clock = Arc::clone(&server.host.clock);
    let data = &config.data_dir;
    let sink = RemoteSink::new(name, receiver, view, disk, data, clock, refused);
    let members = ClusterSinkCoordinator::new(server.consensus.clone());
    (Box::new(sink), Some(Arc::new(members)))
}
