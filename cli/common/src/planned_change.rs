//! Describes changes to objects other than entries, so that a server can evaluate them in a dry run.

use mintmark_identity::bundle::Bundle;
use mintmark_proto::convert::federation::endpoint_from_spire;
use mintmark_proto::mintmark::cluster::v1::OtherChange;
use mintmark_proto::mintmark::cluster::v1::other_change::{Change, Stage};
use mintmark_proto::mintmark::raft::v1::PutFederation;
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::put_federation::Condition;
use mintmark_proto::spire::types;
use mintmark_records::action::encode_action;

/// Orders a change relative to the entry changes in the same dry run.
#[must_use]
pub fn at_stage(stage: Stage, change: Change) -> OtherChange {
    OtherChange {
        stage: stage.into(),
        change: Some(change),
    }
}

/// Describes the change that a command makes.
#[must_use]
pub fn command(body: Body) -> Change {
    Change::Action(encode_action(body))
}

/// Describes the creation or update of a federation. Returns `None` if the federation is invalid; the caller reports
/// the error.
#[must_use]
pub fn put_federation(wanted: &types::FederationRelationship, is_new: bool) -> Option<Change> {
    let endpoint = endpoint_from_spire(wanted, None, None).ok()?;
    let bundle = wanted.trust_domain_bundle.as_ref().map(Bundle::try_from);
    let bundle = bundle.transpose().ok()?.map(|one| one.to_document());
    let condition = match is_new {
        true => Condition::NoEndpoint,
        false => Condition::Endpoint,
    };
    Some(command(Body::PutFederation(PutFederation {
        trust_domain: wanted
            .trust_domain
            .trim_start_matches("spiffe://")
            .to_owned(),
        endpoint: Some((&endpoint).into()),
        bundle: bundle.unwrap_or_default(),
        condition: condition.into(),
        ..PutFederation::default()
    })))
}

/// Describes an update to a federated bundle. Returns `None` if the bundle is invalid; the caller reports the error.
#[must_use]
pub fn put_bundle(wire: &types::Bundle) -> Option<Change> {
    let bundle = Bundle::try_from(wire).ok()?;
    Some(command(Body::PutFederation(PutFederation {
        trust_domain: bundle.trust_domain.to_string(),
        bundle: bundle.to_document(),
        ..PutFederation::default()
    })))
}
