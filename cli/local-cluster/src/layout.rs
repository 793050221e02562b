//! Directory layout of local clusters.
//!
//! ```text
//! .podium/image/              the default OS image
//! .podium/cache/              Debian packages, kernels, container images, test snapshots; safe to delete
//! .podium/registry/           certificates and data of the local registry, shared by all clusters
//! .podium/snapshots/<name>/   cluster snapshots: see `snapshot.rs`
//! .podium/clusters/<name>/    token, admin.key, admin.crt, kubeconfig, machine.yaml
//!   machines/<name>/          disk.raw, console.log, qemu.log; n1 is the first machine
//! ```
//!
//! The user's state directory has the same layout, but its image and cache are elsewhere: see [`crate::locations`].
//!
//! Unix sockets are in a separate directory with a short path, because socket paths are limited to 107 bytes (unix(7)).

use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::links::machine_name;
use crate::locations::Locations;

/// The directories of one local cluster.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
    name: String,
}

impl Layout {
    /// Returns the layout of cluster `name`, and creates `root` (usually `.podium`) if needed.
    pub fn new(root: &Path, name: &str) -> anyhow::Result<Self> {
        let mode = if Locations::from_environment().is_state(root) { 0o700 } else { 0o777 };
        let created = std::fs::DirBuilder::new().recursive(true).mode(mode).create(root);
        created.with_context(|| root.display().to_string())?;
        Ok(Self { root: root.canonicalize()?, name: name.to_owned() })
    }

    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the OS image directory: `chosen`, or the default image.
    pub fn image(&self, chosen: Option<&Path>) -> anyhow::Result<PathBuf> {
        Locations::from_environment().image(&self.root, chosen)
    }

    /// The download cache, shared between clusters.
    #[must_use]
    pub fn cache(&self) -> PathBuf {
        Locations::from_environment().cache(&self.root)
    }

    /// The snapshot directory, shared between clusters.
    #[must_use]
    pub fn snapshots(&self) -> PathBuf {
        self.root.join("snapshots")
    }

    /// The cluster's directory.
    #[must_use]
    pub fn cluster(&self) -> PathBuf {
        self.root.join("clusters").join(&self.name)
    }

    /// The directory of one machine.
    #[must_use]
    pub fn machine(&self, index: u16) -> PathBuf {
        self.cluster().join("machines").join(machine_name(index))
    }

    /// The registry directory. All clusters under this root share it, so images are pushed only once.
    #[must_use]
    pub fn registry(&self) -> PathBuf {
        self.root.join("registry")
    }

    /// The machine config that all machines share.
    #[must_use]
    pub fn machine_config(&self) -> PathBuf {
        self.cluster().join("machine.yaml")
    }

    /// The administrator's kubeconfig.
    #[must_use]
    pub fn kubeconfig(&self) -> PathBuf {
        self.cluster().join("kubeconfig")
    }
}
