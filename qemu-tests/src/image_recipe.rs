//! Container images of other projects, built from Debian and conda-forge packages and `fixtures/tutorial-images`.

use std::path::{Path, PathBuf};
use std::process::Command;

use podium_local_cluster::debian;
use podium_local_cluster::registry::content::busybox_and_libraries;

use crate::scenario::project;

/// An image definition. Lists are space-separated.
pub struct Recipe {
    /// Name of the archive and of the fixture directory.
    pub name: &'static str,
    /// The image reference in the manifest.
    pub reference: &'static str,
    /// Packages in addition to [`LIBRARIES`].
    pub packages: &'static str,
    /// Paths to copy from the packages, in addition to shared libraries.
    pub paths: &'static str,
    /// Paths to copy from the fixture directory.
    pub ours: &'static str,
    /// Programs of `scripts/tools.txt`, for `/usr/bin`.
    pub tools: &'static str,
    pub command: &'static str,
}

/// Common shared library packages.
const LIBRARIES: &str = "libc6 libcap2 libgcc-s1 libgcrypt20 libgpg-error0 liblz4-1 liblzma5 libsystemd0 libzstd1 zlib1g";

impl Recipe {
    /// Writes an archive into `.podium/tutorials`.
    pub fn write(&self) -> anyhow::Result<PathBuf> {
        let root = project().join(".podium");
        let (cache, folder) = (root.join("cache"), root.join("tutorials"));
        let _alone = debian::lock_directory(&folder)?;
        let packages: Vec<&str> =
            LIBRARIES.split(' ').chain(self.packages.split_whitespace()).collect();
        let tree = debian::unpack(&cache, &format!("tutorial-{}", self.name), &packages)?;
        compile_python(&tree)?;
        let ours = project().join("qemu-tests/fixtures/tutorial-images").join(self.name);
        let mut image = busybox_and_libraries(&cache, &tree)?;
        for (paths, from) in [(self.paths, &tree), (self.ours, &ours)] {
            for path in paths.split_whitespace() {
                image = image.with(path, &from.join(path))?;
            }
        }
        for tool in self.tools.split_whitespace() {
            let mut fetch = Command::new(project().join("scripts/fetch-tools.sh"));
            fetch.arg(tool);
            debian::run(fetch)?;
            image = image.with(&format!("usr/bin/{tool}"), &cache.join("tools/bin").join(tool))?;
        }
        image.command = self.command.split(' ').collect();
        let file = folder.join(format!("{}.tar", self.name));
        image.write_archive(self.reference, &file)?;
        Ok(file)
    }
}

/// Precompiles Python bytecode, as package installation would. Otherwise every pod compiles it under emulation.
fn compile_python(tree: &Path) -> anyhow::Result<()> {
    let python = tree.join("usr/bin/python3.11");
    if !python.exists() {
        return Ok(());
    }
    let mut compile = Command::new(python);
    // Image files have no modification times to compare.
    compile.args(["-B", "-m", "compileall", "-q", "--invalidation-mode=unchecked-hash", "-s"]);
    compile.arg(tree).arg(tree.join("usr/lib"));
    debian::run(compile).map(drop)
}
