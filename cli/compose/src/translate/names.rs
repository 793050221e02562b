//! The names, labels and annotations of a stack's objects.
//!
//! The name of a claim is a stored format: if it changed, a stack would start with empty volumes.

use sha2::{Digest as _, Sha256};

/// The label of every object of a stack, with the stack's name.
pub const STACK: &str = "podium.dev/stack";
/// The label of a service's objects and pods, with its [`service`] name.
pub const SERVICE: &str = "podium.dev/stack-service";
/// The label of a pod with the name of its NetworkPolicy.
pub(super) const POLICY: &str = "podium.dev/stack-policy";
/// The annotation with the hash of a pod template.
pub const REVISION: &str = "podium.dev/stack-revision";
/// The annotation of a pod that changes when its image does so under the same name.
pub(super) const IMAGE: &str = "podium.dev/stack-image";
/// The annotation of a claim with what it stands for: `volume NAME`, `directory PATH`, `file PATH` or
/// `anonymous SERVICE:TARGET`.
pub const SOURCE: &str = "podium.dev/stack-source";
/// The annotation of a claim with the paths at which its directories were last mounted, as a JSON object of lists.
pub const TARGETS: &str = "podium.dev/stack-targets";
/// The annotation of a claim with the initial hash of each file that a service mounts read-only, as a JSON object.
pub(super) const FILES: &str = "podium.dev/stack-files";
/// The annotation of a claim with the Secrets that hold its initial content, separated by commas.
pub const SEED: &str = "podium.dev/stack-seed";
pub const ADDRESS_POOL: &str = "podium.dev/address-pool";
pub(super) const DNS_ALIASES: &str = "podium.dev/dns-aliases";
pub(super) const ROLL_BACK: &str = podium_types::feature_annotations::ROLL_BACK;
pub(super) const ROLL_BACK_MONITOR: &str = "podium.dev/roll-back-monitor";
/// The annotations that a deployment removes from an object if the translation no longer sets them.
pub const OPTIONAL_ANNOTATIONS: [&str; 4] =
    [ADDRESS_POOL, DNS_ALIASES, ROLL_BACK, ROLL_BACK_MONITOR];

/// Leaves room in a DNS label for a hash or a suffix.
const SLUG_BYTES_MAX: usize = 40;

/// Returns the name of a service's workload, container and headless Service.
#[must_use]
pub fn service(name: &str) -> String {
    if name.len() > SLUG_BYTES_MAX { hashed(name, name.as_bytes()) } else { slug(name) }
}

/// Returns `name` if it is a short DNS label, and otherwise one that differs for every name.
pub(super) fn unique(name: &str) -> String {
    if slug(name) == name { name.to_owned() } else { hashed(name, name.as_bytes()) }
}

/// Returns a DNS label that resembles `name` and depends on `content`.
pub(super) fn hashed(name: &str, content: &[u8]) -> String {
    format!("{}-{}", slug(name), hash(content))
}

pub(super) fn hash(content: &[u8]) -> String {
    hex::encode(&Sha256::digest(content)[..5])
}

fn slug(name: &str) -> String {
    let replace = |character: char| {
        if character.is_ascii_alphanumeric() { character.to_ascii_lowercase() } else { '-' }
    };
    let mut slug: String =
        name.chars().map(replace).skip_while(|character| *character == '-').collect();
    if !slug.starts_with(|first: char| first.is_ascii_lowercase()) {
        slug.insert(0, 's');
    }
    slug.truncate(SLUG_BYTES_MAX);
    slug.trim_end_matches('-').to_owned()
}
