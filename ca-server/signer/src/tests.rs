//! Each handle works on its own records, and refuses all others.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod boundary;
pub(crate) mod deadlines;

use std::io::Read as _;

use mintmark_governance::operator::OperatorId;
use mintmark_governance::workload_secret::SecretName;
use mintmark_identity::secret::SecretBytes;
use mintmark_proto::mintmark::backup::v1::{Frame, frame::Part};
use mintmark_proto::mintmark::raft::v1::command::Body;
use mintmark_proto::mintmark::raft::v1::{Actor, AdmitServer, PutVaultRecord, RemoveServer};
use mintmark_proto::mintmark::state::v1::{Server, VaultRecord};
use mintmark_state::State;
use mintmark_state::testing::{id_from_byte, server};
use prost::Message as _;

use crate::testing::{TestSigner, new_csr, open_vault};
use crate::vault::keyring::{RecordKind, SealedRecord};
use crate::{KeyringError, RestoredKeys, SealedSecret, backup};

async fn put(server: &TestSigner, record: VaultRecord) {
    let record = Some(record);
    let body = Body::PutVaultRecord(PutVaultRecord { record });
    server.apply_as(Actor::server(1), body).await;
}

fn is_wrong_kind<T>(result: &Result<T, KeyringError>) -> bool {
    matches!(result, Err(KeyringError::WrongKind { .. }))
}

