//! Runs the data plane and volume mirroring tests on the shipped kernel, because most test hosts lack WireGuard, md and NVMe/TCP.
//!
//! No node runs. The VM boots the shipped initramfs, for its modules, plus busybox and a test binary that `make test-full` provides.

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
PATH=/bin @VARIABLES@ /scenario/tests --test-threads=1 @ARGUMENTS@ 2>&1
echo "the tests ended with $?"
$b poweroff -f
"#;

/// The scale tests are skipped: they do not depend on the kernel and take minutes here.
#[test]
fn dataplane_tests_pass_on_shipped_kernel() -> anyhow::Result<()> {
    // The tests connect their nodes with a bridge.
    let modules = "bridge $($b sed -n -E 's/^load (data|late) //p' index)";
    run("PODIUM_DATAPLANE_TESTS", modules, "PODIUM_TEST_WIREGUARD=1", "--skip scale::")
}

#[test]
fn mirror_tests_pass_on_shipped_kernel() -> anyhow::Result<()> {
    run_mirror_tests("1-12", "")
}

mod long {
    /// `PODIUM_MIRROR_SEEDS=FIRST-LAST` selects other seeds.
    fn run_sequences(default_seeds: &str) -> anyhow::Result<()> {
        let seeds = std::env::var("PODIUM_MIRROR_SEEDS");
        super::run_mirror_tests(
            seeds.as_deref().unwrap_or(default_seeds),
            "--nocapture sequences::",
        )
    }

    #[test]
    fn mirror_sequences_1_to_50() -> anyhow::Result<()> {
        run_sequences("1-50")
    }

    #[test]
    fn mirror_sequences_51_to_100() -> anyhow::Result<()> {
        run_sequences("51-100")
    }

    #[test]
    fn mirror_sequences_101_to_150() -> anyhow::Result<()> {
        run_sequences("101-150")
    }

    #[test]
    fn mirror_sequences_151_to_200() -> anyhow::Result<()> {
        run_sequences("151-200")
    }
}

fn run_mirror_tests(seeds: &str, arguments: &str) -> anyhow::Result<()> {
    let modules =
        "loop raid1 dm_multipath dm_round_robin dm_switch dm_snapshot dm_zero nvme_tcp nvmet_tcp";
    run("PODIUM_MIRROR_TESTS", modules, &format!("PODIUM_MIRROR_SEEDS={seeds}"), arguments)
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
fn run(variable: &str, modules: &str, environment: &str, arguments: &str) -> anyhow::Result<()> {
    let tests = std::env::var_os(variable).map(PathBuf::from);
    let tests = tests
        .with_context(|| format!("{variable} names the test program (make test-full sets it)"))?;
    let init = INIT
        .replace("@MODULES@", modules)
        .replace("@VARIABLES@", environment)
        .replace("@ARGUMENTS@", arguments);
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
        .args(["-append", "console=ttyS0 quiet panic=-1 mitigations=off rdinit=/scenario/init"])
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
