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
    let image = &add_default_tag(image)?;
    let directory = tempfile::tempdir()?;
    let archive = directory.path().join("image.tar");
    for program in *programs {
        let mut command = Command::new(program);
        if *program == "buildah" {
            command
                .args(["push", "--quiet", image])
                .arg(format!("docker-archive:{}", archive.display()));
        } else {
            command.arg("save").args((*program == "podman").then_some("--quiet"));
            command.arg("--output").arg(&archive).arg(image);
        }
        let status = match command.stdin(Stdio::null()).stdout(std::io::stderr()).status() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            status => status.with_context(|| format!("cannot run {program}"))?,
        };
        ensure!(status.success(), "{program} cannot export the image ({status})");
        return Ok(Some((image.clone(), File::open(archive)?)));
    }
    bail!("this needs {} on the PATH", programs.join(" or "))
}

/// `docker save` exports all tags of a name that has none. Parsing also keeps a name from being read as an option.
fn add_default_tag(image: &str) -> anyhow::Result<String> {
    let reference: Reference = image.parse()?;
    let is_implied = reference.tag() == Some("latest") && !image.contains(":latest");
    Ok(if is_implied { format!("{image}:latest") } else { image.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_without_a_tag_selects_only_latest() {
        for bare in ["shop/web", "localhost:5000/web"] {
            assert_eq!(add_default_tag(bare).unwrap(), format!("{bare}:latest"));
        }
        let pinned = format!("shop/web@sha256:{}", "0".repeat(64));
        for complete in ["shop/web:1", "shop/web:latest", &pinned] {
            assert_eq!(add_default_tag(complete).unwrap(), complete);
        }
        assert!(add_default_tag("--output=x").is_err());
    }
}
