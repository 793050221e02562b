//! Debian archive client: downloads packages by URL and hash, without apt or dpkg.
//!
//! A locked package comes from the cache, a mirror or Debian's snapshot archive. Its SHA-256 is verified on every use,
//! so none of them needs to be trusted. The newest version of a package is looked up in the package indexes, which
//! Debian's signature authenticates.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use podium_init::Architecture;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::bytes::sha256_hex;
use crate::deb;
use crate::lock::{Input, Role};

mod apt_config;
mod http;
mod index;
mod mirrors;
mod release;
#[cfg(test)]
mod tests;

use index::{Index, KernelPackages};
pub use mirrors::Mirrors;
use release::Release;

const DEBIAN_12: &[&str] = &["bookworm-security", "bookworm-updates", "bookworm"];
const DEBIAN_13: &[&str] = &["trixie-security", "trixie"];
const MAX_RELEASE_BYTES: u64 = 4 << 20;

/// A locked package could not be downloaded, and the package index no longer lists it.
#[derive(Debug, thiserror::Error)]
#[error(
    "{locked} is no longer in the Debian archive; the newest of its series is {newest}. Update the lock file with \
     `podium image pin`, or pass --allow-newer. Downloads tried:{attempts}"
)]
pub struct Gone {
    locked: String,
    newest: String,
    attempts: String,
}

/// Names a package index, which is merged from several suites.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct IndexKey {
    suites: &'static [&'static str],
    component: &'static str,
    architecture: Architecture,
}

impl IndexKey {
    fn for_role(role: Role) -> Self {
        // Debian 12's GPU firmware is older than the kernel's drivers need, and its microcode lags by many months.
        let suites = if role.component() == "non-free-firmware" { DEBIAN_13 } else { DEBIAN_12 };
        Self { suites, component: role.component(), architecture: role.architecture() }
    }
}

/// A downloaded kernel from Debian's backports.
pub(crate) struct BackportedKernel {
    pub(crate) packages: Vec<(Input, Vec<u8>)>,
    /// The newest kernel, if it is of a later series. The backports maintain only one.
    pub(crate) superseded_by: Option<String>,
}

/// The Debian archive, behind a download cache.
#[derive(Debug)]
pub struct Archive {
    mirrors: Mirrors,
    cache: PathBuf,
    releases: BTreeMap<&'static str, Release>,
    indexes: BTreeMap<IndexKey, Index>,
}

impl Archive {
    /// `cache` is a directory, created if missing.
    pub fn new(mirrors: Mirrors, cache: &Path) -> Self {
        Self {
            mirrors,
            cache: cache.to_owned(),
            releases: BTreeMap::new(),
            indexes: BTreeMap::new(),
        }
    }

    /// Returns a locked package.
    ///
    /// # Errors
    /// Names each URL that was tried and why it failed. The error is a [`Gone`] if Debian has removed the package.
    pub fn locked(&mut self, role: Role, input: &Input) -> Result<Vec<u8>> {
        let attempts = match self.fetch_package(input) {
            Ok(bytes) => return Ok(bytes),
            Err(error) if error.is::<Attempts>() => error.to_string(),
            Err(error) => return Err(error),
        };
        let locked = format!("{} {}", input.package, input.version);
        let index = match self.index(IndexKey::for_role(role)) {
            Ok(index) => index,
            Err(error) => bail!("downloading {locked}:{attempts}\n{error:#}"),
        };
        // A point release moves packages from the security archive to the main one.
        let Some(listed) = index.find(&input.package, &input.sha256).cloned() else {
            let newest = index.newest_of_series(role.series())?;
            let newest = format!("{} {}", newest.package, newest.version);
            bail!(Gone { locked, newest, attempts });
        };
        // The index names the path that has just failed, so there is nothing else to try.
        ensure!(listed.path != input.path, "downloading {locked}:{attempts}");
        self.fetch_package(&listed).with_context(|| format!("downloading {locked}"))
    }

