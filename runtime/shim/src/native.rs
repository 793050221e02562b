//! Restrictions for machines of the native provider, which run in namespaces on a host and share its kernel instead of
//! booting their own (see `podium_init::native`).

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

/// A writable view of `/proc/sys`, for the sysctls of a pod's own namespaces.
pub(crate) const SYSCTLS: &str = "/native/proc/sys";

/// The `oom_score_adj` of PID 1, only on machines that share the host's kernel (the native provider). It is read once,
/// before the shim enters any container.
static MACHINE_OOM_SCORE: LazyLock<Option<i32>> =
    LazyLock::new(|| fs::read_to_string("/native/proc/1/oom_score_adj").ok()?.trim().parse().ok());

pub(crate) fn is_native() -> bool {
    MACHINE_OOM_SCORE.is_some()
}

/// Limits `oom_score_adj`, so that pods are not protected more than the host's processes when the host runs out of
/// memory.
pub(crate) fn clamp_oom_score(adjustment: i32) -> i32 {
    MACHINE_OOM_SCORE.map_or(adjustment, |floor| adjustment.max(floor))
}

/// The directories of `/proc/sys` that have host-wide parameters.
pub(crate) fn global_sysctls() -> Vec<PathBuf> {
    let root = Path::new("/proc/sys");
    let Ok(entries) = fs::read_dir(root) else { return vec![root.to_owned()] };
    entries.flatten().map(|entry| entry.path()).filter(|path| !path.ends_with("net")).collect()
}
