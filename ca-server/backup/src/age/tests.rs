#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

use std::io::{self, Read as _, Write as _};

use mintmark_identity::entropy::SeededEntropy;

use super::*;

fn encrypt(content: &[u8], recipients: &[AgeRecipient]) -> Vec<u8> {
    let encryptor = encryptor(recipients).unwrap();
    let mut file = encryptor.wrap_output(Vec::new()).unwrap();
    file.write_all(content).unwrap();
    file.finish().unwrap()
}

fn decrypt(file: &[u8], identity: AgeIdentity) -> Result<Vec<u8>, AgeError> {
    let mut content = Vec::new();
    let mut decryptor = Decryptor::new(file, &[identity])?;
    decryptor.read_to_end(&mut content)?;
    Ok(content)
}

fn identity(seed: u64) -> AgeIdentity {
    AgeIdentity::generate_classical(&SeededEntropy::new(seed)).unwrap()
}

#[test]
fn each_recipient_reads_what_was_written_of_any_length() {
    let recipients = [1, 2].map(|seed| identity(seed).recipient());
    for length in [0, 1, 65_535, 65_536, 65_537, 131_072, 200_000] {
        let content: Vec<u8> = (0..length).map(|byte| byte as u8).collect();
        let file = encrypt(&content, &recipients);
        for seed in [1, 2] {
            assert_eq!(decrypt(&file, identity(seed)).unwrap(), content, "{length}");
        }
        assert!(matches!(
            decrypt(&file, identity(3)),
            Err(AgeError::NoMatchingKey)
        ));
    }
}

#[test]
fn a_file_that_was_changed_or_cut_off_is_refused() {
    let content = vec![5; 70_000];
    let file = encrypt(&content, &[identity(1).recipient()]);
    for at in (0..400).chain([65_700, file.len() - 1]) {
        let mut changed = file.clone();
        changed[at] ^= 1;
        assert!(decrypt(&changed, identity(1)).is_err(), "byte {at}");
    }
    let head = file.len() - content.len() - 48;
    for length in [
        0,
        1,
        head,
        head + 16,
        head + 16 + 65_536 + 16,
        file.len() - 1,
    ] {
        assert!(
            decrypt(&file[..length], identity(1)).is_err(),
            "{length} bytes"
        );
    }
    assert!(decrypt(&[file.as_slice(), b"x"].concat(), identity(1)).is_err());
}

#[test]
fn keys_are_read_as_people_save_them_and_confusion_is_named() {
    let identity = identity(1);
    let (secret, public) = (identity.to_secret_text(), identity.recipient().to_string());
    assert!(secret.starts_with("AGE-SECRET-KEY-1") && public.starts_with("age1"));
    let file = format!(
        "# created: today\r\n# public key: {public}\r\n\r\n{}\r\n",
        &*secret
    );
    let read = AgeIdentity::parse_file(&file).unwrap();
    assert_eq!(read[0].recipient(), identity.recipient());
    assert_eq!(
        secret.parse::<AgeRecipient>(),
        Err(AgeKeyError::UnexpectedSecretKey)
    );
    assert_eq!(
        public.parse::<AgeIdentity>().err(),
        Some(AgeKeyError::UnexpectedPublicKey)
    );
    assert_eq!(
        AgeIdentity::parse_file("# nothing").err(),
        Some(AgeKeyError::NoKeyInFile)
    );
    assert_eq!(
        public.replace('1', "2").parse::<AgeRecipient>(),
        Err(AgeKeyError::Malformed)
    );
    assert_eq!(format!("{identity:?}"), format!("Identity({public})"));
}

#[test]
fn a_passphrase_and_other_files_are_named() {
    let with_passphrase = b"age-encryption.org/v1\n-> scrypt c2FsdA 18\nAAAA\n--- AAAA\n";
    assert!(matches!(
        decrypt(with_passphrase, identity(1)),
        Err(AgeError::NeedsPassphrase)
    ));
    for other in [&b""[..], b"\x1f\x8b\x08", b"hello\n"] {
        assert!(matches!(
            decrypt(other, identity(1)),
            Err(AgeError::NotAgeFile)
        ));
    }
}

#[test]
fn a_header_is_read_only_up_to_its_limit() {
    for start in ["-> X25519 ", "-> X25519 AAAA\n\n--- "] {
        let start = format!("age-encryption.org/v1\n{start}");
        let endless = start.as_bytes().chain(io::repeat(b'A'));
        let refused = Decryptor::new(endless, &[identity(1)]).err();
        assert!(
            matches!(refused, Some(AgeError::InvalidHeader(_))),
            "{refused:?}"
        );
    }
}

