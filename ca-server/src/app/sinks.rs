//! Starts the configured audit sinks, each in its own task. Only the leader sends to remote sinks.

use std::sync::Arc;

use ca_server_api::Components;
use mintmark_audit::sink::coordinator::{ClusterSinkCoordinator, SinkCoordinator};
use mintmark_audit::sink::file::FileSink;
use mintmark_audit::sink::http::HttpReceiver;
use mintmark_audit::sink::otlp::OtlpReceiver;
use mintmark_audit::sink::remote::{RecordReceiver, RemoteSink};
use mintmark_audit::sink::syslog::SyslogReceiver;
use mintmark_audit::sink::view::{IdHidingSecret, SinkRecordFormatter};
use mintmark_audit::sink::{AuditSink, SinkMetrics};
use mintmark_identity::tls::SvidSource;
use mintmark_runtime::host::Host;
use mintmark_runtime::task::Tasks;

use crate::config::Config;
use crate::config::sinks::SinkTarget;

pub fn start_audit_sinks(server: &Components, config: &Arc<Config>, tasks: &Tasks) {
    let metrics = &server.metrics.audit_sinks;
    for sink in &config.sinks {
        let log_key = server.signer.log_key.clone();
        let factory = SinkFactory {
            host: server.host.clone(),
            own_svid: Arc::new(server.own_svid.clone()),
            metrics: metrics.clone(),
            config: Arc::clone(config),
            target: sink.target.clone(),
            view: SinkRecordFormatter {
                actions: sink.actions.clone(),
                id_hiding_secret: sink
                    .hides_spiffe_ids
                    .then(|| IdHidingSecret::new(move || log_key.id_hiding_key())),
            },
        };
        let relay: Option<Arc<dyn SinkCoordinator>> = match sink.target {
            SinkTarget::File(_) => None,
            _ => Some(Arc::new(ClusterSinkCoordinator::new(
                server.consensus.clone(),
            ))),
        };
        let new_sink = Arc::new(move || build(&factory));
        server
            .audit
            .start_sink(new_sink, relay, &server.host, metrics, tasks);
    }
    let consensus = server.consensus.clone();
    server
        .audit
        .start_retention(&server.host, consensus, &config.data_dir, tasks);
}

/// Everything that is needed to create a sink again after a panic.
struct SinkFactory {
    host: Host,
    own_svid: Arc<dyn SvidSource>,
    metrics: SinkMetrics,
    config: Arc<Config>,
    target: SinkTarget,
    view: SinkRecordFormatter,
}

fn build(sink: &SinkFactory) -> Box<dyn AuditSink> {
    let config = &sink.config;
    let host = sink.host.clone();
    let view = sink.view.clone();
    let receiver: Box<dyn RecordReceiver> = match &sink.target {
        SinkTarget::File(path) => {
            return Box::new(FileSink::new(host.disk, path, view));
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
            client_svid: presents_svid.then(|| Arc::clone(&sink.own_svid)),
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
    let refused = sink.metrics.placeholder_counter(&name);
    let disk = Arc::clone(&sink.host.disk);
    let clock = Arc::clone(&sink.host.clock);
    let data = &config.data_dir;
    Box::new(RemoteSink::new(
        name, receiver, view, disk, data, clock, refused,
    ))
}
