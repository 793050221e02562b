//! Derived images for upgrade tests: turns a built image into another version in about a second, without a rebuild.
//!
//! The kernel unpacks concatenated archives in order, and later files replace earlier ones. Appending a second archive
//! to the initramfs is therefore enough to change the version. The first archive is repacked only if its contents
//! change.
//!
//! Released binaries contain no fault injection. Rollback tests get their faults from [`faulty`] or from the kernel
//! command line.

use anyhow::Context as _;
use podium_init::os_image::{Manifest, OsVersion, sections};

use crate::cpio::{self, Node, Tree};
use crate::initramfs::{self, CompressionLevel};
use crate::os_release::{build_id, built, os_release, podium_release};
use crate::secure_boot::Signer;
use crate::uki::{self, UkiSections};

pub mod faulty;

/// Modifications to apply to an image.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// Version of the derived image.
    pub version: OsVersion,
    /// Parameters appended to the kernel command line. The last occurrence of a parameter wins.
    pub command_line: String,
    /// Replacement root file system, if any. [`root`] extracts the original.
    pub root: Option<Tree>,
    /// Drivers to remove from the manifest.
    pub unlisted_drivers: Vec<String>,
    /// Lets the kernel load modules that were changed in `root`.
    pub no_lockdown: bool,
    /// Corruption to inject, if any.
    pub damage: Option<Corruption>,
    /// Signer of the derived image. The original signature does not cover it.
    pub signer: Option<Signer>,
}

/// Corruption that passes integrity checks because it is injected before the digests are computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// The initramfs does not unpack.
    Initramfs,
}

/// Returns a copy of `uki` with the change applied, reassembled on systemd's EFI `stub`.
///
/// # Errors
/// Fails if `uki` is not a Podium image or `stub` is not a valid EFI stub.
pub fn derive(uki: &[u8], stub: &[u8], change: &Change) -> anyhow::Result<Vec<u8>> {
    let mut original = Manifest::read(uki)?;
    original.drivers.retain(|driver| !change.unlisted_drivers.contains(driver));
    let section = |name: &str| section(uki, name);
    let text = |name: &str| anyhow::Ok(std::str::from_utf8(section(name)?)?);
    let uname = text(".uname")?;
    let built =
        built(text(".osrel")?).context("the image's os-release has no build time (BUILD_ID)")?;
    let os_release = os_release(change.version, built);
    let text_file = |(path, text): (&str, &String)| {
        (path.to_owned(), Node::File(0o644, text.clone().into_bytes()))
    };
    let mut initramfs = match &change.root {
        Some(root) => initramfs::pack(root, CompressionLevel::Fast)?,
        None => section(".initrd")?.to_vec(),
    };
    if change.damage == Some(Corruption::Initramfs) {
        // Keep the magic number, from which the kernel detects the compression format.
        initramfs.iter_mut().skip(4).take(512).for_each(|byte| *byte = !*byte);
    }
    initramfs.resize(initramfs.len().next_multiple_of(4), 0);
    let mut command_line = format!("{} {}", text(".cmdline")?, change.command_line);
    if change.no_lockdown {
        command_line = command_line.replace(crate::variant::LOCKDOWN, "");
    }
    let kernel = section(".linux")?;
    let build = build_id(&[stub, kernel, command_line.as_bytes(), &initramfs]);
    let release = podium_release(change.version, build, uname, built);
    // The kernel unpacks concatenated archives in order, so these files replace the original ones.
    let files = [("etc/os-release", &os_release), ("etc/podium-release", &release)];
    initramfs.extend(cpio::write(&files.map(text_file).into()));
    uki::assemble(&UkiSections {
        stub,
        manifest: &Manifest { version: change.version, build: Some(build), ..original },
        command_line: command_line.trim_end(),
        os_release: &os_release,
        uname,
        kernel,
        initramfs: &initramfs,
        signer: change.signer.as_ref(),
    })
}

/// Extracts systemd's EFI stub, for [`derive`].
///
/// # Errors
/// Fails if `uki` is not a PE file.
pub fn stub(uki: &[u8]) -> anyhow::Result<Vec<u8>> {
    Ok(crate::pe::truncate(uki, podium_init::os_image::SECTION)?)
}

/// Extracts the root file system of a built image. Does not support derived images.
///
/// # Errors
/// Fails if `uki` is not a Podium image.
pub fn root(uki: &[u8]) -> anyhow::Result<Tree> {
    initramfs::unpack(section(uki, ".initrd")?)
}

