//! An operator's migration to `--pq full` and back.

use mintmark_identity::entry::KeyType;
use mintmark_proto::mintmark::cluster::v1::ChangeSettingsRequest;
use mintmark_proto::mintmark::cluster::v1::cluster_client::ClusterClient;
use mintmark_proto::mintmark::state::v1::PqMode;
use mintmark_proto::spire::entry::entry_client::EntryClient;
use mintmark_proto::spire::entry::{BatchUpdateEntryRequest, GetEntryRequest};
use mintmark_proto::spire::types::EntryMask;
use tonic::Status;
use tonic::transport::Channel;

use super::operator::{entry_id, item_status, linearizable_request, single_result};
use super::world::SharedWorld;
use crate::oracle::OperatorAnswer;

/// The user whose entries require post-quantum. It has no federation or other entries, which the requirement would hide.
pub const STRICT_USER: u32 = 1;

/// Returns each workload's machine and user, and the key type of its first entry.
pub fn key_types(is_full: bool) -> [(&'static str, u32, KeyType); 4] {
    let or = |classical| if is_full { KeyType::MlDsa65 } else { classical };
    [
        ("agent-1", 0, or(KeyType::Rsa2048)),
        ("agent-1", STRICT_USER, or(KeyType::EcP256)),
        ("agent-2", 0, KeyType::EcP384),
        ("agent-2", STRICT_USER, or(KeyType::EcP384)),
    ]
}

/// Takes the remaining steps of a migration. ML-DSA entries are refused until the new authority is active, so the order
/// has to be repeated.
pub(super) async fn migrate(
    world: &SharedWorld,
    admin: &Channel,
    mode: PqMode,
) -> Result<OperatorAnswer, Status> {
    if mode != PqMode::Full {
        set_key_types(world, admin, false).await?;
    }
    let request = ChangeSettingsRequest {
        pq: Some(mode.into()),
        require_post_quantum: (mode != PqMode::Full).then_some(false),
        ..ChangeSettingsRequest::default()
    };
    ClusterClient::new(admin.clone())
        .change_settings(request)
        .await?;
    if mode == PqMode::Full {
        set_key_types(world, admin, true).await?;
    }
    Ok(OperatorAnswer::Done)
}

pub(super) async fn require_post_quantum(admin: &Channel) -> Result<OperatorAnswer, Status> {
    let request = ChangeSettingsRequest {
        require_post_quantum: Some(true),
        ..ChangeSettingsRequest::default()
    };
    ClusterClient::new(admin.clone())
        .change_settings(request)
        .await?;
    Ok(OperatorAnswer::Done)
}

async fn set_key_types(world: &SharedWorld, admin: &Channel, is_full: bool) -> Result<(), Status> {
    let mut client = EntryClient::new(admin.clone());
    for (machine, user, key_type) in key_types(is_full) {
        let request = linearizable_request(GetEntryRequest {
            id: entry_id(world, &format!("{machine}/{user}"))?,
            output_mask: None,
        });
        let mut entry = client.get_entry(request).await?.into_inner();
        if entry.key_type == key_type.as_field() {
            continue;
        }
        entry.key_type = key_type.to_string();
        entry.require_post_quantum = is_full && user == STRICT_USER;
        let request = BatchUpdateEntryRequest {
            entries: vec![entry],
            input_mask: Some(EntryMask {
                key_type: true,
                require_post_quantum: true,
                ..EntryMask::default()
            }),
            output_mask: None,
        };
        let answer = client.batch_update_entry(request).await?;
        item_status(single_result(answer.into_inner().results)?.status)?;
    }
    Ok(())
}
