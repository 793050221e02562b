//! The agreement between `podium stack` and a node about the directories that an image declares with `VOLUME`.
//!
//! Docker keeps their data, and Kubernetes discards it with the container. Only the node knows the image, so a pod lists in
//! [`IMAGE_VOLUMES`] the paths at which it mounts a volume for the image's sake. If the list is wrong, the node does not start the
//! container, and reports the right one as a [`Mismatch`]. No data is therefore ever written to a temporary directory.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Component, Path, PathBuf};

/// The pod annotation with a JSON list of paths.
pub const IMAGE_VOLUMES: &str = "podium.dev/image-volumes";

const MESSAGE_START: &str = "the image's VOLUMEs differ from the annotation podium.dev/image-volumes, so run `podium stack deploy` again; \
                             it needs volumes at ";
/// The runtime mounts these in every container.
const KERNEL_MOUNTS: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The message of a container that waits because [`IMAGE_VOLUMES`] is wrong.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mismatch {
    /// What the annotation must list.
    pub needed: BTreeSet<String>,
}

impl Mismatch {
    #[must_use]
    pub fn parse(message: &str) -> Option<Self> {
        let needed = serde_json::from_str(message.strip_prefix(MESSAGE_START)?).ok()?;
        Some(Self { needed })
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{MESSAGE_START}{}", serde_json::json!(self.needed))
    }
}

impl std::error::Error for Mismatch {}

/// Returns the `declared` directories that need a volume: those that are in no mount, and in no other declared directory.
pub fn select_unmounted<'a>(
    declared: impl IntoIterator<Item = &'a String>,
    mount_paths: impl IntoIterator<Item = &'a str>,
) -> BTreeSet<String> {
    let mut covered: Vec<PathBuf> =
        mount_paths.into_iter().chain(KERNEL_MOUNTS).map(normalize).collect();
    // A directory sorts before what is in it.
    let declared: BTreeSet<PathBuf> = declared.into_iter().map(|path| normalize(path)).collect();
    let mut unmounted = BTreeSet::new();
    for path in declared {
        if path.parent().is_some() && !covered.iter().any(|outer| path.starts_with(outer)) {
            unmounted.insert(path.to_string_lossy().into_owned());
            covered.push(path);
        }
    }
    unmounted
}

/// Makes a path absolute, without `.`, `..` or a final slash.
fn normalize(path: &str) -> PathBuf {
    let mut normalized = PathBuf::from("/");
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => normalized.push(name),
            Component::ParentDir => drop(normalized.pop()),
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    normalized
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_outermost_unmounted_directories_need_a_volume() {
        let declared =
            ["/", "/dev/shm", "data/", "/data/db", "/data2", "/var/lib/db", "/srv", "/a/../logs"];
        let unmounted = select_unmounted(&declared.map(String::from), ["/var/lib/", "/srv/www"]);
        assert_eq!(Vec::from_iter(unmounted), ["/data", "/data2", "/logs", "/srv"]);
    }

    #[test]
    fn mismatch_is_parsed_as_it_was_written() {
        let mismatch = Mismatch { needed: ["/a \"b\"".to_owned(), "/c".to_owned()].into() };
        assert_eq!(Mismatch::parse(&mismatch.to_string()), Some(mismatch));
        assert_eq!(Mismatch::parse("no command specified"), None);
    }
}
