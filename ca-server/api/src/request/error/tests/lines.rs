//! Tests the log messages for rejected requests.

use axum::Router;
use axum::body::Body as HttpBody;
use axum::extract::Request;
use axum::middleware::from_fn_with_state;
use mintmark_runtime::grpc::ConnectionInfo;
use mintmark_runtime::request_log::{RequestLog, with_request_log};
use mintmark_runtime::testing::CapturedLog;
use tower::ServiceExt as _;

use super::*;
use crate::testing::{anonymous_request, request_with_chain};

/// The lines that so many requests cause which are refused with this error and name themselves.
async fn lines(connection: &ConnectionInfo, count: usize, error: fn() -> ApiError) -> Vec<String> {
    let (log, _guard) = CapturedLog::start();
    let layer = from_fn_with_state(RequestLog::default(), with_request_log);
    let refuse = async move || Status::from(error()).into_http::<HttpBody>();
    let routes = Router::new().fallback(refuse).layer(layer);
    for number in 0..count {
        let mut request = Request::new(HttpBody::empty());
        let name = format!("{number:016x}").parse().unwrap();
        request.headers_mut().insert("mintmark-request-id", name);
        request.extensions_mut().insert(connection.clone());
        routes.clone().oneshot(request).await.unwrap();
    }
    log.lines()
}

fn connection(request: &tonic::Request<()>) -> ConnectionInfo {
    request
        .extensions()
        .get::<ConnectionInfo>()
        .unwrap()
        .clone()
}

fn missing() -> ApiError {
    ApiError::NotFound {
        item_name: "entry x".to_owned(),
    }
}

#[tokio::test(start_paused = true)]
async fn a_stranger_writes_nothing_into_the_log_by_naming_his_requests() {
    let stranger = connection(&anonymous_request(()));
    assert_eq!(lines(&stranger, 1_000, missing).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_known_caller_finds_its_requests_by_name_and_does_not_fill_the_log() {
    let agent = connection(&request_with_chain((), &[vec![1]]));
    let told = lines(&agent, 1_000, missing).await;
    assert_eq!(told.len(), 20, "{told:#?}");
    assert!(told[1].contains("0000000000000001") && told[1].contains("MM-1203"));
}

#[tokio::test(start_paused = true)]
async fn what_a_server_cannot_do_for_anybody_is_told_once_a_second() {
    let stranger = connection(&anonymous_request(()));
    assert_eq!(
        lines(&stranger, 1_000, || ApiError::StaleState).await.len(),
        1
    );
}