#[test]
fn a_header_of_many_short_stanzas_is_refused_before_it_is_parsed() {
    let file = encrypt(b"content", &[identity(1).recipient()]);
    let (version, rest) = file.split_at(stream::VERSION_LINE.len());
    let file = [version, &b"-> a\n\n".repeat(10_000), rest].concat();
    let refused = decrypt(&file, identity(1)).unwrap_err().to_string();
    assert!(refused.contains("1,000 lines"), "{refused}");
}

#[test]
fn decryption_streams_and_reports_where_the_damage_is() {
    let mut file = encrypt(&vec![5; 1_000_000], &[identity(1).recipient()]);
    file[500_000] ^= 1;
    let mut unread = file.as_slice();
    let mut decryptor = Decryptor::new(&mut unread, &[identity(1)]).unwrap();
    let error = decryptor.read_to_end(&mut Vec::new()).unwrap_err();
    assert_eq!(
        error.to_string(),
        AgeError::DamagedAfterBytes(7 * 65_536).to_string()
    );
    drop(decryptor);
    assert!(unread.len() > 400_000);
}

#[test]
fn a_recipient_of_low_order_is_refused() {
    let prefix = bech32::Hrp::parse("age").unwrap();
    let mut one = [0; 32];
    one[0] = 1;
    for point in [[0; 32], one] {
        let text = bech32::encode::<bech32::Bech32>(prefix, &point).unwrap();
        assert_eq!(text.parse::<AgeRecipient>(), Err(AgeKeyError::Malformed));
    }
}

#[test]
fn keys_are_accepted_in_either_case() {
    let recipient = identity(1).recipient();
    let secret = identity(1).to_secret_text().to_lowercase();
    assert_eq!(
        secret.parse::<AgeIdentity>().unwrap().recipient(),
        recipient
    );
    assert_eq!(recipient.to_string().to_uppercase().parse(), Ok(recipient));
}

fn post_quantum(seed: u64) -> AgeIdentity {
    AgeIdentity::generate(&SeededEntropy::new(seed)).unwrap()
}

#[test]
fn the_largest_number_of_post_quantum_recipients_fits_the_header_limit() {
    let mut recipients = vec![post_quantum(2).recipient(); mintmark_state::BACKUP_RECIPIENTS_MAX];
    recipients[0] = post_quantum(1).recipient();
    let file = encrypt(b"content", &recipients);
    assert_eq!(decrypt(&file, post_quantum(1)).unwrap(), b"content");
    assert!(matches!(
        decrypt(&file, identity(1)),
        Err(AgeError::NoMatchingKey)
    ));
}

#[test]
fn one_key_file_opens_both_kinds_of_backups_but_recipients_cannot_be_mixed() {
    let texts = [identity(1), post_quantum(1)].map(|key| key.to_secret_text().to_string());
    let keys = AgeIdentity::parse_file(&texts.join("\n")).unwrap();
    let recipients: Vec<_> = keys.iter().map(AgeIdentity::recipient).collect();
    assert_eq!(
        check_not_mixed(&recipients),
        Err(AgeKeyError::MixedRecipients)
    );
    for one in recipients.chunks(1) {
        assert_eq!(check_not_mixed(one), Ok(()));
        assert!(Decryptor::new(encrypt(b"content", one).as_slice(), &keys).is_ok());
    }
}

#[test]
fn mistakes_with_post_quantum_keys_are_named() {
    let key = post_quantum(1);
    let public = key.recipient().to_string();
    assert!(public.starts_with("age1pq1"));
    assert_eq!(public.to_uppercase().parse(), Ok(key.recipient()));
    assert_eq!(
        public[..1_000].parse::<AgeRecipient>(),
        Err(AgeKeyError::Malformed)
    );
    assert_eq!(
        key.to_secret_text().parse::<AgeRecipient>(),
        Err(AgeKeyError::UnexpectedSecretKey)
    );
    assert_eq!(
        public.parse::<AgeIdentity>().err(),
        Some(AgeKeyError::UnexpectedPublicKey)
    );
}

/// The files are the output of `backup keygen` and `backup create` of release 0.3, for a throwaway cluster.
#[tokio::test]
async fn a_backup_of_release_0_3_opens() {
    let keys = AgeIdentity::parse_file(include_str!("../../testdata/0.3.key")).unwrap();
    let file = include_bytes!("../../testdata/0.3.backup").as_slice();
    let mut content = Decryptor::new(file, &keys).unwrap();
    let examined = crate::restore::examine_backup(&mut content, None).await;
    let backup = examined.unwrap().verified;
    assert_eq!(backup.head.trust_domain, "gold.test");
    assert!(backup.state.entry_count() > 0);
}