#[tokio::test(start_paused = true)]
async fn a_record_is_opened_and_sealed_only_as_its_own_kind() {
    let server = TestSigner::issuing(false).await;
    let (secrets, names) = (&server.signer.secrets, &server.signer.operator_names);
    let operator: OperatorId = id_from_byte(1).parse().unwrap();
    put(&server, names.seal(&operator, "Ada").unwrap()).await;
    assert_eq!(names.get(&operator).unwrap(), "Ada");
    let (name, value) = (
        SecretName::parse("db").unwrap(),
        SecretBytes::from(b"hunter2".to_vec()),
    );
    put(&server, secrets.seal(&name, 1, &value).unwrap()).await;
    let sealed = server.consensus.read(|state| secrets.find(state, &name, 1));
    assert_eq!(secrets.open(&sealed.unwrap()).unwrap().expose(), b"hunter2");

    let kinds = [
        ("authority-", RecordKind::Authority),
        ("trust-domain-key", RecordKind::TrustDomainKey),
        ("log-key", RecordKind::LogKey),
        ("secret/", RecordKind::Secret),
        ("operator/", RecordKind::OperatorName),
    ];
    let records: Vec<_> = server
        .consensus
        .read(|state| state.vault_records().cloned().collect());
    assert_eq!(
        records.len(),
        6,
        "two authorities, and one record of every other kind"
    );
    let keyring = &secrets.0;
    for VaultRecord { name, .. } in &records {
        let find = |state: &State| SealedRecord::find(state, 1, name).unwrap();
        let sealed = server.consensus.read(find);
        for (prefix, kind) in kinds {
            let (opened, resealed) = (keyring.open(kind, &sealed), keyring.seal(kind, name, b"x"));
            if name.starts_with(prefix) {
                assert!(opened.is_ok() && resealed.is_ok(), "{name}");
            } else {
                assert!(
                    is_wrong_kind(&opened) && is_wrong_kind(&resealed),
                    "{name} as {kind:?}"
                );
            }
        }
        let as_secret = secrets.open(&SealedSecret(sealed));
        assert_eq!(
            is_wrong_kind(&as_secret),
            !name.starts_with("secret/"),
            "{name}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_ca_key_stored_under_the_name_of_a_secret_does_not_decrypt() {
    let server = TestSigner::issuing(false).await;
    let key = server
        .consensus
        .read(|state| state.vault_record("trust-domain-key").cloned());
    let name = "secret/db/1".to_owned();
    put(
        &server,
        VaultRecord {
            name,
            ..key.unwrap()
        },
    )
    .await;
    let (secrets, name) = (&server.signer.secrets, SecretName::parse("db").unwrap());
    let sealed = server.consensus.read(|state| secrets.find(state, &name, 1));
    let opened = secrets.open(&sealed.unwrap());
    assert!(matches!(opened, Err(KeyringError::Vault(_))), "{opened:?}");
}

#[tokio::test(start_paused = true)]
async fn only_an_admitted_server_gets_credentials_and_only_for_its_recorded_keys() {
    let one = TestSigner::issuing(false).await;
    let admission = &one.signer.admission;
    let (peer_key, vault) = (new_csr(), open_vault(&one.host, "two"));
    let is_refused = |key| {
        let credentials = admission.credentials_for(2, key);
        matches!(credentials, Err(KeyringError::NotAdmitted { node_id: 2 }))
    };
    assert!(is_refused(&peer_key));

    let admit = AdmitServer {
        server: Some(Server {
            peer_spki_sha256: peer_key.spki_sha256().to_vec(),
            vault_public_key: vault.public_key().as_bytes().to_vec(),
            incarnation: vec![0xee; 16],
            ..server(0, "two")
        }),
        ..AdmitServer::default()
    };
    let admitted = one
        .apply_as(Actor::server(1), Body::AdmitServer(admit))
        .await;
    assert_eq!(admitted.node_id, 2);
    let other_key = new_csr();
    assert!(is_refused(&other_key));
    let credentials = admission.credentials_for(2, &peer_key).unwrap();
    let unwrapped = vault.data_key(&credentials.cluster_id, &credentials.wrapped_data_key);
    let own = admission.0.newest_data_key().unwrap();
    assert_eq!(unwrapped.unwrap().key.expose(), own.key.expose());

    let remove = RemoveServer {
        node_id: 2,
        compromised: false,
    };
    one.apply(Body::RemoveServer(remove)).await;
    assert!(is_refused(&peer_key));
}

#[tokio::test(start_paused = true)]
async fn the_log_key_signs_the_applied_root() {
    let server = TestSigner::issuing(false).await;
    let signed = server.signer.log_key.sign_checkpoint().unwrap();
    let (size, root) = server
        .consensus
        .read(|state| (state.audit_size(), state.audit_root()));
    assert_eq!((signed.size, &signed.root[..]), (size, &root[..]));
    // `apply()` verifies the signature.
    let checkpoint = Some(signed);
    let body = mintmark_proto::mintmark::raft::v1::SignCheckpoint { checkpoint };
    server
        .apply_as(Actor::server(1), Body::SignCheckpoint(body))
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_data_key_leaves_only_inside_a_backup_that_its_recipient_can_restore() {
    let server = TestSigner::issuing(false).await;
    let identity = age::pq::Identity::generate();
    let recipient = identity.to_public();
    let encryptor = age::Encryptor::with_recipients(std::iter::once(&recipient as _));
    let mut writer = server.signer.backup.begin(encryptor.unwrap()).unwrap();
    let mut file = Vec::new();
    while let Some((chunk, _)) = writer.next_state_chunk().unwrap() {
        file.extend(chunk);
    }
    file.extend(writer.finish().unwrap());
    let data_key = server.signer.backup.0.newest_data_key().unwrap();
    let has_key = |bytes: &[u8]| {
        bytes
            .windows(32)
            .any(|window| window == data_key.key.expose())
    };
    assert!(!has_key(&file));

    let decryptor = age::Decryptor::new(file.as_slice()).unwrap();
    let mut reader = decryptor.decrypt(std::iter::once(&identity as _)).unwrap();
    let mut plaintext = Vec::new();
    reader.read_to_end(&mut plaintext).unwrap();
    assert!(has_key(&plaintext));
    let frames = plaintext.strip_prefix(backup::MAGIC).unwrap();
    let (length, rest) = frames.split_first_chunk().unwrap();
    let frame = Frame::decode(&rest[..u32::from_be_bytes(*length) as usize]).unwrap();
    let Some(Part::Head(head)) = frame.part else {
        panic!("the first frame is not the head");
    };

    let new_vault = || open_vault(&server.host, "restored");
    let keys = RestoredKeys::from_backup(new_vault(), &head.data_keys).unwrap();
    let entropy = &*server.host.entropy;
    let restore = |state: &State| keys.credentials_for(state, 7, &new_csr(), entropy);
    let (_, wrapped) = server.consensus.read(restore).unwrap();
    let unwrapped = new_vault().data_key(&head.cluster_id, &wrapped[0]).unwrap();
    assert_eq!(unwrapped.key.expose(), data_key.key.expose());
    // The old server's vault cannot unwrap the new server's copy.
    let old_vault = open_vault(&server.host, "one");
    assert!(RestoredKeys::from_survivor(old_vault, &head.cluster_id, &wrapped).is_err());
}
