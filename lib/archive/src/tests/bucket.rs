//! The S3 store against the responses of different servers.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use mintmark_cloud::testing::FakeServer;
use mintmark_identity::clock::Timestamp;
use mintmark_runtime::testing::MemoryHost;
use parking_lot::Mutex;

use super::assert_conforms;
use crate::testing::MemoryStore;
use crate::{ArchiveConfig, Created, ObjectError, ObjectStore, S3Encryption, open};

/// A bucket with Object Lock, outside of the default region.
#[derive(Clone, Default)]
struct FakeBucket {
    objects: MemoryStore,
    lacks_conditions: bool,
    lacks_checksums: bool,
    /// Rejects both kinds of header without naming them.
    is_vague: bool,
    /// The server's time, and the hour that it requires in signatures.
    clock: Option<(&'static str, &'static str)>,
    next_errors: Arc<Mutex<VecDeque<(u16, &'static str)>>>,
}

fn error(status: u16, code: &str) -> Response {
    let body = match code {
        "" => String::new(),
        _ => format!("<Error><Code>{code}</Code></Error>"),
    };
    (
        StatusCode::from_u16(status).unwrap(),
        [("x-amz-bucket-region", "eu-west-1")],
        body,
    )
        .into_response()
}

async fn serve(
    State(bucket): State<FakeBucket>,
    Query(query): Query<BTreeMap<String, String>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    assert!(headers.contains_key("x-amz-content-sha256") && !headers.contains_key("x-amz-acl"));
    let authorization = headers["authorization"].to_str().unwrap();
    if !authorization.contains("/eu-west-1/s3/") {
        return error(301, "PermanentRedirect");
    }
    if let Some((date, hour)) = bucket.clock
        && !headers["x-amz-date"].to_str().unwrap().starts_with(hour)
    {
        return ([("date", date)], error(403, "RequestTimeTooSkewed")).into_response();
    }
    if let Some((status, code)) = bucket.next_errors.lock().pop_front() {
        return error(status, code);
    }
    if let Some(prefix) = query.get("prefix") {
        // The first page is always empty.
        if query.get("continuation-token").map(String::as_str) != Some("a+/=") {
            let token = "<NextContinuationToken>a+/=</NextContinuationToken>";
            return format!("<ListBucketResult>{token}</ListBucketResult>").into_response();
        }
        let limit = query["max-keys"].parse().unwrap();
        let mut xml = format!("<ListBucketResult><Prefix>{prefix}</Prefix>");
        if bucket.objects.paths().contains(prefix) {
            xml += &format!("<Contents><Key>{prefix}</Key></Contents>");
        }
        let after = query
            .get("start-after")
            .map_or("", |key| &key[prefix.len()..]);
        for name in bucket
            .objects
            .list_after(prefix.trim_end_matches('/'), after, limit)
            .await
            .unwrap()
        {
            let key = format!("{prefix}{name}");
            xml += &if bucket.objects.paths().contains(&key) {
                format!("<Contents><Key>{key}</Key></Contents>")
            } else {
                format!("<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>")
            };
        }
        return (xml + "</ListBucketResult>").into_response();
    }
    let key = uri.path().strip_prefix("/logs/").unwrap();
    if method == Method::DELETE {
        bucket.objects.remove(key);
        return StatusCode::NO_CONTENT.into_response();
    }
    if method == Method::PUT {
        assert_eq!(headers["x-amz-server-side-encryption"], "aws:kms");
        assert_eq!(
            headers["x-amz-server-side-encryption-aws-kms-key-id"],
            "alias/audit"
        );
    }
    let is_conditional = headers.contains_key("if-none-match");
    match (
        method == Method::GET,
        bucket.objects.get(key).await.unwrap(),
    ) {
        (true, Some(content)) => content.into_response(),
        (true, None) => error(404, "NoSuchKey"),
        _ if bucket.is_vague && headers.contains_key("x-amz-checksum-sha256") => {
            error(403, "SignatureDoesNotMatch")
        }
        _ if bucket.is_vague && is_conditional => error(400, "InvalidArgument"),
        _ if headers.contains_key("x-amz-checksum-sha256") == bucket.lacks_checksums => {
            let message = "<Message>header x-amz-checksum-sha256</Message>";
            let body = format!("<Error><Code>InvalidArgument</Code>{message}</Error>");
            (StatusCode::BAD_REQUEST, body).into_response()
        }
        _ if is_conditional && bucket.lacks_conditions => error(501, "NotImplemented"),
        (_, Some(_)) if is_conditional => error(412, "PreconditionFailed"),
        _ => {
            bucket.objects.put(key, body);
            StatusCode::OK.into_response()
        }
    }
}

async fn start(bucket: &FakeBucket) -> (FakeServer, Arc<dyn ObjectStore>) {
    let host = MemoryHost::new(Timestamp::from_unix_secs(1_790_000_000), 1).host();
    let server = FakeServer::start(
        &host,
        Router::new().fallback(serve).with_state(bucket.clone()),
    )
    .await;
    let config = ArchiveConfig {
        encryption: S3Encryption::new(None, Some("alias/audit")).unwrap(),
        endpoint: Some(server.url.clone()),
        environment: [
            ("AWS_ACCESS_KEY_ID", "id"),
            ("AWS_SECRET_ACCESS_KEY", "secret"),
        ]
        .into_iter()
        .collect(),
        ..ArchiveConfig::from_url("s3://logs/prod".parse().unwrap())
    };
    (server, open(&host, &config).unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_bucket_works_with_and_without_conditional_writes_and_checksums() {
    for (lacks_conditions, lacks_checksums, is_vague) in [
        (false, false, false),
        (true, false, false),
        (true, true, false),
        (true, true, true),
    ] {
        let bucket = FakeBucket {
            lacks_conditions,
            lacks_checksums,
            is_vague,
            ..FakeBucket::default()
        };
        let (_server, store) = start(&bucket).await;
        assert_conforms(&*store).await;
        assert_eq!(bucket.objects.paths(), ["prod/1/a/b", "prod/1/c"]);
    }
}

#[tokio::test(start_paused = true)]
async fn temporary_errors_are_retried_and_others_never_look_like_a_missing_object() {
    let bucket = FakeBucket::default();
    let (_server, store) = start(&bucket).await;
    bucket
        .next_errors
        .lock()
        .extend([(503, "SlowDown"), (409, "ConditionalRequestConflict")]);
    assert_eq!(store.create("a", "one".into()).await, Ok(Created::New));
    for (status, code, expected) in [
        (404, "NoSuchBucket", "NoSuchBucket"),
        (403, "AccessDenied", "s3:ListBucket"),
    ] {
        bucket.next_errors.lock().push_back((status, code));
        let error = store.get("a").await.unwrap_err().to_string();
        assert!(
            error.contains("s3://logs/prod/a") && error.contains(expected),
            "{error}"
        );
    }
    bucket.next_errors.lock().push_back((403, "AccessDenied"));
    assert!(matches!(
        store.replace("a", "two".into()).await,
        Err(ObjectError::Refused(_))
    ));
}

#[tokio::test(start_paused = true)]
async fn a_read_outlasts_throttling_and_tells_missing_and_cold_objects_from_outages() {
    let bucket = FakeBucket::default();
    let (_server, store) = start(&bucket).await;
    store.create("a", "one".into()).await.unwrap();
    let read = async |path, response, times| {
        *bucket.next_errors.lock() = vec![response; times].into();
        store.get(path).await
    };
    for (response, times) in [
        ((503, "SlowDown"), 12),
        ((400, "RequestTimeout"), 2),
        ((307, "TemporaryRedirect"), 2),
    ] {
        assert_eq!(read("a", response, times).await, Ok(Some("one".into())));
    }
    assert_eq!(read("b", (404, ""), 1).await, Ok(None));
    for (path, response, times) in [
        ("a", (404, ""), 1),
        ("b", (404, ""), 9),
        ("a", (307, ""), 9),
    ] {
        let error = read(path, response, times).await.unwrap_err();
        assert!(error.to_string().contains("endpoint"), "{error}");
    }
    for response in [(403, "InvalidObjectState"), (400, "KMS.DisabledException")] {
        assert!(matches!(
            read("a", response, 1).await,
            Err(ObjectError::Unreadable { .. })
        ));
    }
}

#[tokio::test(start_paused = true)]
async fn signatures_follow_the_servers_clock_for_up_to_a_day() {
    for (date, hour, works) in [
        ("Mon, 21 Sep 2026 16:30:00 GMT", "20260921T16", true),
        ("Mon, 14 Sep 2026 16:30:00 GMT", "20260914T16", false),
    ] {
        let bucket = FakeBucket {
            clock: Some((date, hour)),
            ..FakeBucket::default()
        };
        let (_server, store) = start(&bucket).await;
        assert_eq!(store.get("a").await.is_ok(), works);
    }
}
