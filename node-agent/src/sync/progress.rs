//! Observes a stream's data as it arrives. On a slow link, one large message can outlast several heartbeat intervals.

use std::task::{Context, Poll};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use tokio::{sync::watch, time::Instant};
use tonic::{
    body::Body,
    codegen::{BoxFuture, Service},
    transport::Channel,
};

/// How much of a response has arrived.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) bytes: usize,
    pub(super) last_data_at: Instant,
}

/// A channel for one call, which reports the progress of the response.
pub(super) struct ObservedChannel {
    channel: Channel,
    progress: watch::Sender<Progress>,
}

impl ObservedChannel {
    pub(super) fn new(channel: Channel) -> (Self, watch::Receiver<Progress>) {
        let (progress, receiver) = watch::channel(Progress {
            bytes: 0,
            last_data_at: Instant::now(),
        });
        (Self { channel, progress }, receiver)
    }
}

impl Service<http::Request<Body>> for ObservedChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (response, progress) = (self.channel.call(request), self.progress.clone());
        Box::pin(async move { Ok(response.await?.map(|body| observe(body, progress))) })
    }
}

fn observe(body: Body, progress: watch::Sender<Progress>) -> Body {
    Body::new(body.map_frame(move |frame| {
        let length = frame.data_ref().map_or(0, Bytes::len);
        progress.send_modify(|progress| {
            progress.bytes = progress.bytes.saturating_add(length);
            progress.last_data_at = Instant::now();
        });
        frame
    }))
}
