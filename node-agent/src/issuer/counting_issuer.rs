//! An issuer wrapper that records metrics and passes results through unchanged.

use std::sync::Arc;

use async_trait::async_trait;
use mintmark_identity::{spiffe_id::SpiffeId, svid::jwt::Audience};
use mintmark_proto::urgency::Urgency;
use mintmark_runtime::metrics::svids::SvidKind;
use tokio::time::Instant;

use super::{IssueError, IssuedChain, IssuedToken, SvidIssuer, X509Request};
use crate::{cache::entries::CachedEntry, metrics::Metrics};

#[derive(Debug)]
pub struct CountingIssuer<I> {
    pub issuer: I,
    pub metrics: Arc<Metrics>,
}

#[async_trait]
impl<I: SvidIssuer> SvidIssuer for CountingIssuer<I> {
    async fn issue_x509(
        &self,
        items: Vec<X509Request>,
    ) -> Result<Vec<Result<IssuedChain, IssueError>>, IssueError> {
        let (count, since) = (items.len(), Instant::now());
        let answer = self.issuer.issue_x509(items).await;
        let refused: Vec<Option<String>> = match &answer {
            Ok(answers) => answers.iter().map(refusal).collect(),
            Err(error) => vec![Some(error.reason()); count],
        };
        let took = since.elapsed();
        self.metrics
            .svids
            .record_request(SvidKind::X509, took, refused);
        answer
    }

    async fn issue_jwt(
        &self,
        entry: &CachedEntry,
        audience: &Audience,
        person: Option<&SpiffeId>,
        urgency: Urgency,
    ) -> Result<IssuedToken, IssueError> {
        let since = Instant::now();
        let answer = self
            .issuer
            .issue_jwt(entry, audience, person, urgency)
            .await;
        let took = since.elapsed();
        self.metrics
            .svids
            .record_request(SvidKind::Jwt, took, [refusal(&answer)]);
        answer
    }
}

fn refusal<T>(answer: &Result<T, IssueError>) -> Option<String> {
    answer.as_ref().err().map(IssueError::reason)
}
