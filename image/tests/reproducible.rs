//! Reproducibility test: runs the full image build twice, in different directories, with the locked packages.
//!
//! The static test executable stands in for the real binaries, whose behaviour is irrelevant here. Packages come from apt on the first run
//! and from the cache afterwards.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use podium_image::{Artifacts, BuildOptions, Variant, build};

fn cache() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("packages")
}

fn lock() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("podium-image.lock")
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

fn build_in(folder: &Path) -> Artifacts {
    build(&BuildOptions {
        programs: programs(folder),
        lock: lock(),
        cache: cache(),
        out: folder.join("out"),
        version: "1.2.3".to_owned(),
        // Newer packages change the image, but the two builds still match each other.
        allow_newer: true,
        variant: Variant::default(),
    })
    .unwrap_or_else(|error| panic!("{error:#}"))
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
fn build_is_reproducible_and_has_three_executables() {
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
    assert_eq!(executables, ["init", "node", "shim"].into());
    for module in ["virtio_blk", "virtio_net", "overlay", "nf_tables", "wireguard", "vfat"] {
        let path = format!("lib/modules/{module}.ko");
        assert!(entries.iter().any(|(_, entry)| *entry == path), "{path} is missing");
    }
    let uki = std::fs::metadata(&first.uki).expect("there").len();
    assert!(uki < 40 << 20, "the UKI without programs has {uki} bytes");
}

#[test]
fn build_reports_package_missing_from_archive() {
    let folder = tempfile::tempdir().expect("a folder");
    let text = std::fs::read_to_string(lock()).expect("readable");
    let gone: String = text
        .lines()
        .map(|line| match line.split(' ').collect::<Vec<_>>().as_slice() {
            ["boot", package, ..] => format!("boot {package} 1.2.3-gone {} 1\n", "0".repeat(64)),
            _ => format!("{line}\n"),
        })
        .collect();
    let path = folder.path().join("lock");
    std::fs::write(&path, gone).expect("written");
    let options = BuildOptions {
        programs: programs(folder.path()),
        lock: path,
        cache: cache(),
        out: folder.path().join("out"),
        version: "1.2.3".to_owned(),
        allow_newer: false,
        variant: Variant::default(),
    };
    let error = build(&options).expect_err("the input is gone");
    let said = format!("{error:#}");
    assert!(
        said.contains("is no longer in the Debian archive") && said.contains("podium image pin"),
        "{said}"
    );
}