    /// Returns the newest package of a role's series, with its lock entry.
    pub fn latest(&mut self, role: Role) -> Result<(Input, Vec<u8>)> {
        let index = self.index(IndexKey::for_role(role))?;
        let input = index.newest_of_series(role.series())?.clone();
        let bytes =
            self.fetch_package(&input).with_context(|| format!("downloading {}", input.package))?;
        let sha1 = hex::encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &bytes).as_ref());
        Ok((Input { sha1, ..input }, bytes))
    }

    /// Returns the newest package of a role's series, if it is newer than the locked one.
    pub(crate) fn find_update(&mut self, role: Role, locked: &Input) -> Result<Option<Input>> {
        let index = self.index(IndexKey::for_role(role))?;
        let newest = index.newest_of_series(role.series())?;
        let is_newer = index::compare_versions(&newest.version, &locked.version).is_gt();
        Ok(is_newer.then(|| newest.clone()))
    }

    /// Returns the newest version of a package in the component `main`.
    pub fn newest(&mut self, package: &str, architecture: Architecture) -> Result<Vec<u8>> {
        self.fetch_newest(package, architecture).map(|(_, bytes)| bytes)
    }

    /// Like [`Self::newest`], and also returns its entry in the index.
    pub fn fetch_newest(
        &mut self,
        package: &str,
        architecture: Architecture,
    ) -> Result<(Input, Vec<u8>)> {
        let key = IndexKey { suites: DEBIAN_12, component: "main", architecture };
        let input = self.index(key)?.newest(package)?.clone();
        let bytes = self.fetch_package(&input).with_context(|| format!("downloading {package}"))?;
        Ok((input, bytes))
    }

    /// Returns the packages of a kernel from Debian 13's backports. `flavor` is `cloud-amd64`, for example.
    pub(crate) fn fetch_backported_kernel(
        &mut self,
        version: &str,
        flavor: &str,
        architecture: Architecture,
    ) -> Result<BackportedKernel> {
        let mut index = Index::default();
        index.add(&self.packages_file("trixie-backports", &format!("main/binary-{architecture}"))?);
        let KernelPackages { inputs, superseded_by } = index.find_kernel(version, flavor)?;
        let mut packages = Vec::new();
        for input in inputs {
            let bytes = self
                .fetch_package(input)
                .with_context(|| format!("downloading {}", input.package))?;
            packages.push((input.clone(), bytes));
        }
        Ok(BackportedKernel { packages, superseded_by })
    }

    fn fetch_package(&self, input: &Input) -> Result<Vec<u8>> {
        let urls = self.mirrors.package_urls(input);
        self.fetch_file(&urls, &input.sha256, input.size_bytes, "deb")
    }

    /// Returns the file with this digest from the cache, or from the first URL that has it.
    fn fetch_file(
        &self,
        urls: &[String],
        sha256: &str,
        size: u64,
        extension: &str,
    ) -> Result<Vec<u8>> {
        let path = self.cache.join(format!("{sha256}.{extension}"));
        if let Ok(bytes) = fs::read(&path)
            && sha256_hex(&bytes) == sha256
        {
            return Ok(bytes);
        }
        let bytes = self.download(urls, size, |bytes| {
            let actual = sha256_hex(&bytes);
            ensure!(actual == sha256, "the file has SHA-256 {actual}, expected {sha256}");
            Ok(bytes)
        })?;
        self.write_to_cache(&path, &bytes)
            .with_context(|| format!("writing {}", path.display()))?;
        Ok(bytes)
    }

    fn write_to_cache(&self, path: &Path, bytes: &[u8]) -> Result<()> {
        fs::create_dir_all(&self.cache)?;
        let mut partial = tempfile::NamedTempFile::new_in(&self.cache)?;
        partial.write_all(bytes)?;
        // Tests that run as root share the cache with the user.
        partial.as_file().set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
        partial.persist(path)?;
        Ok(())
    }

    /// Tries each URL until `verify` accepts a response of at most `limit` bytes.
    fn download<T>(
        &self,
        urls: &[String],
        limit: u64,
        verify: impl Fn(Vec<u8>) -> Result<T>,
    ) -> Result<T, Attempts> {
        let mut attempts = String::new();
        for url in urls {
            match http::get(url, &self.mirrors.proxy(url), limit).and_then(&verify) {
                Ok(verified) => return Ok(verified),
                Err(error) => attempts.push_str(&format!("\n  {}: {error:#}", http::redact(url))),
            }
        }
        Err(Attempts(attempts))
    }

    fn index(&mut self, key: IndexKey) -> Result<&Index> {
        let IndexKey { suites, component, architecture } = key;
        if !self.indexes.contains_key(&key) {
            let mut index = Index::default();
            for suite in suites {
                let directory = format!("{component}/binary-{architecture}");
                let text = self.packages_file(suite, &directory);
                index.add(&text.with_context(|| format!("reading the package index of {suite}"))?);
            }
            self.indexes.insert(key, index);
        }
        Ok(&self.indexes[&key])
    }

    /// Returns the authenticated text of `dists/SUITE/DIRECTORY/Packages`.
    fn packages_file(&mut self, suite: &'static str, directory: &str) -> Result<String> {
        if !self.releases.contains_key(suite) {
            let now = self.mirrors.checks_expiry().then(jiff::Timestamp::now);
            let urls = self.mirrors.index_urls(suite, &["InRelease".to_owned()]);
            let verify = |signed: Vec<u8>| Release::verify(&signed, suite, now);
            self.releases.insert(suite, self.download(&urls, MAX_RELEASE_BYTES, verify)?);
        }
        // Like apt, do not request an empty index. A caching mirror may not have it.
        if matches!(self.releases[suite].file(&format!("{directory}/Packages")), Ok((_, 0))) {
            return Ok(String::new());
        }
        let name = format!("{directory}/Packages.xz");
        let (sha256, size) = self.releases[suite].file(&name)?;
        // The first name stays valid while a mirror is being updated.
        let names = [format!("{directory}/by-hash/SHA256/{sha256}"), name];
        let compressed =
            self.fetch_file(&self.mirrors.index_urls(suite, &names), sha256, size, "xz")?;
        Ok(String::from_utf8(deb::unxz(&compressed)?)?)
    }
}

/// A line for each failed download.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Attempts(String);
