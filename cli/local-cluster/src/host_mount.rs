//! A directory of the host that a machine mounts, for `hostPath` volumes.

use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use podium_init::host_files::{WRITABLE, WRITABLE_ROOT};

/// The directories in `/var` that a machine manages. It may delete files there, and a mount above would hide them.
const RESERVED: [&str; 7] = [
    "/var/host",
    "/var/lib/kubelet",
    "/var/lib/podium",
    "/var/lock",
    "/var/log",
    "/var/mnt",
    "/var/run",
];

/// `DIRECTORY:PATH[:ro]`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostMount {
    /// The directory of the host, without symlinks.
    pub(crate) source: PathBuf,
    /// The mount point on the machine, without symlinks.
    pub(crate) target: PathBuf,
    pub(crate) is_read_only: bool,
}

impl FromStr for HostMount {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let read_only = text.strip_suffix(":ro");
        let paths = read_only.or(text.strip_suffix(":rw")).unwrap_or(text);
        let (source, target) = paths
            .rsplit_once(':')
            .context("expected DIRECTORY:PATH[:ro], such as ./site:/srv/site")?;
        let target = resolve_target(target)?;
        let source = Path::new(source)
            .canonicalize()
            .map_err(|error| anyhow::anyhow!("{source}: {error}"))?;
        ensure!(source.is_dir(), "{} is no directory", source.display());
        Ok(Self { source, target, is_read_only: read_only.is_some() })
    }
}

/// Follows the symlinks that lead from a machine's root into STATE.
fn resolve_target(text: &str) -> anyhow::Result<PathBuf> {
    let path = Path::new(text);
    let is_plain = !text.contains(char::is_control)
        && path.components().all(|part| part != Component::ParentDir);
    let relative = path.strip_prefix("/").ok().filter(|_| is_plain);
    let relative =
        relative.with_context(|| format!("{text:?} is no absolute path without `..`"))?;
    if WRITABLE.iter().any(|directory| relative.starts_with(directory)) {
        return Ok(Path::new("/").join(WRITABLE_ROOT).join(relative));
    }
    ensure!(
        path.starts_with("/var"),
        "{text} is read-only on a machine; choose a path in /data, /home, /mnt, /opt, /srv or /var"
    );
    if let Some(reserved) = RESERVED
        .iter()
        .find(|reserved| path.starts_with(reserved) || Path::new(reserved).starts_with(path))
    {
        bail!("{text} overlaps {reserved}, which the machine manages");
    }
    Ok(path.to_owned())
}

/// Returns the mounts of one machine. None may be inside another, whose directory would get the mount point.
pub(crate) fn select(
    mounts: &[(Option<u16>, HostMount)],
    index: u16,
) -> anyhow::Result<Vec<HostMount>> {
    let mut selected: Vec<HostMount> = Vec::new();
    for (_, mount) in
        mounts.iter().filter(|(machine, _)| machine.is_none_or(|machine| machine == index))
    {
        let overlaps = |other: &&HostMount| {
            other.target.starts_with(&mount.target) || mount.target.starts_with(&other.target)
        };
        if let Some(other) = selected.iter().find(overlaps) {
            bail!(
                "--mount: the paths for {} and {} overlap",
                other.source.display(),
                mount.source.display()
            );
        }
        selected.push(mount.clone());
    }
    Ok(selected)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_point_is_on_state_and_outside_the_machines_own_directories() {
        for (text, target, is_read_only) in
            [("/:/srv/a:ro", "/var/host/srv/a", true), ("/:/var/lib/app:rw", "/var/lib/app", false)]
        {
            let expected = HostMount { source: "/".into(), target: target.into(), is_read_only };
            assert_eq!(text.parse::<HostMount>().unwrap(), expected);
        }
        for (text, expected) in [
            ("/", "expected DIRECTORY:PATH"),
            ("/:/app", "read-only on a machine"),
            ("/:/srv/../etc", "no absolute path"),
            ("/:/var/lib", "overlaps /var/lib/kubelet"),
            ("/:/var/log/pods", "overlaps /var/log"),
            ("/dev/null:/srv", "/dev/null is no directory"),
            ("/no/such:/srv", "/no/such: "),
        ] {
            let error = text.parse::<HostMount>().unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn only_the_mounts_of_one_machine_may_not_overlap() {
        let mounts = [(None, "/:/srv".parse().unwrap()), (Some(1), "/:/srv/a".parse().unwrap())];
        assert_eq!(select(&mounts, 0).unwrap().len(), 1);
        assert!(select(&mounts, 1).is_err());
    }
}
