//! The environment variables that the suites take as parameters. `docs/internals/extended-suites.md` lists them.
//!
//! An empty variable counts as unset. Relative paths start at the repository's root.

use std::env::{self, VarError};
use std::error::Error;
use std::fmt::Display;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, bail};
use podium_qemu_tests::scenario::project;

/// The first case of a suite with numbered cases.
pub(super) fn first_case<T: FromStr<Err: Error + Send + Sync + 'static> + Default>()
-> anyhow::Result<T> {
    Ok(parse("PODIUM_FIRST_CASE")?.unwrap_or_default())
}

/// The number of cases to run.
pub(super) fn cases<T: FromStr<Err: Error + Send + Sync + 'static>>(
    default: T,
) -> anyhow::Result<T> {
    Ok(parse("PODIUM_CASES")?.unwrap_or(default))
}

/// The line that shows how to repeat one case. The campaign's report keeps it.
pub(super) fn repeat_hint(suite: &str, case: impl Display) -> String {
    format!("to repeat it: make suite ONLY={suite} PODIUM_FIRST_CASE={case} PODIUM_CASES=1")
}

/// The scenarios to run, in a test whose scenarios share a cluster. Empty means all.
pub(super) fn scenarios() -> anyhow::Result<Vec<String>> {
    parse_list("PODIUM_SCENARIOS")
}

/// The directory of the arm64 image. `PODIUM_IMAGE` is the amd64 image.
pub(super) fn arm64_image() -> anyhow::Result<PathBuf> {
    resolve_path("PODIUM_ARM64_IMAGE").context("PODIUM_ARM64_IMAGE is not set: use make test-arm64")
}

/// The machines' `timings.factor`, for a busy host or unoptimised images.
pub(super) fn arm64_timings_factor() -> anyhow::Result<Option<u32>> {
    parse("PODIUM_ARM64_TIMINGS_FACTOR")
}

/// The number of backups before the power loss.
pub(super) fn backups() -> anyhow::Result<u32> {
    Ok(parse("PODIUM_BACKUPS")?.unwrap_or(5))
}

/// The kubeconfig of a cluster to test instead of a new local one.
pub(super) fn clients_kubeconfig() -> Option<PathBuf> {
    resolve_path("PODIUM_CLIENTS_KUBECONFIG")
}

/// The name of a node in the cluster of [`clients_kubeconfig`].
pub(super) fn clients_node() -> anyhow::Result<String> {
    Ok(parse("PODIUM_CLIENTS_NODE")?.unwrap_or_else(|| "node-00000".to_owned()))
}

/// The Markdown page that receives the tables.
pub(super) fn clients_page() -> Option<PathBuf> {
    resolve_path("PODIUM_CLIENTS_PAGE")
}

/// Whether the guides run on the native provider, except those that need QEMU.
pub(super) fn docs_are_native() -> anyhow::Result<bool> {
    parse_flag("PODIUM_DOCS_NATIVE")
}

/// The time for which the writes of idle machines are measured.
pub(super) fn idle_seconds() -> anyhow::Result<u64> {
    Ok(parse("PODIUM_IDLE_SECONDS")?.unwrap_or(70))
}

/// A replacement for the guide's `--osinfo`, such as `generic` for an IDE disk and an E1000 NIC.
pub(super) fn libvirt_osinfo() -> anyhow::Result<Option<String>> {
    parse("PODIUM_LIBVIRT_OSINFO")
}

/// A directory that keeps the bare-metal image between runs.
pub(super) fn metal_directory() -> Option<PathBuf> {
    resolve_path("PODIUM_METAL")
}

/// Whether the diagnostics suite uses `timings.factor` 1 even under emulation.
pub(super) fn real_timings() -> anyhow::Result<bool> {
    parse_flag("PODIUM_REAL_TIMINGS")
}

/// The size of the replicated volume that is rebuilt.
pub(super) fn rebuild_mebibytes() -> anyhow::Result<u64> {
    Ok(parse("PODIUM_REBUILD_MIB")?.unwrap_or(1024))
}

/// The time for which the stack test repeats its faults. Each runs at least four times.
pub(super) fn stack_minutes() -> anyhow::Result<u64> {
    Ok(parse("PODIUM_STACK_MINUTES")?.unwrap_or(120))
}

/// The number of machines that run the tutorials.
pub(super) fn tutorial_nodes() -> anyhow::Result<u16> {
    Ok(parse("PODIUM_TUTORIAL_NODES")?.unwrap_or(1))
}

/// The commit of the earlier release.
pub(super) fn upgrade_from() -> anyhow::Result<String> {
    parse("PODIUM_UPGRADE_FROM")?.context("PODIUM_UPGRADE_FROM is not set: use make upgrade-test")
}

/// The parts of the upgrade test. Empty means all that the earlier release supports.
pub(super) fn upgrade_parts() -> anyhow::Result<Vec<String>> {
    parse_list("PODIUM_UPGRADE_PARTS")
}

/// Whether the part `rolling` only sets up the earlier release's cluster, and shuts it down.
pub(super) fn upgrade_is_setup_only() -> anyhow::Result<bool> {
    parse_flag("PODIUM_UPGRADE_SETUP_ONLY")
}

/// Whether the part `rolling` starts from the disks that a run with [`upgrade_is_setup_only`] left.
pub(super) fn upgrade_resumes() -> anyhow::Result<bool> {
    parse_flag("PODIUM_UPGRADE_RESUME")
}

fn parse<T: FromStr<Err: Error + Send + Sync + 'static>>(name: &str) -> anyhow::Result<Option<T>> {
    match env::var(name) {
        Err(VarError::NotPresent) => Ok(None),
        Err(error) => Err(error).with_context(|| name.to_owned()),
        Ok(text) if text.is_empty() => Ok(None),
        Ok(text) => text.parse().map(Some).with_context(|| format!("{name}={text}")),
    }
}

fn parse_flag(name: &str) -> anyhow::Result<bool> {
    match parse::<String>(name)?.as_deref() {
        None | Some("0") => Ok(false),
        Some("1") => Ok(true),
        Some(text) => bail!("{name}={text}: expected 0 or 1"),
    }
}

fn parse_list(name: &str) -> anyhow::Result<Vec<String>> {
    let text: String = parse(name)?.unwrap_or_default();
    Ok(text.split_terminator(',').map(str::to_owned).collect())
}

fn resolve_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os(name).filter(|path| !path.is_empty())?;
    Some(project().join(path))
}
