//! The CLI and OS image of a commit, built once and cached in `.podium/cache/releases/<commit>`.

pub mod application;
pub mod objects;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::layout::Layout;
use podium_local_cluster::{ClusterOptions, debian};

use crate::scenario::{Rig, default_options, image, project};
use crate::versions::MACHINES;

/// The time allowed for a clean shutdown on a busy host.
pub const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(300);

const LOCK_FILE: &str = "image/podium-image.lock";
/// `podium upgrade` waits indefinitely. This allows ten minutes for each of three emulated machines.
const COMMAND_TIMEOUT: &str = "30m";

pub struct Release {
    cli: PathBuf,
    lock_file: PathBuf,
    pub image: PathBuf,
}

impl Release {
    /// The build under test, named by `PODIUM` and `PODIUM_IMAGE`.
    pub fn current() -> anyhow::Result<Self> {
        let cli = std::env::var_os("PODIUM").context("PODIUM is not set: use make upgrade-test")?;
        Ok(Self { cli: cli.into(), lock_file: project().join(LOCK_FILE), image: image()? })
    }

    pub fn build(revision: &str) -> anyhow::Result<Self> {
        let commit = format!("{revision}^{{commit}}");
        let commit = output("git", &["rev-parse", "--verify", "--end-of-options", &commit])
            .with_context(|| format!("{revision} is not a commit of this repository"))?;
        let cache = project().join(".podium/cache/releases");
        let _lock = debian::lock_directory(&cache)?;
        let directory = cache.join(commit.trim());
        if !directory.exists() {
            compile(commit.trim(), &cache).with_context(|| format!("build {revision}"))?;
        }
        let [cli, lock_file, image] = ["podium", LOCK_FILE, "image"].map(|it| directory.join(it));
        Ok(Self { cli, lock_file, image })
    }

    /// Backups are the newest feature that the upgrade tests use, so such a release has all the others.
    pub fn has_backups(&self) -> bool {
        self.has_command("backup")
    }

    pub fn has_command(&self, name: &str) -> bool {
        let help = Command::new(&self.cli).args([name, "--help"]).output();
        help.is_ok_and(|output| output.status.success())
    }

    /// Options for one machine that boots this release from a blank disk.
    pub fn new_cluster(&self, name: &str) -> anyhow::Result<ClusterOptions> {
        let options = self.existing_cluster(name)?;
        if options.layout.cluster().exists() {
            fs::remove_dir_all(options.layout.cluster())?;
        }
        Ok(options)
    }

    pub fn existing_cluster(&self, name: &str) -> anyhow::Result<ClusterOptions> {
        let layout = Layout::new(&project().join(".podium"), name)?;
        let defaults = default_options(layout, self.image.clone());
        // An unoptimised image needs more than the default memory.
        Ok(ClusterOptions { processors: 1, memory_mebibytes: 768, ..defaults })
    }

    /// Runs the CLI and returns its standard output.
    pub fn run(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let prefix = ["--foreground", "--verbose", COMMAND_TIMEOUT, &text(&self.cli)];
        output("timeout", &[&prefix, arguments].concat())
    }

    /// Runs the CLI against any machine of the cluster that responds.
    pub fn run_on(&self, rig: &Rig, arguments: &[&str]) -> anyhow::Result<String> {
        let endpoint = rig.cluster.api_balancer().to_string();
        let credentials = text(&rig.cluster.layout().cluster());
        self.run(&[arguments, &["--endpoint", &endpoint, "--credentials", &credentials]].concat())
    }

    /// Builds another image from the same executables.
    pub fn build_image(&self, out: &Path, flags: &[&str]) -> anyhow::Result<OsImage> {
        let (lock, directory) = (text(&self.lock_file), text(out));
        let build = ["image", "build", "--allow-newer", "--lock", &lock, "--out", &directory];
        self.run(&[&build, flags].concat())?;
        OsImage::open(out)
    }
}

/// Waits until every machine runs exactly this image and has marked its boot as good.
pub fn wait_for_image(rig: &mut Rig, image: &OsImage) -> anyhow::Result<()> {
    let digest = format!("sha256:{}", image.digest()?);
    rig.until(&format!("all machines to run {digest}"), |rig| {
        let machines = rig.list(MACHINES)?;
        for os in machines.iter().map(|it| &it["status"]["os"]) {
            ensure!(os["running"]["digest"] == digest && os["running"]["blessed"] == true, "{os}");
        }
        Ok((machines.len() == usize::from(rig.cluster.machine_count())).then_some(()))
    })
}

/// Runs the commit's own `make image`. The cache entry appears only when it is complete.
fn compile(commit: &str, cache: &Path) -> anyhow::Result<()> {
    // Below the project, Cargo would merge the current `.cargo/config.toml` into the commit's.
    let checkout = tempfile::tempdir()?;
    let (source, entry) = (text(checkout.path()), tempfile::tempdir_in(cache)?);
    output("git", &["clone", "--quiet", "--shared", "--no-checkout", ".", &source])?;
    output("git", &["-C", &source, "checkout", "--quiet", "--detach", commit])?;
    let target = format!("CARGO_TARGET_DIR={source}/target");
    let image = format!("IMAGE={}/image", text(entry.path()));
    // Tests inherit Clippy as their compiler, which must not lint an earlier commit.
    output(
        "env",
        &[
            "--unset=MAKEFLAGS",
            "--unset=RUSTC_WORKSPACE_WRAPPER",
            &target,
            "make",
            "-C",
            &source,
            "image",
            &image,
        ],
    )?;
    let executables = checkout.path().join("target/x86_64-unknown-linux-gnu/release");
    for name in ["podium", "init", "node", "shim"] {
        fs::copy(executables.join(name), entry.path().join(name)).context(name)?;
    }
    fs::copy(checkout.path().join(LOCK_FILE), entry.path().join(LOCK_FILE))?;
    Ok(fs::rename(entry.keep(), cache.join(commit))?)
}

/// Runs a command in the project's directory. Its standard error, which shows progress, is passed through.
pub fn output(executable: &str, arguments: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(executable);
    command.args(arguments).current_dir(project()).stderr(Stdio::inherit());
    let bytes = debian::run(command).with_context(|| arguments.join(" "))?;
    Ok(String::from_utf8(bytes)?)
}

pub fn text(path: &Path) -> String {
    path.display().to_string()
}
