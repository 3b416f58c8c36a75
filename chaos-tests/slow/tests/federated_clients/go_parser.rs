//! A differential test of the filter for foreign bundles against Go's certificate parser.

use std::collections::BTreeSet;
use std::process::Command;

use chaos_tests::real_processes::spire::build_go_program;
use mintmark_identity::bundle::BundleCertificate;
use mintmark_identity::svid::x509::portability::check_portable_anchor;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, DnValue, IsCa, KeyPair,
    KeyUsagePurpose,
};

const SEED: u64 = 1;
const MUTANTS_PER_CERTIFICATE: usize = 6_000;
/// ASN.1 tags, boundary values, and characters with a meaning in names and URIs.
const SPECIAL_BYTES: &[u8] =
    b"\x00\x01\x02\x04\x05\x06\x0c\x0e\x12\x13\x14\x16\x1a\x1c\x1e\x1f\x23\x30\x31\x7f\x80\x81\x82\x86\x87\x9f\xa0\xa1\xd8\xff %.:/@[_#?";

fn der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let content = parts.concat();
    let length = u8::try_from(content.len()).unwrap();
    assert!(length < 0x80);
    [&[tag, length][..], &content].concat()
}

fn sequence(parts: &[&[u8]]) -> Vec<u8> {
    der(0x30, parts)
}

/// A valid value for each extension that Go parses and rcgen is not asked to write, and an unknown one.
fn extensions() -> Vec<CustomExtension> {
    let oid = |last: u8| der(0x06, &[b"\x2b\x06\x01\x05\x05\x07\x30", &[last]]);
    let name = |tag: u8, text: &[u8]| der(tag, &[text]);
    let url = name(0x86, b"http://ca.partner.test:80/a%20b?c#d");
    let subtree = |tag: u8, text: &[u8]| sequence(&[&name(tag, text)]);
    let names = sequence(&[
        &name(0x86, b"spiffe://partner.test"),
        &url,
        &name(0x82, b"partner.test"),
        &name(0x81, b"ca@partner.test"),
        &name(0x87, &[192, 0, 2, 1]),
    ]);
    let permitted = [
        subtree(0x82, b".a.test"),
        subtree(0x86, b"1.2.3.x"),
        subtree(0x81, b"a.b@c.test"),
    ];
    let excluded = [
        subtree(0x87, &[10, 0, 0, 0, 255, 240, 0, 0]),
        subtree(0x81, b"d.test"),
    ];
    let constraints = sequence(&[
        &der(0xa0, &[&permitted.concat()]),
        &der(0xa1, &[&excluded.concat()]),
    ]);
    let values = [
        (17, names),
        (30, constraints),
        (
            31,
            sequence(&[&sequence(&[&der(0xa0, &[&der(0xa0, &[&url])])])]),
        ),
        (
            32,
            sequence(&[&sequence(&[&oid(1)]), &sequence(&[&oid(2)])]),
        ),
        (33, sequence(&[&sequence(&[&oid(1), &oid(2)])])),
        (36, sequence(&[&name(0x80, &[1, 1]), &name(0x81, &[1])])),
        (37, sequence(&[&oid(1), &oid(2)])),
        (54, name(0x02, &[1, 1])),
    ];
    let standard =
        values.map(|(arc, value)| CustomExtension::from_oid_content(&[2, 5, 29, arc], value));
    let access = sequence(&[&sequence(&[&oid(1), &url])]);
    let access = CustomExtension::from_oid_content(&[1, 3, 6, 1, 5, 5, 7, 1, 1], access);
    let unknown = CustomExtension::from_oid_content(&[1, 3, 6, 1, 4, 1, 2_000_000_000], vec![5, 0]);
    standard.into_iter().chain([access, unknown]).collect()
}

fn authority(key: &KeyPair, extension: Option<CustomExtension>) -> Vec<u8> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params.serial_number = Some(0x1234_u64.into());
    params.use_authority_key_identifier_extension = true;
    let name = &mut params.distinguished_name;
    name.push(DnType::CommonName, "é");
    name.push(
        DnType::CountryName,
        DnValue::PrintableString("DE".try_into().unwrap()),
    );
    name.push(
        DnType::LocalityName,
        DnValue::BmpString("ü".try_into().unwrap()),
    );
    params.custom_extensions.extend(extension);
    params.self_signed(key).unwrap().der().to_vec()
}

fn mutate(certificate: &[u8], draws: &mut SmallRng) -> Vec<u8> {
    let mut mutant = certificate.to_vec();
    for _ in 0..draws.gen_range(1..=2) {
        let byte = mutant.choose_mut(draws).unwrap();
        *byte = match draws.gen_range(0..4) {
            0 => draws.gen_range(0..=u8::MAX),
            1 => *byte ^ (1 << draws.gen_range(0..8)),
            _ => *SPECIAL_BYTES.choose(draws).unwrap(),
        };
    }
    mutant
}

/// Returns Go's verdict on each bundle.
fn parse_with_go(bundles: &[Vec<u8>]) -> Vec<String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let lines: String = bundles.iter().map(|der| hex::encode(der) + "\n").collect();
    std::fs::write(file.path(), lines).unwrap();
    let program = build_go_program(&super::source("parse_bundles.go"));
    let output = Command::new(program).arg(file.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let verdicts = String::from_utf8(output.stdout).unwrap();
    let verdicts: Vec<String> = verdicts.lines().map(str::to_owned).collect();
    assert_eq!(verdicts.len(), bundles.len());
    verdicts
}

#[test]
fn go_parses_every_foreign_authority_that_workloads_receive() {
    let key = KeyPair::generate().unwrap();
    let other_keys = [&rcgen::PKCS_RSA_SHA256, &rcgen::PKCS_ED25519];
    let other_keys = other_keys.map(|algorithm| KeyPair::generate_for(algorithm).unwrap());
    let mut valid: Vec<_> = extensions()
        .into_iter()
        .map(|one| authority(&key, Some(one)))
        .collect();
    valid.extend(other_keys.iter().map(|key| authority(key, None)));
    for certificate in &valid {
        BundleCertificate::parse(certificate).unwrap();
        assert_eq!(check_portable_anchor(certificate), Ok(()));
    }
    let critical = extensions().into_iter().map(|mut extension| {
        extension.set_criticality(true);
        authority(&key, Some(extension))
    });
    let mut anchors: Vec<_> = valid.iter().cloned().chain(critical).collect();
    let mut draws = SmallRng::seed_from_u64(SEED);
    for certificate in anchors.clone() {
        let mutants = (0..MUTANTS_PER_CERTIFICATE).map(|_| mutate(&certificate, &mut draws));
        anchors.extend(mutants.filter(|mutant| BundleCertificate::parse(mutant).is_ok()));
    }

    let (mut reasons, mut needlessly_dropped) = (BTreeSet::new(), 0);
    for (anchor, verdict) in anchors.iter().zip(parse_with_go(&anchors)) {
        match check_portable_anchor(anchor) {
            Ok(()) => assert_eq!(verdict, "ok", "{}", hex::encode(anchor)),
            Err(_) if verdict == "ok" => needlessly_dropped += 1,
            Err(reason) => drop(reasons.insert(reason.to_string())),
        }
    }
    assert!(reasons.len() >= 15, "the mutants miss checks: {reasons:?}");
    assert!(
        needlessly_dropped * 20 < anchors.len(),
        "{needlessly_dropped} of {}",
        anchors.len()
    );
    // This is what a workload receives if all of a partner's authorities are dropped.
    assert_eq!(parse_with_go(&[Vec::new()]), ["ok"]);
}
