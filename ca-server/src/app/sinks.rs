//! Starts the configured audit sinks, each in its own task. Only the leader sends to remote sinks.

use std::sync::Arc;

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
use mintmark_vault::keyring::{KeyringError, SealedRecord};

use crate::config::Config;
use crate::config::sinks::{SinkConfig, SinkTarget};
use crate::own_svid::OwnSvid;
use crate::server_context::ServerContext;

pub fn start_audit_sinks(
    context: &ServerContext,
    config: &Config,
    own_svid: &OwnSvid,
    tasks: &Tasks,
) {
    for sink in &config.sinks {
        let (sink, relay) = build(context, config, own_svid, sink);
        let metrics = &context.metrics.audit_sinks;
        context
            .audit
            .start_sink(sink, relay, &context.host, metrics, tasks);
    }
    let consensus = context.consensus.clone();
    context
        .audit
        .start_retention(&context.host, consensus, &config.data_dir, tasks);
}

fn build(
    context: &ServerContext,
    config: &Config,
    own: &OwnSvid,
    sink: &SinkConfig,
) -> (Box<dyn AuditSink>, Option<Arc<dyn SinkCoordinator>>) {
    let host = context.host.clone();
    let view = SinkRecordFormatter {
        actions: sink.actions.clone(),
        id_hiding_secret: sink.hides_spiffe_ids.then(|| log_secret(context)),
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
            client_svid: presents_svid.then(|| Arc::new(own.clone()) as Arc<dyn SvidSource>),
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
    let refused = context.metrics.audit_sinks.placeholder_counter(&name);
    let disk = Arc::clone(&context.host.disk);
    let clock = Arc::clone(&context.host.clock);
    let data = &config.data_dir;
    let sink = RemoteSink::new(name, receiver, view, disk, data, clock, refused);
    let members = ClusterSinkCoordinator::new(context.consensus.clone());
    (Box::new(sink), Some(Arc::new(members)))
}

/// Derives the ID-hiding secret from the log's key, which every server can unseal and which changes with the log's
/// origin.
fn log_secret(context: &ServerContext) -> IdHidingSecret {
    let (consensus, keyring) = (context.consensus.clone(), Arc::clone(&context.keyring));
    IdHidingSecret::new(move || {
        let record = consensus.read(|state| {
            let key = state.log_key().ok_or(KeyringError::NotInitialized)?;
            SealedRecord::find(state, keyring.node_id(), &key.vault_record)
        });
        keyring.open_record(&record?)
    })
}
