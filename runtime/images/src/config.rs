//! Image pull configuration: registries, mirrors, retries and size limits.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use podium_tls::Proxy;
use serde::{Deserialize, Serialize};

use crate::reference::Reference;
use crate::signature::SignatureRule;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// Registries with settings of their own, by host as in references (`k8s.gcr.io`, `docker.io`, `10.0.2.2:5000`).
    /// `*` applies to every registry without an entry.
    pub registries: BTreeMap<String, Registry>,
    /// PEM certificates to trust in addition to the system's.
    pub certificates: String,
    /// The HTTP proxy; by default, the one in the environment.
    pub proxy: Proxy,
    /// The image signature policy.
    pub signatures: Vec<SignatureRule>,
    pub limits: Limits,
    /// Images that are never garbage-collected.
    pub pinned: BTreeSet<Reference>,
    /// The number of an image's layers that are downloaded and unpacked concurrently. Three saturate a disk and a CPU;
    /// more only use memory.
    pub parallel_layers: usize,
    pub retries: Retries,
    /// The program that downloads and unpacks in confined processes. Without one, this process does that work.
    pub sandbox_program: Option<PathBuf>,
}

/// The retry policy for downloads, with exponential backoff.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Retries {
    /// The number of retries after the first attempt.
    pub count: u32,
    /// The delay before the first retry. It doubles each time.
    pub wait: Duration,
}

impl Retries {
    /// The longest `Retry-After` that is waited for. A longer one fails the pull, so that other pulls can run. The
    /// pod's pull backoff then applies.
    pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

    /// Uses up one retry and returns the delay before it, which is at least `retry_after`. `None` means give up.
    pub(crate) fn next_delay(&mut self, retry_after: Duration) -> Option<Duration> {
        let delay = self.wait.max(retry_after);
        *self = Self { count: self.count.checked_sub(1)?, wait: self.wait.saturating_mul(2) };
        (retry_after <= Self::RETRY_AFTER_MAX).then_some(delay)
    }
}

/// Settings of one registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Registry {
    /// The mirrors to try, in order, before the registry itself.
    pub mirrors: Vec<Mirror>,
    /// Use only the mirrors, never the registry itself.
    pub skip_fallback: bool,
    /// PEM certificates of the CAs to trust for the registry itself (not its mirrors), instead of the system's.
    pub ca: Option<String>,
    /// Accept any certificate from the registry itself.
    pub skip_verify: bool,
    /// Contact the registry itself over HTTP.
    pub plain_http: bool,
}

/// A registry mirror, which serves images under the same repository names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// `http[s]://host[:port][/path]`. `/v2` is appended unless the path starts or ends with it.
    pub url: String,
    /// PEM certificates of the only CAs to trust for this mirror.
    pub ca: Option<String>,
    /// The user name for basic authentication.
    pub username: Option<String>,
    /// The password for basic authentication.
    pub password: Option<String>,
    /// Accept any certificate.
    pub skip_verify: bool,
    /// Never append `/v2` to the URL.
    pub override_path: bool,
}

/// Registry credentials.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    pub username: String,
    /// The password or token.
    pub password: String,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Credential")
            .field("username", &self.username)
            .finish_non_exhaustive()
    }
}

/// Image size limits. The defaults admit real images and stop decompression bombs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Maximum compressed size of one layer.
    pub layer_download_bytes: u64,
    /// Maximum unpacked size of one layer.
    pub layer_bytes: u64,
    /// Maximum ratio of unpacked to compressed size, for layers that unpack to more than `ratio_from_bytes`. gzip
    /// reaches 1,032 at most; real layers stay below 20.
    pub ratio: u64,
    /// The unpacked layer size above which `ratio` is enforced.
    pub ratio_from_bytes: u64,
    /// Maximum number of tar entries in one layer.
    pub layer_entries: u64,
    /// The share of the disk that loading an archive must leave free. Loaded images are never garbage-collected, and
    /// pods are evicted below 10 %.
    pub free_percent: u64,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            layer_download_bytes: 16 << 30,
            layer_bytes: 64 << 30,
            ratio: 100,
            ratio_from_bytes: 512 << 20,
            layer_entries: 2_000_000,
            free_percent: 10,
        }
    }
}

impl Default for Config {
    fn default() -> Self {
        Self {
            registries: BTreeMap::new(),
            certificates: String::new(),
            proxy: Proxy::from_env(),
            signatures: Vec::new(),
            limits: Limits::default(),
            pinned: BTreeSet::new(),
            parallel_layers: 3,
            sandbox_program: None,
            retries: Retries { count: 4, wait: Duration::from_secs(1) },
        }
    }
}

/// The platform to select from a multi-platform image.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Platform {
    /// The operating system, such as `linux`.
    pub os: String,
    /// A `GOARCH` value, such as `amd64` or `arm64`.
    pub architecture: String,
    /// The CPU variant, such as `v8`. It is compared only if it is set here and in the image.
    pub variant: Option<String>,
}

impl Platform {
    /// The platform that this binary was built for.
    #[must_use]
    pub fn host() -> Self {
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            other => other,
        };
        Self { os: "linux".to_owned(), architecture: architecture.to_owned(), variant: None }
    }
}

impl std::fmt::Display for Platform {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}/{}", self.os, self.architecture)?;
        self.variant.iter().try_for_each(|variant| write!(formatter, "/{variant}"))
    }
}
