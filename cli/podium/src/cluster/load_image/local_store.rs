//! `podium image load docker-daemon:IMAGE` and `containers-storage:IMAGE`: an image from the store of Docker or Podman.
//! The prefixes are those of skopeo.

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, bail, ensure};
use podium_images::Reference;

/// The programs that can read each store.
const STORES: [(&str, &[&str]); 2] =
    [("docker-daemon:", &["docker"]), ("containers-storage:", &["podman", "buildah"])];

/// Returns the name and the archive of the image, if the argument names a store.
pub(super) fn export(argument: &Path) -> anyhow::Result<Option<(String, File)>> {
    let text = argument.to_str().unwrap_or_default();
    let found =
        STORES.iter().find_map(|(prefix, programs)| Some((text.strip_prefix(prefix)?, programs)));
    let Some((image, programs)) = found else { return Ok(None) };
    // This also keeps a name from being read as an option.
    image.parse::<Reference>()?;
    let directory = tempfile::tempdir()?;
    let archive = directory.path().join("image.tar");
    for program in *programs {
        let mut command = Command::new(program);
        if *program == "buildah" {
            command
                .args(["push", "--quiet", image])
                .arg(format!("docker-archive:{}", archive.display()));
        } else {
            command.args(["save", "--output"]).arg(&archive).arg(image);
        }
        let status = match command.stdin(Stdio::null()).stdout(std::io::stderr()).status() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            status => status.with_context(|| format!("cannot run {program}"))?,
        };
        ensure!(status.success(), "{program} cannot export the image ({status})");
        return Ok(Some((image.to_owned(), File::open(archive)?)));
    }
    bail!("this needs {} on the PATH", programs.join(" or "))
}
