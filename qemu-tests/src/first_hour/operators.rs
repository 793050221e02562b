//! Operators that are made with the frameworks that people use, as container images. Both do the same: for each ConfigMap of their
//! namespace that has a `wish`, they keep its annotation `granted` equal to that.

use std::path::Path;
use std::process::Command;

use super::files;
use super::language::{fetch, made_with_kube, wheel};
use crate::debian;
use crate::registry::content::{self, Image};

/// `kopf` and `kube`. Each is started as `/operator NAMESPACE`.
///
/// # Errors
/// A framework cannot be had.
pub fn operators(cache: &Path) -> anyhow::Result<[Image; 2]> {
    let libraries = cache.join("operator-kopf");
    fetch(&libraries, |fresh| {
        wheel(fresh, "kopf")?;
        // Files of an image have no dates, and compiling at each start takes an emulated machine minutes.
        let mut compile = Command::new("python3");
        compile.args(["-m", "compileall", "-qf", "--invalidation-mode=unchecked-hash"]).arg(fresh);
        debian::run(compile).map(drop)
    })?;
    let kopf = content::python(cache, "library/kopf")?
        .with("usr/lib/python3/dist-packages", &libraries)?
        .with("operator", &files().join("granter.py"))?;
    let kube = content::labelled(cache, "library/kube", "kube")?
        .with("operator", &made_with_kube(cache, "operator")?)?;
    Ok([kopf, kube])
}
