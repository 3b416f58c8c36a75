//! A log that a test writes, and publishes as its cluster would.

use std::path::Path;

use mintmark_identity::svid::x509::svid_hash_of_certificate;
use mintmark_proto::mintmark::audit::v1::{Issuance, Leaf};
use mintmark_tlog::note::NoteSigner;
use mintmark_tlog::tile::{TileLevel, encode_bundle, encode_hashes, tiles_added};
use mintmark_tlog::{Checkpoint, Frontier, Hash, leaf_hash};
use prost::Message as _;

pub const ORIGIN: &str = "example.org/audit/1";
/// Certificates of `rcgen` are valid since 1975, and leaves are younger.
const START: i64 = 1_800_000_000;

/// When a leaf was written.
pub fn time(index: u64) -> String {
    (START + i64::try_from(index).unwrap()).to_string()
}

pub struct Log {
    signer: NoteSigner,
    leaves: Vec<Vec<u8>>,
}

impl Log {
    pub fn new(size: u64) -> Self {
        Self::of(size, 1)
    }

    /// One whose key is another.
    pub fn of(size: u64, seed: u8) -> Self {
        Self::named(ORIGIN, size, seed)
    }

    pub fn named(origin: &str, size: u64, seed: u8) -> Self {
        let mut log = Self {
            signer: NoteSigner::from_seed(origin, &[seed; 32]).unwrap(),
            leaves: Vec::new(),
        };
        log.fill(size);
        log
    }

    pub fn vkey(&self) -> String {
        self.signer.verifier().to_string()
    }

    pub fn append(&mut self, leaf: Vec<u8>) {
        self.leaves.push(leaf);
    }

    /// Appends leaves until there are so many.
    pub fn fill(&mut self, size: u64) {
        for index in self.leaves.len() as u64..size {
            let leaf = Leaf {
                action: "entry.create".into(),
                subject: format!("entry-{index}"),
                ..self.next()
            };
            self.leaves.push(leaf.encode_to_vec());
        }
    }

    pub fn record_drop(&mut self, boundary: u64) {
        let leaf = Leaf {
            action: "audit.drop".into(),
            subject: boundary.to_string(),
            ..self.next()
        };
        self.append(leaf.encode_to_vec());
    }

    pub fn next(&self) -> Leaf {
        let index = self.leaves.len() as u64;
        Leaf {
            version: 1,
            index,
            time_ms: (START + i64::try_from(index).unwrap()) * 1000,
            actor: "local".into(),
            decision: "accepted".into(),
            ..Leaf::default()
        }
    }

    /// Issues a certificate to a file, and returns the index of its leaf.
    pub fn issue(&mut self, file: &Path) -> u64 {
        let made = rcgen::generate_simple_self_signed(["web".to_owned()]).unwrap();
        std::fs::write(file, made.cert.pem()).unwrap();
        let leaf = Leaf {
            action: "x509.issue".into(),
            subject: "spiffe://example.org/web".into(),
            issuance: Some(Issuance {
                svid_hash: svid_hash_of_certificate(made.cert.der()).unwrap().to_vec(),
                ..Issuance::default()
            }),
            ..self.next()
        };
        self.leaves.push(leaf.encode_to_vec());
        leaf.index
    }

    /// Writes the log to a directory.
    pub fn publish(&self, folder: &Path, with_leaves: bool) {
        let mut frontier = Frontier::new();
        let mut nodes = std::collections::BTreeMap::new();
        for leaf in &self.leaves {
            for node in frontier.push(leaf_hash(leaf)) {
                nodes.insert((node.level, node.index), node.hash);
            }
        }
        let write = |name: &str, content: &[u8]| {
            let path = folder.join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        };
        for id in tiles_added(0, frontier.size()) {
            let (level, first, width) = id.node_range();
            let range = first..first + u64::from(width);
            let content = if id.level == TileLevel::Entries {
                let range = range.start as usize..range.end as usize;
                encode_bundle(&self.leaves[range]).unwrap()
            } else {
                let hashes: Vec<Hash> = range.map(|index| nodes[&(level, index)]).collect();
                encode_hashes(&hashes)
            };
            if with_leaves || id.level != TileLevel::Entries {
                write(&id.to_string(), &content);
            }
        }
        let checkpoint = Checkpoint {
            origin: self.signer.verifier().name().to_owned(),
            size: frontier.size(),
            root: frontier.root(),
        };
        let note = self.signer.sign(&checkpoint.to_text()).unwrap();
        write("checkpoint", note.to_string().as_bytes());
    }
}
