//! Events that a newer release wrote.

use mintmark_proto::mintmark::audit::v1::Leaf;
use prost::Message as _;

use super::{Log, audit, json, refused};

#[test]
fn events_that_do_not_decode_are_verified_by_their_hashes() {
    let temporary = tempfile::tempdir().unwrap();
    let (folder, mut log) = (temporary.path(), Log::new(3));
    log.append(
        Leaf {
            version: 2,
            ..log.next()
        }
        .encode_to_vec(),
    );
    log.append(vec![0xff; 8]);
    log.publish(&folder.join("log"), true);
    let vkey = &log.vkey();
    let verify = ["verify", "log", "--vkey", vkey];
    assert_eq!(json(folder, &verify)["newer"], 2);
    let text = String::from_utf8(audit(folder, &verify).stdout).unwrap();
    assert!(text.contains("a newer release wrote 2"), "{text}");

    Log::new(0).issue(&folder.join("svid"));
    refused(
        folder,
        &["prove", "svid", "--source", "log", "--vkey", vkey],
        1,
        &["MM-3534"],
    );

    let bundle = folder.join("log/tile/entries/000.p/5");
    let mut content = std::fs::read(&bundle).unwrap();
    *content.last_mut().unwrap() = 0xfe;
    std::fs::write(bundle, content).unwrap();
    refused(folder, &verify, 8, &["event 4 does not match"]);
}
