//! Normalizes container image references, so that two spellings of one image compare equal.

const DOCKER_HUB: &str = "docker.io";

/// An image reference with its implicit registry and tag filled in.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ImageReference<'a> {
    registry: &'a str,
    path: &'a str,
    version: Version<'a>,
}

#[derive(Debug, PartialEq, Eq)]
enum Version<'a> {
    Tag(&'a str),
    /// Runtimes ignore the tag of a reference that also has a digest.
    Digest(&'a str),
}

impl<'a> ImageReference<'a> {
    pub(crate) fn is_tag_in_repository_of(&self, other: &Self) -> bool {
        matches!(self.version, Version::Tag(_))
            && self.registry == other.registry
            && self.path == other.path
    }

    pub(crate) fn parse(text: &'a str) -> Self {
        let (tagged, digest) = text
            .split_once('@')
            .map_or((text, None), |(tagged, digest)| (tagged, Some(digest)));
        let (name, tag) = tagged
            .rsplit_once(':')
            .filter(|(_, tag)| !tag.contains('/'))
            .unwrap_or((tagged, "latest"));
        let (registry, path) = match name.split_once('/') {
            Some(("index.docker.io", path)) => (DOCKER_HUB, path),
            Some((host, path)) if host == "localhost" || host.contains(['.', ':']) => (host, path),
            _ => (DOCKER_HUB, name),
        };
        let official = path
            .strip_prefix("library/")
            .filter(|rest| registry == DOCKER_HUB && !rest.contains('/'));
        Self {
            registry,
            path: official.unwrap_or(path),
            version: digest.map_or(Version::Tag(tag), Version::Digest),
        }
    }
}
