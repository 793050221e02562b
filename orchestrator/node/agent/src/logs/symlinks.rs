//! `/var/log/containers`: a link to each log, whose name says whose it is. Log shippers look there.

use std::path::{Path, PathBuf};
use std::{fs, io};

use podium_pod_lifecycle::Instance;
use podium_types::names::derived::digest;

use crate::interface::PodRef;

fn folder(logs: &Path) -> PathBuf {
    logs.with_file_name("containers")
}

/// Links a log that is there, below `logs`.
pub(crate) fn make(logs: &Path, pod: &PodRef, instance: &Instance, log: &Path) -> io::Result<()> {
    // Their patterns want an id of 64 letters.
    let id = digest(&[&pod.uid]) + &digest(&[&instance.id()]);
    let name = format!("{}_{}_{}-{id}.log", pod.name, pod.namespace, instance.container);
    fs::create_dir_all(folder(logs))?;
    match std::os::unix::fs::symlink(log, folder(logs).join(name)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

/// Removes those whose logs are gone. What stays is tried again by the next sweep.
pub(crate) fn sweep(logs: &Path) {
    for link in fs::read_dir(folder(logs)).into_iter().flatten().flatten().map(|it| it.path()) {
        if fs::read_link(&link).is_ok_and(|log| !log.exists() && !is_rotating(&log)) {
            let _ = fs::remove_file(link);
        }
    }
}

/// For a moment, a log has only its older parts.
fn is_rotating(log: &Path) -> bool {
    let mut beside =
        log.parent().and_then(|it| fs::read_dir(it).ok()).into_iter().flatten().flatten();
    beside.any(|it| {
        it.path().as_os_str().as_encoded_bytes().starts_with(log.as_os_str().as_encoded_bytes())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_lasts_as_long_as_any_part_of_its_log() -> io::Result<()> {
        let top = tempfile::tempdir()?;
        let [logs, log, older] = ["pods", "0.log", "0.log.1"].map(|it| top.path().join(it));
        let [namespace, name, uid, container] = ["ns", "p", "u", "c"].map(str::to_owned);
        fs::write(&log, "said")?;
        make(&logs, &PodRef { namespace, name, uid }, &Instance { container, attempt: 0 }, &log)?;
        let link = fs::read_dir(folder(&logs))?.next().expect("a link")?;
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
