//! Runs the libvirt guide as printed, on a private libvirt host whose network has no uplink. It needs root.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_local_cluster::accelerator::Accelerator;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::registry::content;
use podium_qemu_tests::docs::runner::DocRunner;
use podium_qemu_tests::scenario::{podium, project};
use podium_qemu_tests::tools::Tool;
use podium_tidy::markdown::{self, LIBVIRT_GUIDE};

use crate::suites::parameters;

/// Three emulated machines boot at once, on libvirt's default CPU model.
const RETRY_TIMEOUT: Duration = Duration::from_secs(600);
/// The test runs again on the private host, with the prepared directory in this variable.
const CHECKOUT_VARIABLE: &str = "PODIUM_LIBVIRT_CHECKOUT";
const TEST_NAME: &str = "suites::libvirt::guide_works_as_printed";
/// The file that the second run creates. Its exit code is not enough, which is also 0 if no test has the name.
const PASSED: &str = "passed";

#[test]
fn guide_works_as_printed() -> anyhow::Result<()> {
    if let Some(checkout) = std::env::var_os(CHECKOUT_VARIABLE) {
        let checkout = Path::new(&checkout);
        follow_guide(checkout, parameters::libvirt_osinfo()?.as_deref())?;
        return Ok(fs::write(checkout.join(PASSED), "")?);
    }
    // QEMU runs as libvirt's user, which reaches this directory only through bind mounts.
    let checkout = tempfile::tempdir()?;
    let image = prepare_checkout(checkout.path())?;
    let (accelerator, reason) = Accelerator::detect(&image);
    println!("{reason}");
    let mut host = Command::new("unshare");
    host.args(["--mount", "--net", "--pid", "--fork", "--mount-proc", "--kill-child"]);
    host.arg(project().join("qemu-tests/fixtures/libvirt/host.sh"));
    host.arg(checkout.path().join("libvirt"));
    host.arg(if accelerator == Accelerator::Kvm { "kvm" } else { "tcg" });
    host.arg(std::env::current_exe()?).args(["--exact", TEST_NAME, "--nocapture"]);
    host.env(CHECKOUT_VARIABLE, checkout.path());
    ensure!(host.status().context("start the libvirt host")?.success(), "the guide has failed");
    ensure!(checkout.path().join(PASSED).exists(), "{TEST_NAME} did not run on the libvirt host");
    Ok(())
}

/// Fills a directory with what the guide expects, and returns its image.
fn prepare_checkout(checkout: &Path) -> anyhow::Result<OsImage> {
    let project = project().canonicalize()?;
    let cli = std::env::var_os("PODIUM").context("set PODIUM to the path of the CLI binary")?;
    let cache = project.join(".podium/cache");
    let kubectl = Tool::kubectl(&cache, 37, Path::new(""))?.command(&[]);
    fs::create_dir(checkout.join("bin"))?;
    symlink(kubectl.get_program(), checkout.join("bin/kubectl"))?;
    symlink(Path::new(&cli).canonicalize()?, checkout.join("bin/podium"))?;
    symlink(project.join("examples"), checkout.join("examples"))?;
    content::redis(&cache)?.write_archive(content::EXAMPLE_REDIS, &checkout.join("redis.tar"))?;
    let image = checkout.join(".podium/image");
    let build = ["image", "build", "--allow-newer", "--hardware", "metal", "--out"];
    podium(&[&build[..], &[&image.to_string_lossy()]].concat())?;
    OsImage::open(&image)
}

fn follow_guide(checkout: &Path, osinfo: Option<&str>) -> anyhow::Result<()> {
    let mut pages = markdown::all()?.into_iter();
    let mut page =
        pages.find(|page| page.path == Path::new(LIBVIRT_GUIDE)).context(LIBVIRT_GUIDE)?;
    if let Some(osinfo) = osinfo {
        for block in &mut page.blocks {
            block.text = block.text.replace("--osinfo linux2022", &format!("--osinfo {osinfo}"));
        }
    }
    let host_path = std::env::var_os("PATH").unwrap_or_default();
    let path = [checkout.join("bin")].into_iter().chain(std::env::split_paths(&host_path));
    let environment = vec![
        ("PATH", std::env::join_paths(path)?),
        ("HOME", checkout.into()),
        ("PODIUM_DIR", ".podium".into()),
        ("no_proxy", "*".into()),
    ];
    let runner = DocRunner { folder: checkout.to_owned(), environment, patience: RETRY_TIMEOUT };
    runner.follow(&page, |step, duration| {
        let first_line = step.command.lines().next().unwrap_or_default();
        println!("{:7.1}s  {first_line}", duration.as_secs_f64());
    })
}
