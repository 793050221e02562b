//! The Debian packages of the local registry and its default images. A release has them in its image directory, so that
//! the first start needs no download.

use std::path::Path;

use anyhow::Context as _;
use podium_image::fetch::{Archive, Mirrors};
use podium_image::publish::{REGISTRY_PACKAGES, RegistryPackage};
use podium_init::Architecture;

use crate::debian;

const GCC: &str = "GPL-3.0-or-later WITH GCC-exception-3.1";
const LGPL: &str = "LGPL-2.1-or-later";

/// Packages that are unpacked into one directory of the cache.
pub(super) struct Group {
    name: &'static str,
    /// Each with its SPDX licence. Dependencies are not resolved.
    packages: &'static [(&'static str, &'static str)],
}

pub(super) const REGISTRY: Group =
    Group { name: "docker-registry", packages: &[("docker-registry", "Apache-2.0")] };
pub(super) const BUSYBOX: Group =
    Group { name: "busybox-static", packages: &[("busybox-static", "GPL-2.0-only")] };
pub(super) const REDIS: Group = Group {
    name: "redis",
    packages: &[
        ("redis-server", "BSD-3-Clause"),
        ("redis-tools", "BSD-3-Clause"),
        ("libatomic1", GCC),
        ("libc6", LGPL),
        ("libcap2", "BSD-3-Clause OR GPL-2.0-only"),
        ("libgcc-s1", GCC),
        ("libgcrypt20", LGPL),
        ("libgpg-error0", LGPL),
        ("libjemalloc2", "BSD-2-Clause"),
        ("liblz4-1", "BSD-2-Clause"),
        ("liblzf1", "BSD-2-Clause OR GPL-2.0-or-later"),
        ("liblzma5", "LicenseRef-public-domain"),
        ("libssl3", "Apache-2.0"),
        ("libstdc++6", GCC),
        ("libsystemd0", LGPL),
        ("libzstd1", "BSD-3-Clause OR GPL-2.0-only"),
        ("zlib1g", "Zlib"),
    ],
};
const GROUPS: [Group; 3] = [REGISTRY, BUSYBOX, REDIS];

impl Group {
    fn list_names(&self) -> Vec<&str> {
        self.packages.iter().map(|(name, _)| *name).collect()
    }

    /// Returns the directory with the packages' files, which are downloaded if the cache lacks them.
    pub(super) fn unpack(&self, cache: &Path) -> anyhow::Result<std::path::PathBuf> {
        debian::unpack(cache, self.name, &self.list_names())
    }
}

/// Fills the cache from the OS image directory `image`, or else from Debian's archive.
pub(crate) fn unpack(cache: &Path, image: &Path) -> anyhow::Result<()> {
    let shipped = image.join(REGISTRY_PACKAGES).join(Architecture::HOST.name());
    for group in &GROUPS {
        if !shipped.is_dir() {
            group.unpack(cache).context("cannot download the local registry's packages, which only the image of a release includes; --no-registry starts without them")?;
            continue;
        }
        let read = |name: &str| {
            let file = shipped.join(format!("{name}.deb"));
            std::fs::read(&file).with_context(|| file.display().to_string())
        };
        debian::unpack_with(cache, group.name, &group.list_names(), read)?;
    }
    Ok(())
}

/// Downloads the newest packages for a release.
pub fn download(cache: &Path, architecture: Architecture) -> anyhow::Result<Vec<RegistryPackage>> {
    let mut archive = Archive::new(Mirrors::of_host(None)?, &cache.join("packages"));
    let mut packages = Vec::new();
    for (name, licence) in GROUPS.iter().flat_map(|group| group.packages) {
        let (input, content) = archive.fetch_newest(name, architecture)?;
        packages.push(RegistryPackage {
            name: input.package,
            version: input.version,
            architecture,
            licence,
            content,
        });
    }
    Ok(packages)
}
