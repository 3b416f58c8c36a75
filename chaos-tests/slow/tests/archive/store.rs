//! The storage behind an archive, as its administrator sees it.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use chaos_tests::counterparts::SeaweedFs;
use chaos_tests::real_processes::operator::Frozen;

const PREFIX: &str = "prod";

pub struct Store {
    /// Contains the archive, or the files downloaded from the bucket.
    directory: tempfile::TempDir,
    s3: Option<SeaweedFs>,
}

impl Store {
    pub fn directory() -> Self {
        let directory = tempfile::tempdir().unwrap();
        std::fs::create_dir(directory.path().join(PREFIX)).unwrap();
        Self {
            directory,
            s3: None,
        }
    }

    pub fn bucket() -> Self {
        Self {
            s3: Some(SeaweedFs::start()),
            ..Self::directory()
        }
    }

    fn root(&self) -> PathBuf {
        self.directory.path().join(PREFIX)
    }

    pub fn url(&self) -> String {
        match self.s3 {
            Some(_) => format!("s3://{}/{PREFIX}", SeaweedFs::BUCKET),
            None => format!("file://{}", self.root().display()),
        }
    }

    /// The section of a server's configuration.
    pub fn config(&self) -> String {
        let section = format!(
            "[audit.archive]\nurl = \"{}\"\ninterval = \"1s\"\n",
            self.url()
        );
        match self.s3 {
            Some(_) => format!(
                "{section}endpoint = \"{}\"\nregion = \"us-east-1\"\n",
                SeaweedFs::ENDPOINT
            ),
            None => section,
        }
    }

    /// Returns a directory with the current objects, obtained without Mintmark.
    pub fn files(&self) -> PathBuf {
        if let Some(s3) = &self.s3 {
            // Checkpoints come first, so that the second listing has all their tiles.
            for is_checkpoint in [true, false] {
                let mut keys = s3.versions();
                keys.dedup();
                keys.retain(|key| key.contains("/checkpoint") == is_checkpoint);
                for key in keys {
                    s3.download(&key, self.directory.path());
                }
            }
        }
        self.root()
    }

    pub fn get(&self, path: &str) -> Vec<u8> {
        match &self.s3 {
            Some(s3) => s3.request(&format!("/{PREFIX}/{path}"), &[]),
            None => std::fs::read(self.root().join(path)).unwrap(),
        }
    }

    pub fn put(&self, path: &str, content: &[u8]) {
        let file = self.directory.path().join("upload");
        std::fs::write(&file, content).unwrap();
        if let Some(s3) = &self.s3 {
            s3.request(
                &format!("/{PREFIX}/{path}"),
                &["-T", file.to_str().unwrap()],
            );
        } else {
            std::fs::rename(file, self.root().join(path)).unwrap();
        }
    }

    pub fn delete(&self, path: &str) {
        if let Some(s3) = &self.s3 {
            s3.request(&format!("/{PREFIX}/{path}"), &["-XDELETE"]);
        } else {
            std::fs::remove_file(self.root().join(path)).unwrap();
        }
    }

    /// Calls `test` while the bucket does not respond, or the directory is empty like an unmounted volume.
    pub fn during_outage(&self, test: impl FnOnce()) {
        if let Some(s3) = &self.s3 {
            let _frozen = Frozen::new(s3.pid());
            return test();
        }
        let volume = self.directory.path().join("volume");
        std::fs::rename(self.root(), &volume).unwrap();
        std::fs::create_dir_all(self.root()).unwrap();
        test();
        std::fs::remove_dir_all(self.root()).unwrap();
        std::fs::rename(volume, self.root()).unwrap();
    }

    pub fn assert_private(&self) {
        let Some(s3) = &self.s3 else {
            return assert_owner_only(&self.root());
        };
        for key in s3.versions() {
            assert_eq!(s3.anonymous_status(&format!("/{key}")), "403", "{key}");
        }
    }

    /// Object Lock keeps every version, so a second write of an object would show.
    pub fn assert_written_once(&self) {
        let mut versions = BTreeMap::<String, u32>::new();
        for key in self.s3.as_ref().unwrap().versions() {
            *versions.entry(key).or_default() += 1;
        }
        versions.retain(|key, count| {
            key.starts_with(PREFIX) && !key.ends_with("/checkpoint") && *count > 1
        });
        assert_eq!(versions, BTreeMap::new());
    }
}

fn assert_owner_only(directory: &Path) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        // A temporary file may have been renamed since the listing.
        let Ok(metadata) = path.metadata() else {
            continue;
        };
        assert_eq!(metadata.permissions().mode() & 0o077, 0, "{path:?}");
        if metadata.is_dir() {
            assert_owner_only(&path);
        }
    }
}
