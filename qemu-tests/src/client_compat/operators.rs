//! Container images of test operators built with kopf and kube-rs.

use std::path::{Path, PathBuf};
use std::process::Command;

use podium_local_cluster::debian;
use podium_local_cluster::registry::content::{self, Image};

use super::files;
use super::libraries::{fetch, made_with_kube, wheel};

/// Builds the images `kopf` and `kube`. Each runs as `/operator NAMESPACE` and copies every ConfigMap's `wish` to its annotation `granted`.
pub fn operators(cache: &Path) -> anyhow::Result<[Image; 2]> {
    let libraries = wheels(&cache.join("operator-kopf"), "kopf")?;
    let kopf = content::python(cache, "library/kopf")?
        .with("usr/lib/python3/dist-packages", &libraries)?
        .with("operator", &files().join("granter.py"))?;
    let kube = content::labelled(cache, "library/kube", "kube")?
        .with("operator", &made_with_kube(cache, "operator")?)?;
    Ok([kopf, kube])
}

/// Installs a PyPI package and its dependencies into `folder`, for an image of [`content::python`].
pub fn wheels(folder: &Path, package: &str) -> anyhow::Result<PathBuf> {
    fetch(folder, |fresh| {
        wheel(fresh, package)?;
        // Image files have no modification times, and compiling at each start would take minutes under emulation.
        let mut compile = Command::new("python3");
        compile.args(["-m", "compileall", "-qf", "--invalidation-mode=unchecked-hash"]).arg(fresh);
        debian::run(compile).map(drop)
    })?;
    Ok(folder.to_owned())
}

/// Builds the image of `kube/src/bin/kettles`, an operator with a CRD and webhooks. It runs as `/operator VERSION`.
pub fn kettles(cache: &Path) -> anyhow::Result<Image> {
    content::labelled(cache, "library/kettles", "kettles")?
        .with("operator", &made_with_kube(cache, "kettles")?)
}
