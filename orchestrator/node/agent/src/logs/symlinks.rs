//! Container log symlinks in `/var/log/containers`, for log shippers. Each link's name identifies the pod and
//! container.

use std::path::{Path, PathBuf};
use std::{fs, io};

use podium_pod_lifecycle::Instance;

use crate::interface::PodRef;

fn link_dir(logs: &Path) -> PathBuf {
    logs.with_file_name("containers")
}

/// Creates the symlink by which log collectors find an existing container log under `logs`.
pub(crate) fn create(logs: &Path, pod: &PodRef, instance: &Instance, log: &Path) -> io::Result<()> {
    let id = instance.runtime_id(&pod.uid);
    let name = format!("{}_{}_{}-{id}.log", pod.name, pod.namespace, instance.container);
    fs::create_dir_all(link_dir(logs))?;
    match std::os::unix::fs::symlink(log, link_dir(logs).join(name)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

/// Removes dangling symlinks. The next sweep retries failures.
pub(crate) fn sweep(logs: &Path) {
    for link in fs::read_dir(link_dir(logs)).into_iter().flatten().flatten().map(|it| it.path()) {
        if fs::read_link(&link).is_ok_and(|log| !log.exists() && !is_rotating(&log)) {
            let _ = fs::remove_file(link);
        }
    }
}

/// Whether a log is being rotated. Only its rotated files exist during that moment.
fn is_rotating(log: &Path) -> bool {
    let mut siblings =
        log.parent().and_then(|it| fs::read_dir(it).ok()).into_iter().flatten().flatten();
    siblings.any(|it| {
        it.path().as_os_str().as_encoded_bytes().starts_with(log.as_os_str().as_encoded_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_symlink_is_kept_while_any_rotated_file_exists() -> io::Result<()> {
        let top = tempfile::tempdir()?;
        let [logs, log, older] = ["pods", "0.log", "0.log.1"].map(|it| top.path().join(it));
        let [namespace, name, uid, container] = ["ns", "p", "u", "c"].map(str::to_owned);
        fs::write(&log, "said")?;
        create(&logs, &PodRef { namespace, name, uid }, &Instance { container, attempt: 0 }, &log)?;
        let link = fs::read_dir(link_dir(&logs))?.next().expect("a link")?;
        assert_eq!(
            link.file_name().to_string_lossy().strip_prefix("p_ns_c-").map(str::len),
            Some(68)
        );
        assert_eq!(fs::read_to_string(link.path())?, "said");
        fs::rename(&log, &older)?;
        sweep(&logs);
        assert!(link.path().is_symlink());
        fs::remove_file(older)?;
        sweep(&logs);
        assert!(!link.path().is_symlink());
        Ok(())
    }
}
