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
use crate::{ArchiveConfig, Created, ObjectError, ObjectStore, open};

/// A bucket with Object Lock, outside of the default region.
#[derive(Clone, Default)]
struct FakeBucket {
    objects: MemoryStore,
    lacks_conditions: bool,
    lacks_checksums: bool,
    next_errors: Arc<Mutex<VecDeque<(u16, &'static str)>>>,
}

fn error(status: u16, code: &str) -> Response {
    let body = format!("<Error><Code>{code}</Code></Error>");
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
    if !headers["authorization"]
        .to_str()
        .unwrap()
        .contains("/eu-west-1/s3/")
    {
        return error(301, "PermanentRedirect");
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
        for name in bucket
            .objects
            .list(prefix.strip_suffix('/').unwrap(), limit)
            .await
            .unwrap()
        {
            let key = format!("{prefix}{name}");
            xml += &match bucket.objects.paths().contains(&key) {
                true => format!("<Contents><Key>{key}</Key></Contents>"),
                false => format!("<CommonPrefixes><Prefix>{key}/</Prefix></CommonPrefixes>"),
            };
        }
        return (xml + "</ListBucketResult>").into_response();
    }
    let key = uri.path().strip_prefix("/logs/").unwrap();
    let is_conditional = headers.contains_key("if-none-match");
    match (
        method == Method::GET,
        bucket.objects.get(key).await.unwrap(),
    ) {
        (true, Some(content)) => content.into_response(),
        (true, None) => error(404, "NoSuchKey"),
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
    for (lacks_conditions, lacks_checksums) in [(false, false), (true, false), (true, true)] {
        let bucket = FakeBucket {
            lacks_conditions,
            lacks_checksums,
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
