//! Debian package with the CLI and the OS images for local clusters and for installers, built by dpkg-deb (deb(5),
//! Debian Policy 5 and 12).

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use podium_init::Architecture;

use super::git_history::Commit;
use super::notices::{NOTICES, SOURCES};
use super::{IMAGE_ARCHIVE, METAL_IMAGE_ARCHIVE, OsImage, formats};
use crate::host_tools;

/// Turns a `/usr/local` layout into Debian's. Prints the installed size in KiB, independently of the file system.
const ADAPT: &str = "
    cd usr/share
    mv zsh/site-functions zsh/vendor-completions
    rm doc/podium/LICENSE
    gzip -9n man/man1/* doc/podium/changelog
    cd ../..
    find usr -type f | LC_ALL=C sort | xargs md5sum >DEBIAN/md5sums
    find usr -type f -printf '%s\\n' | awk '{ sum += int(($1 + 1023) / 1024) } END { print sum }'";

pub(super) struct Package<'a> {
    pub(super) version: &'a str,
    pub(super) commit: &'a Commit,
    /// The CLI of the image's architecture and its supporting files, laid out like `/usr/local`.
    pub(super) programs: &'a Path,
    pub(super) image: &'a OsImage<'a>,
    pub(super) metal_image: Option<&'a OsImage<'a>>,
    pub(super) cli_sbom: &'a Path,
}

impl Package<'_> {
    /// Writes the package into the release directory `out`.
    pub(super) fn write(&self, out: &Path) -> anyhow::Result<()> {
        let work = tempfile::tempdir_in(out)?;
        let root = work.path().join("root");
        let data = root.join("usr/share/podium");
        let documents = root.join("usr/share/doc/podium");
        fs::create_dir_all(root.join("DEBIAN"))?;
        host_tools::run(
            "coreutils",
            Command::new("cp").arg("-r").arg(self.programs).arg(root.join("usr")),
        )?;
        fs::create_dir_all(&data)?;
        let mut sboms = vec![self.cli_sbom.to_owned()];
        let metal = self.metal_image.map(|image| (image, METAL_IMAGE_ARCHIVE));
        for (image, archive) in [(self.image, IMAGE_ARCHIVE)].into_iter().chain(metal) {
            Self::write_image(image, work.path(), &data.join(archive))?;
            sboms.push(image.file(out, ".cdx.json"));
        }
        for sbom in &sboms {
            fs::copy(sbom, documents.join(sbom.file_name().unwrap_or_default()))?;
        }
        fs::copy(out.join("CHANGELOG.md"), documents.join("changelog"))?;
        fs::write(
            documents.join("copyright"),
            format_copyright(&fs::read_to_string(documents.join("NOTICE"))?),
        )?;
        let kibibytes = host_tools::capture(
            "dash",
            Command::new("sh").args(["-ec", ADAPT]).current_dir(&root),
        )?;
        fs::write(root.join("DEBIAN/control"), self.control(&kibibytes))?;

        // dpkg-deb records the modes and times that it finds.
        let mut normalize = Command::new("sh");
        normalize.args([
            "-ec",
            r#"chmod -R u=rwX,go=rX,a-s .; find . -exec touch -d "$0" {} +"#,
            &self.commit.time,
        ]);
        host_tools::run("dash", normalize.current_dir(&root))?;
        let file = format!("podium_{}_{}.deb", self.version, self.image.architecture);
        let mut build = Command::new("dpkg-deb");
        // Most of the package is compressed already.
        build.args(["--root-owner-group", "-Zgzip", "--build"]).arg(&root).arg(out.join(file));
        host_tools::run("dpkg", build.env("SOURCE_DATE_EPOCH", &self.commit.seconds))
    }

    /// An image directory has the kernel and initramfs three times: alone, in the UKI and on the disk. A long window
    /// stores them once.
    fn write_image(image: &OsImage<'_>, parent: &Path, archive: &Path) -> anyhow::Result<()> {
        let work = tempfile::tempdir_in(parent)?;
        let folder = work.path().join("image");
        let tar = work.path().join("image.tar");
        image.copy_to(&folder)?;
        formats::pack(&folder, &tar)?;
        let mut encoder = zstd::Encoder::new(File::create(archive)?, 3)?;
        encoder.long_distance_matching(true)?;
        encoder.window_log(27)?;
        encoder.include_checksum(true)?;
        std::io::copy(&mut File::open(tar)?, &mut encoder)?;
        Ok(encoder.finish().map(drop)?)
    }

    /// The CLI is static, so it depends only on the programs that `podium up` runs.
    fn control(&self, kibibytes: &str) -> String {
        let version = self.version;
        let architecture = self.image.architecture;
        let (qemu, firmware) = match architecture {
            Architecture::Amd64 => ("qemu-system-x86", "ovmf"),
            Architecture::Arm64 => ("ipxe-qemu, qemu-system-arm", "qemu-efi-aarch64"),
        };
        let homepage = env!("CARGO_PKG_REPOSITORY");
        let domain = homepage.trim_start_matches("https://");
        format!(
            "Package: podium\nVersion: {version}\nArchitecture: {architecture}\nMaintainer: Podium maintainers <maintainers@{domain}>\n\
             Installed-Size: {kibibytes}\nDepends: ca-certificates, gpgv, {qemu}, skopeo\nRecommends: {firmware}, qemu-utils, xorriso\n\
             Suggests: kubectl, openssl, sbsigntool\nSection: admin\nPriority: optional\nHomepage: {homepage}\n\
             Description: immutable Linux image with a Kubernetes-compatible orchestrator\n \
             This package has the podium command, which manages clusters, and the OS images\n \
             for QEMU and for installers. It starts no service on this computer.\n"
        )
    }
}

fn format_copyright(notice: &str) -> String {
    format!(
        "{notice}\nOn Debian systems, the text of Apache-2.0 is in /usr/share/common-licenses.\n\
         {NOTICES} has the other licences, and {SOURCES} says how to get source code.\n"
    )
}
