//! Reproducibility test: runs the full image build twice, in different directories, with the locked packages.
//!
//! The static test executable stands in for the real binaries, whose behaviour is irrelevant here. Packages are
//! downloaded on the first run and come from the cache afterwards.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use podium_image::fetch::Mirrors;
use podium_image::{Artifacts, BuildOptions, Variant, build};
use podium_init::Architecture;

fn cache() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("packages")
}

fn programs(folder: &Path) -> PathBuf {
    let programs = folder.join("programs");
    std::fs::create_dir_all(&programs).expect("a folder");
    let this = std::fs::read(std::env::current_exe().expect("a path")).expect("readable");
    // Truncate the binary to avoid spending time compressing its debug information.
    let small = this.get(..1 << 20).expect("a test is larger than that");
    for name in ["init", "node", "shim"] {
        std::fs::write(programs.join(name), [small, name.as_bytes()].concat()).expect("written");
    }
    programs
}

fn options(folder: &Path) -> BuildOptions {
    BuildOptions {
        programs: programs(folder),
        lock: None,
        mirrors: Mirrors::of_host(None).expect("valid settings"),
        cache: cache(),
        out: folder.join("out"),
        version: "1.2.3".to_owned(),
        // Newer packages change the image, but the two builds still match each other.
        allow_newer: true,
        compression: podium_image::initramfs::CompressionLevel::Best,
        variant: Variant::default(),
    }
}

fn build_in(folder: &Path) -> Artifacts {
    build(&options(folder)).unwrap_or_else(|error| panic!("{error:#}"))
}

/// Lists `mode path` for every initramfs entry, using zstd and cpio.
fn listing(initramfs: &Path) -> Vec<(String, String)> {
    let zstd = Command::new("zstd")
        .args(["--decompress", "--stdout"])
        .arg(initramfs)
        .stdout(Stdio::piped())
        .spawn();
    let pipe = zstd.expect("zstd runs").stdout.take().expect("a pipe");
    let output = Command::new("cpio")
        .args(["--list", "--verbose", "--quiet"])
        .stdin(pipe)
        .output()
        .expect("cpio runs");
    let text = String::from_utf8(output.stdout).expect("text");
    let words = |line: &str| -> Option<(String, String)> {
        let mut words = line.split_whitespace();
        Some((words.next()?.to_owned(), words.nth(7).unwrap_or_default().to_owned()))
    };
    text.lines().filter_map(words).collect()
}

#[test]
fn build_is_reproducible_and_has_only_the_expected_executables() {
    let (one, two) =
        (tempfile::tempdir().expect("a folder"), tempfile::tempdir().expect("a folder"));
    let first = build_in(one.path());
    let second = build_in(two.path());
    let files = |it: &Artifacts| [&it.uki, &it.kernel, &it.initramfs, &it.disk].map(PathBuf::clone);
    for (first, second) in files(&first).into_iter().zip(files(&second)) {
        let compared = Command::new("cmp").args([&first, &second]).status().expect("cmp runs");
        assert!(compared.success(), "{} differs", first.display());
    }

    let entries = listing(&first.initramfs);
    let executables: BTreeSet<&str> = entries
        .iter()
        .filter(|(mode, _)| mode.starts_with('-') && mode.contains('x'))
        .map(|(_, path)| path.as_str())
        .collect();
    assert_eq!(executables, ["init", "node", "shim", "usr/sbin/e2fsck"].into());
    for module in ["virtio_blk", "virtio_net", "overlay", "nf_tables", "wireguard", "vfat"] {
        let path = format!("lib/modules/{module}.ko");
        assert!(entries.iter().any(|(_, entry)| *entry == path), "{path} is missing");
    }
    let uki = std::fs::metadata(&first.uki).expect("there").len();
    assert!(uki < 40 << 20, "the UKI without programs has {uki} bytes");
}

#[test]
fn binaries_of_another_architecture_are_rejected_before_any_output() {
    let folder = tempfile::tempdir().expect("a folder");
    let mut options = options(folder.path());
    let other = Architecture::ALL.into_iter().find(|it| *it != Architecture::HOST).expect("two");
    options.variant.architecture = other;
    let message = build(&options).expect_err("the wrong binaries").to_string();
    let expected =
        format!("init: the file is for {}, but the image is for {other}", Architecture::HOST);
    assert!(message.contains(&expected), "{message}");
    assert!(!options.out.exists());
}
