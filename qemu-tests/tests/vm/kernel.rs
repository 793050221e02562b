//! Runs the data plane and volume mirroring tests on the shipped kernel, because most test hosts lack WireGuard, md and NVMe/TCP.
//!
//! No node runs. The VM boots the shipped initramfs, for its modules, plus busybox and a test binary that `make vm` provides.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use podium_image::cpio::{self, Node};
use podium_local_cluster::accelerator::Accelerator;
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::debian;
use podium_local_cluster::process::Child;
use podium_qemu_tests::scenario::{image, project};

/// Timeout under emulation on a busy host. Natively the tests take seconds.
const LIMIT: Duration = Duration::from_secs(1200);
const PASSED: &str = "the tests ended with 0";

/// Loads modules as PID 1 does, by the same index, and runs the tests.
const INIT: &str = r#"#!/scenario/busybox sh
b=/scenario/busybox
$b mount -t proc proc /proc
$b mount -t sysfs sys /sys
$b mount -t devtmpfs dev /dev
cd /lib/modules
/usr/sbin/modprobe -a @MODULES@
$b mkdir -p /bin /tmp
$b mount -t tmpfs tmp /tmp
for program in ip losetup; do $b ln -s $b /bin/$program; done
PATH=/bin PODIUM_TEST_WIREGUARD=1 /scenario/tests --test-threads=1 @ARGUMENTS@ 2>&1
echo "the tests ended with $?"
$b poweroff -f
"#;

/// The scale tests are skipped: they do not depend on the kernel and take minutes here.
#[test]
fn dataplane_tests_pass_on_shipped_kernel() -> anyhow::Result<()> {
    let modules = "$($b sed -n -E 's/^load (data|late) //p' index)";
    run("PODIUM_DATAPLANE_TESTS", modules, "--skip scale::")
}

#[test]
fn mirror_tests_pass_on_shipped_kernel() -> anyhow::Result<()> {
    let modules = "loop raid1 dm_multipath dm_round_robin nvme_tcp nvmet_tcp";
    run("PODIUM_MIRROR_TESTS", modules, "")
}

/// Builds the cpio archive that is added to the shipped initramfs.
fn archive(tests: &Path, init: String) -> anyhow::Result<Vec<u8>> {
    let tree =
        debian::unpack(&project().join(".podium/cache"), "busybox-static", &["busybox-static"])?;
    let busybox = debian::resolve(&tree, "bin/busybox")?;
    let program = |path: &Path| {
        let bytes = std::fs::read(path).with_context(|| path.display().to_string())?;
        anyhow::Ok(Node::File(0o755, bytes))
    };
    let nodes = BTreeMap::from([
        ("scenario".to_owned(), Node::Folder(0o755)),
        ("scenario/busybox".to_owned(), program(&busybox)?),
        ("scenario/init".to_owned(), Node::File(0o755, init.into())),
        ("scenario/tests".to_owned(), program(tests)?),
    ]);
    Ok(cpio::write(&nodes))
}

/// Boots a VM that runs the test binary named by the environment variable.
fn run(variable: &str, modules: &str, arguments: &str) -> anyhow::Result<()> {
    let tests = std::env::var_os(variable).map(PathBuf::from);
    let tests =
        tests.with_context(|| format!("{variable} names the test program (make vm sets it)"))?;
    let init = INIT.replace("@MODULES@", modules).replace("@ARGUMENTS@", arguments);
    let os = OsImage::open(&image()?)?;
    let folder = tempfile::tempdir()?;
    let (initramfs, console) = (folder.path().join("initramfs"), folder.path().join("console"));
    // The kernel accepts concatenated archives, each aligned to four bytes.
    let mut bytes = archive(&tests, init)?;
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes.extend(std::fs::read(os.initramfs())?);
    std::fs::write(&initramfs, bytes)?;
    let (accelerator, why) = Accelerator::detect(&os);
    println!("{why}");
    let mut qemu = Command::new("qemu-system-x86_64");
    qemu.args(accelerator.arguments(os.architecture()?))
        .args([
            "-m",
            "768",
            "-smp",
            "2",
            "-nographic",
            "-no-reboot",
            "-nodefaults",
            "-serial",
            "stdio",
        ])
        .arg("-kernel")
        .arg(os.kernel())
        .arg("-initrd")
        .arg(&initramfs)
        .args(["-append", "console=ttyS0 quiet panic=-1 rdinit=/scenario/init"])
        .stdin(std::process::Stdio::null())
        .stdout(File::create(&console)?);
    let mut machine = Child::spawn(qemu)?;
    let ended = machine.wait_for(LIMIT)?;
    let said = String::from_utf8_lossy(&std::fs::read(&console)?).into_owned();
    println!("{said}");
    ensure!(ended.is_some(), "the machine still runs after {LIMIT:?}");
    ensure!(said.contains(PASSED), "not all tests passed");
    Ok(())
}
