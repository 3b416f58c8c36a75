//! A receiver that sends events as OpenTelemetry log records over OTLP/HTTP (`endpoint`).
//!
//! It uses protobuf, which every OTLP receiver supports. Each field of an event becomes an attribute, and the
//! attributes `log` and `index` identify a record uniquely.

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, header};
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::host::Host;
use prost::Message as _;
use serde_json::Value;

use self::wire::{
    AnyValue, ArrayValue, ExportRequest, ExportResponse, KeyValue, LogRecord, PartialSuccess,
    Resource, ResourceLogs, Scope, ScopeLogs, any_value,
};
use super::endpoint::WebEndpoint;
use super::remote::{DeliveryError, RecordReceiver};
use super::view::SinkRecord;

mod wire;

/// `SEVERITY_NUMBER_INFO` and `SEVERITY_NUMBER_WARN`.
const INFO: (i32, &str) = (9, "INFO");
const WARN: (i32, &str) = (13, "WARN");

/// Sends leaves to an OTLP/HTTP endpoint.
#[derive(Debug)]
pub struct OtlpReceiver {
    pub host: Host,
    pub endpoint: WebEndpoint,
}

#[async_trait]
impl RecordReceiver for OtlpReceiver {
    async fn deliver(&self, _log: &str, records: &[SinkRecord]) -> Result<(), DeliveryError> {
        let mut headers = HeaderMap::new();
        let kind = HeaderValue::from_static("application/x-protobuf");
        headers.insert(header::CONTENT_TYPE, kind);
        let body = request(records, self.host.clock.now()).encode_to_vec();
        let answer = self.endpoint.post(&self.host, headers, body.into()).await?;
        match partial_success(answer) {
            Some(partial) if partial.rejected_log_records > 0 => {
                let said = format!("the receiver rejected records: {:?}", partial.error_message);
                Err(DeliveryError::RejectedRecords(
                    self.endpoint.sink_error(said),
                ))
            }
            _ => Ok(()),
        }
    }
}

/// Extracts a partial-success report. Many receivers respond in a different format, and those responses are treated as
/// a full success.
fn partial_success(answer: Response<Bytes>) -> Option<PartialSuccess> {
    let kind = answer.headers().get(header::CONTENT_TYPE)?;
    let is_protobuf = kind.as_bytes().starts_with(b"application/x-protobuf");
    let answer = ExportResponse::decode(answer.into_body()).ok();
    answer.filter(|_| is_protobuf)?.partial_success
}

fn request(records: &[SinkRecord], now: Timestamp) -> ExportRequest {
    ExportRequest {
        resource_logs: vec![ResourceLogs {
            resource: Some(Resource {
                attributes: vec![attribute("service.name", Value::from("mintmark"))],
            }),
            scope_logs: vec![ScopeLogs {
                scope: Some(Scope {
                    name: "mintmark.audit".to_owned(),
                    version: env!("CARGO_PKG_VERSION").to_owned(),
                }),
                log_records: records.iter().map(|record| entry(record, now)).collect(),
            }],
        }],
    }
}

fn entry(record: &SinkRecord, now: Timestamp) -> LogRecord {
    let (severity_number, severity) = if record.is_denied { WARN } else { INFO };
    let document: Value = serde_json::from_str(&record.json).unwrap_or_default();
    let subject = document.get("subject").and_then(Value::as_str);
    let body = format!("{} {}", record.action, subject.unwrap_or_default());
    let mut attributes = Vec::new();
    flatten(String::new(), document, &mut attributes);
    LogRecord {
        time_unix_nano: record.time.parse().map_or(0, nanos),
        observed_time_unix_nano: nanos(now),
        severity_number,
        severity_text: severity.to_owned(),
        body: Some(any(Value::from(body.trim_end()))),
        attributes,
    }
}

fn nanos(time: Timestamp) -> u64 {
    let millis = u64::try_from(time.unix_millis()).unwrap_or(0);
    millis.saturating_mul(1_000_000)
}

/// Flattens a document into attributes, naming nested fields `outer.inner`.
fn flatten(name: String, value: Value, attributes: &mut Vec<KeyValue>) {
    match value {
        Value::Object(fields) => {
            for (inner, value) in fields {
                let name = if name.is_empty() {
                    inner
                } else {
                    format!("{name}.{inner}")
                };
                flatten(name, value, attributes);
            }
        }
        value => attributes.push(attribute(&name, value)),
    }
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(any(value)),
    }
}

fn any(value: Value) -> AnyValue {
    use any_value::Value as Any;
    let value = match value {
        Value::String(text) => Any::Text(text),
        Value::Array(values) => Any::Array(ArrayValue {
            values: values.into_iter().map(any).collect(),
        }),
        Value::Number(number) if number.is_u64() => {
            // OTLP integers are signed, so larger values saturate.
            let number = number
                .as_u64()
                .and_then(|number| i64::try_from(number).ok());
            Any::Integer(number.unwrap_or(i64::MAX))
        }
        other => Any::Text(other.to_string()),
    };
    AnyValue { value: Some(value) }
}

/// Returns the leaf indexes in an encoded request.
#[cfg(test)]
pub(super) fn decode_leaf_indexes(body: &[u8]) -> Vec<u64> {
    let request = ExportRequest::decode(body).unwrap_or_default();
    let scopes = request
        .resource_logs
        .into_iter()
        .flat_map(|logs| logs.scope_logs);
    let records = scopes.flat_map(|scope| scope.log_records);
    let attributes = records.flat_map(|record| record.attributes);
    let values = attributes.filter(|attribute| attribute.key == "index");
    let values = values.filter_map(|attribute| attribute.value?.value);
    let number = |value| match value {
        any_value::Value::Integer(number) => u64::try_from(number).ok(),
        _ => None,
    };
    values.filter_map(number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_answer_in_protobuf_can_reject_records() {
        let rejected = |kind: &'static str, body: Vec<u8>| {
            let mut answer = Response::new(Bytes::from(body));
            let kind = HeaderValue::from_static(kind);
            answer.headers_mut().insert(header::CONTENT_TYPE, kind);
            partial_success(answer).map_or(0, |partial| partial.rejected_log_records)
        };
        let two = ExportResponse {
            partial_success: Some(PartialSuccess {
                rejected_log_records: 2,
                error_message: "too old".to_owned(),
            }),
        };
        assert_eq!(rejected("application/x-protobuf", two.encode_to_vec()), 2);
        assert_eq!(rejected("application/x-protobuf", Vec::new()), 0);
        assert_eq!(rejected("application/json", b"{}".to_vec()), 0);
        assert_eq!(rejected("text/plain", b"OK".to_vec()), 0);
        assert_eq!(rejected("text/plain", two.encode_to_vec()), 0);
        assert_eq!(partial_success(Response::new(Bytes::new())), None);
    }
}
