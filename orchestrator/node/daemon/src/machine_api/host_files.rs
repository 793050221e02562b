//! Deletes what pods have written to `hostPath` volumes. On a full disk, no pod can start to do that.

use std::path::{Path, PathBuf};
use std::{fs, io};

use podium_init::host_files::{WRITABLE, WRITABLE_ROOT};

const ROOT: &str = "/var";
const PROTECTED: [&str; 4] =
    ["/var/lib/podium", "/var/lib/kubelet", "/var/log/pods", "/var/log/podium"];

#[derive(Debug, thiserror::Error)]
pub(super) enum RemoveError {
    #[error("the path must be below {ROOT}, and have no symbolic link or `..`")]
    Outside,
    #[error("{0} belongs to Podium")]
    Protected(&'static str),
    #[error("{} is a mount point", .0.display())]
    Mounted(PathBuf),
    #[error(transparent)]
    Io(#[from] io::Error),
}

pub(super) fn remove(path: &Path) -> Result<(), RemoveError> {
    let path = &resolve_host_link(path);
    if path.canonicalize()? != *path {
        return Err(RemoveError::Outside);
    }
    check(path, &fs::read_to_string("/proc/self/mounts")?)?;
    tracing::warn!(path = %path.display(), "deleting files at an administrator's request");
    Ok(if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }?)
}

/// Follows the image's own symlinks, such as `/data`, for a path below one of them.
fn resolve_host_link(path: &Path) -> PathBuf {
    let relative = path.strip_prefix("/").unwrap_or(path);
    let is_below = |link: &&str| relative.starts_with(link) && relative != Path::new(link);
    if WRITABLE.iter().any(is_below) {
        Path::new("/").join(WRITABLE_ROOT).join(relative)
    } else {
        path.to_owned()
    }
}

/// Rejects a path outside `/var`, and one that overlaps Podium's directories or a mount point listed in `mounts`.
fn check(path: &Path, mounts: &str) -> Result<(), RemoveError> {
    if !path.starts_with(ROOT) {
        return Err(RemoveError::Outside);
    }
    let overlaps = |other: &Path| path.starts_with(other) || other.starts_with(path);
    if let Some(protected) = PROTECTED.into_iter().find(|protected| overlaps(Path::new(protected)))
    {
        return Err(RemoveError::Protected(protected));
    }
    // The files of another mount may be those of a volume.
    let mut points = mounts
        .lines()
        .filter_map(|line| line.split(' ').nth(1))
        .map(|point| PathBuf::from(point.replace("\\040", " ")));
    points
        .find(|point| overlaps(point) && !Path::new(ROOT).starts_with(point))
        .map_or(Ok(()), |point| Err(RemoveError::Mounted(point)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn host_path_below_a_link_of_the_image_is_resolved() {
        for (path, resolved) in
            [("/data/app", "/var/host/data/app"), ("/data", "/data"), ("/var/app", "/var/app")]
        {
            assert_eq!(super::resolve_host_link(path.as_ref()).to_str(), Some(resolved));
        }
    }

    #[test]
    fn only_files_of_pods_on_state_may_be_removed() {
        let is_allowed = |path: &&str| {
            super::check(path.as_ref(), "a / b\na /var b\na /var/mnt/my\\040disk b").is_ok()
        };
        let paths = [
            "/etc",
            "/var",
            "/var/lib",
            "/var/lib/podium/raft",
            "/var/mnt",
            "/var/mnt/my disk/a",
            "/var/app",
            "/var/lib/podium2",
        ];
        assert_eq!(
            paths.into_iter().filter(is_allowed).collect::<Vec<_>>(),
            ["/var/app", "/var/lib/podium2"]
        );
    }
}
