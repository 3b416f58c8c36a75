//! Finds the certificates and the token of a kubeconfig that will expire.

use mintmark_runtime::disk::Disk;
use mintmark_runtime::expiry::Expiry;

use super::KubernetesAccess;
use super::kubeconfig::load_kubeconfig;

impl KubernetesAccess {
    /// Lists the expiries in a kubeconfig. The credentials of a plugin or a pod are renewed automatically.
    #[must_use]
    pub fn expiries(&self, disk: &dyn Disk) -> Vec<Expiry> {
        let (Self::Kubeconfig(path)
        | Self::SelfContainedKubeconfig(path)
        | Self::KubeconfigWithExec(path)) = self
        else {
            return Vec::new();
        };
        let Ok((settings, _)) = load_kubeconfig(disk, path, self) else {
            return Vec::new();
        };
        let trust = settings.trust;
        let name = format!("the token in {}", path.display());
        let found = [
            Expiry::of_roots(&path.display(), trust.roots.iter().map(|der| &**der)),
            trust
                .identity
                .and_then(|(chain, _)| Expiry::of_chain(path, &chain)),
            settings
                .token
                .and_then(|token| Expiry::of_jwt(&name, &token)),
        ];
        found.into_iter().flatten().collect()
    }
}