pub(crate) fn section<'a>(uki: &'a [u8], name: &str) -> anyhow::Result<&'a [u8]> {
    let sections = sections(uki)?;
    let section = sections.iter().find(|section| section.name == name);
    section.and_then(|section| section.of(uki)).with_context(|| format!("no section {name}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const STUB: &str = "/usr/lib/systemd/boot/efi/linuxx64.efi.stub";

    fn image(stub: &[u8], initramfs: &[u8]) -> Vec<u8> {
        let version = "0.1.0".parse().expect("a version");
        uki::assemble(&UkiSections {
            stub,
            manifest: &Manifest { version, architecture: "amd64".into(), ..Manifest::default() },
            command_line: "quiet",
            os_release: &os_release(version, 7),
            uname: "6.12",
            kernel: b"a kernel",
            initramfs,
            signer: None,
        })
        .expect("an image")
    }

    #[test]
    fn replacement_root_is_packed_and_its_digest_recorded() {
        let stub = std::fs::read(STUB).expect("systemd-boot-efi is installed");
        let file = |text: &str| Node::File(0o755, text.into());
        let tree: Tree = [("init", "one"), ("node", "two")]
            .map(|(path, text)| (path.to_owned(), file(text)))
            .into();
        let uki = image(&stub, &initramfs::pack(&tree, CompressionLevel::Fast).expect("packed"));
        let mut other = root(&uki).expect("its root");
        assert_eq!(other, tree);
        other.remove("init");
        other.insert("node".to_owned(), file("three"));
        let change = Change { root: Some(other.clone()), ..Change::default() };
        let derived = derive(&uki, &stub, &change).expect("derived");
        let initramfs = section(&derived, ".initrd").expect("a section");
        let packed = initramfs::pack(&other, CompressionLevel::Fast).expect("packed");
        assert!(initramfs.starts_with(&packed));
        let said = Manifest::read(&derived).expect("an image").contents;
        let digest = <sha2::Sha256 as sha2::Digest>::digest(initramfs);
        assert_eq!(said.get(".initrd"), Some(&digest.into()));
    }

    #[test]
    fn build_id_depends_on_contents_and_is_in_initramfs() {
        let stub = std::fs::read(STUB).expect("systemd-boot-efi is installed");
        let build = |initramfs: &[u8]| {
            let uki = derive(&image(&stub, initramfs), &stub, &Change::default()).expect("derived");
            let build = Manifest::read(&uki).expect("an image").build.expect("a build ID");
            let files = String::from_utf8_lossy(section(&uki, ".initrd").expect("a section"));
            assert!(files.contains(&format!("\nbuild={build}\n")));
            build
        };
        assert_eq!(build(b"one module"), build(b"one module"));
        assert_ne!(build(b"one module"), build(b"two modules"));
    }

    #[test]
    fn derived_image_has_new_version_and_same_kernel() {
        let stub = std::fs::read(STUB).expect("systemd-boot-efi is installed");
        let two = "0.2.0".parse().expect("a version");
        let uki = image(&stub, b"an archive");
        let change = Change { version: two, command_line: "panic=1".into(), ..Change::default() };
        let derived = derive(&uki, &stub, &change).expect("derived");
        let of = |image: &[u8], name: &str| {
            String::from_utf8_lossy(section(image, name).expect("a section")).into_owned()
        };
        assert_eq!(Manifest::read(&derived).expect("an image").version, two);
        assert_eq!(of(&derived, ".cmdline"), "quiet panic=1");
        assert_eq!(of(&derived, ".linux"), "a kernel");
        assert!(of(&derived, ".osrel").contains("IMAGE_VERSION=0.2.0\nBUILD_ID=7\n"));
        let initramfs = of(&derived, ".initrd");
        assert!(initramfs.starts_with("an archive\x00\x00070701"), "{initramfs}");
        assert!(initramfs.contains("version=0.2.0\nkernel=6.12\nbuilt=7\n"));
        let damage = Some(Corruption::Initramfs);
        let damaged = derive(&uki, &stub, &Change { damage, ..change }).expect("derived");
        assert!(!of(&damaged, ".initrd").contains("an archive"));
        let sums = |image: &[u8]| Manifest::read(image).expect("an image").contents;
        assert_eq!(sums(&damaged).get(".linux"), sums(&uki).get(".linux"));
        assert_ne!(sums(&damaged).get(".initrd"), sums(&derived).get(".initrd"));
    }
}
