//! Records persistently that this server's upstream configuration has already been in effect.
//!
//! The replicated state alone cannot distinguish a stale configuration from a deliberate return to an earlier upstream.
//! The server can distinguish them locally, because a stale configuration has not changed since it last matched the
//! active authority.

use std::io;
use std::path::{Path, PathBuf};

use mintmark_runtime::disk::Disk;
use sha2::{Digest, Sha256};

use super::{Pinned, UpstreamSetting};

const FILE: &str = "upstream-in-effect";

#[derive(Debug)]
pub(super) struct UpstreamHistory {
    path: PathBuf,
    /// The digest of the configuration that was in effect, as stored in the history file.
    recorded: Option<Vec<u8>>,
}

impl UpstreamHistory {
    pub fn load(disk: &dyn Disk, data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let recorded = disk.read(&path).ok();
        Self { path, recorded }
    }

    /// Returns true if this configuration has been in effect at any time since it was last changed.
    pub fn update(
        &mut self,
        disk: &dyn Disk,
        (setting, pinned): (&UpstreamSetting, Option<&Pinned>),
        is_in_effect: bool,
    ) -> bool {
        let digest = digest(setting, pinned);
        let wanted = digest.filter(|one| is_in_effect || self.recorded.as_ref() == Some(one));
        if wanted != self.recorded {
            self.recorded = wanted;
            if let Err(error) = self.save(disk) {
                let path = self.path.display();
                tracing::warn!(%path, %error, "cannot record the upstream configuration in use");
            }
        }
        self.recorded.is_some()
    }

    fn save(&self, disk: &dyn Disk) -> io::Result<()> {
        match &self.recorded {
            Some(digest) => disk.write_atomic(&self.path, digest, 0o600),
            None => disk.remove_file(&self.path),
        }
    }
}

/// Returns `None` if the server has no `[upstream]` table, in which case it never migrates the cluster to another
/// upstream.
fn digest(setting: &UpstreamSetting, pinned: Option<&Pinned>) -> Option<Vec<u8>> {
    let mut digest = Sha256::new_with_prefix(match setting {
        UpstreamSetting::Unset => return None,
        UpstreamSetting::Disabled => "none",
        UpstreamSetting::Offline(_) => "offline",
        UpstreamSetting::Authority(_) => "online",
    });
    for certificate in pinned.into_iter().flat_map(Pinned::certificates) {
        digest.update(certificate.certificate_der());
    }
    Some(hex::encode(digest.finalize()).into_bytes())
}

#[cfg(test)]
mod tests {
    use mintmark_runtime::testing::disk::SimDisk;

    use super::*;

    #[test]
    fn a_configuration_stays_known_through_restarts_until_it_changes() {
        let disk = SimDisk::new(1);
        let data = Path::new("/data");
        disk.create_dir_all(data, 0o700).unwrap();
        let restart = |setting: UpstreamSetting, is_in_effect| {
            UpstreamHistory::load(&disk, data).update(&disk, (&setting, None), is_in_effect)
        };
        assert!(!restart(UpstreamSetting::Disabled, false));
        assert!(restart(UpstreamSetting::Disabled, true));
        assert!(restart(UpstreamSetting::Disabled, false));
        assert!(!restart(UpstreamSetting::Unset, true));
        assert!(!restart(UpstreamSetting::Disabled, false));
    }
}
