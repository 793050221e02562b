//! Operators that are made with the frameworks that people use, as container images.

use std::path::{Path, PathBuf};
use std::process::Command;

use podium_local_cluster::debian;
use podium_local_cluster::registry::content::{self, Image};

use super::files;
use super::libraries::{fetch, made_with_kube, wheel};

/// `kopf` and `kube`. Each is started as `/operator NAMESPACE`, and for each ConfigMap there that has a `wish` keeps its annotation
/// `granted` equal to that.
///
/// # Errors
/// A framework cannot be had.
pub fn operators(cache: &Path) -> anyhow::Result<[Image; 2]> {
    let libraries = wheels(&cache.join("operator-kopf"), "kopf")?;
    let kopf = content::python(cache, "library/kopf")?
        .with("usr/lib/python3/dist-packages", &libraries)?
        .with("operator", &files().join("granter.py"))?;
    let kube = content::labelled(cache, "library/kube", "kube")?
        .with("operator", &made_with_kube(cache, "operator")?)?;
    Ok([kopf, kube])
}

/// The folder, once it has a package of PyPI with all that it needs, for an image of [`content::python`].
///
/// # Errors
/// It cannot be had.
pub fn wheels(folder: &Path, package: &str) -> anyhow::Result<PathBuf> {
    fetch(folder, |fresh| {
        wheel(fresh, package)?;
        // Files of an image have no dates, and compiling at each start takes an emulated machine minutes.
        let mut compile = Command::new("python3");
        compile.args(["-m", "compileall", "-qf", "--invalidation-mode=unchecked-hash"]).arg(fresh);
        debian::run(compile).map(drop)
    })?;
    Ok(folder.to_owned())
}

/// `kettles`, which brings a kind of its own and webhooks: `kube/src/bin/kettles`. It is started as `/operator VERSION`.
///
/// # Errors
/// It cannot be built.
pub fn kettles(cache: &Path) -> anyhow::Result<Image> {
    content::labelled(cache, "library/kettles", "kettles")?
        .with("operator", &made_with_kube(cache, "kettles")?)
}
