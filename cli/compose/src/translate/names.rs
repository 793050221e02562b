//! The names, labels and annotations of a stack's objects.
//!
//! The name of a claim is a stored format: if it changed, a stack would start with empty volumes.

use sha2::{Digest as _, Sha256};

pub use podium_views::stack::{ADDRESS_POOL, REVISION, SERVICE, SOURCE, STACK, STOPPED_REPLICAS};

/// The label of a pod with the name of its NetworkPolicy.
pub(super) const POLICY: &str = "podium.dev/stack-policy";
/// The annotation of an object that a deployment has created, with its name. A copy under another name is not the stack's.
pub const OBJECT: &str = "podium.dev/stack-object";
/// The annotation of the workloads and claims of a stack that 0.4.0 has deployed first.
pub const FIRST_RELEASE: &str = "podium.dev/stack-first-release";
/// The annotation of a workload with the node that has resolved its image's tag.
pub const IMAGE_NODE: &str = "podium.dev/stack-image-node";
/// The annotation of a workload with its [`super::UsedSource`]s, as a JSON list.
pub const SOURCES: &str = "podium.dev/stack-sources";
/// The annotation of a claim with a hash of the names, sizes and times that the project's files had when they were last
/// deployed.
pub const LISTING: &str = "podium.dev/stack-listing";
/// The annotation of a claim with the full path that its files were last deployed from.
pub const LOCAL_PATH: &str = "podium.dev/stack-local-path";
/// The annotation of a claim with the paths at which its directories were last mounted, as a JSON object of lists.
pub const TARGETS: &str = "podium.dev/stack-targets";
/// The annotation of a claim with the Secrets that hold its initial content, separated by commas.
pub const SEED: &str = "podium.dev/stack-seed";
pub const HOSTNAME: &str = "podium.dev/hostname";
pub const USER: &str = "podium.dev/user";
pub(super) const DNS_ALIASES: &str = "podium.dev/dns-aliases";
pub(super) const ROLL_BACK: &str = podium_types::feature_annotations::ROLL_BACK;
pub(super) const ROLL_BACK_MONITOR: &str = "podium.dev/roll-back-monitor";
pub const ACME: &str = "gateway.podium.dev/acme";
pub(super) const HTTPS_ONLY: &str = "gateway.podium.dev/https-only";
/// The annotations that a deployment removes from an object if the translation no longer sets them.
pub const OPTIONAL_ANNOTATIONS: [&str; 10] = [
    ACME,
    ADDRESS_POOL,
    podium_types::stack_annotations::ALL_PORTS,
    DNS_ALIASES,
    HTTPS_ONLY,
    IMAGE_NODE,
    ROLL_BACK,
    ROLL_BACK_MONITOR,
    SOURCES,
    STOPPED_REPLICAS,
];

/// Leaves room in a DNS label for a hash or a suffix.
const SLUG_BYTES_MAX: usize = 40;

/// Returns the name of a service's workload, container and Service.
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

/// Whether 0.4.0 could have given this name to an object of `service`, which is empty for the objects of no service.
#[must_use]
pub fn is_generated(name: &str, service: &str) -> bool {
    let is_hash =
        |part: &str| part.len() == 10 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    let ends_with_hash = match name.rsplit('-').take(2).collect::<Vec<_>>()[..] {
        [last, before] => is_hash(last) || (is_hash(before) && last.parse::<u8>().is_ok()),
        _ => false,
    };
    let suffix = name.strip_prefix(service).filter(|_| !service.is_empty());
    ends_with_hash || matches!(suffix, Some("" | "-ports" | "-node-ports"))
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
