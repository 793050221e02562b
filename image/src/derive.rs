//! Another version out of a finished image, for tests of upgrades: it costs a second, and not a build.
//!
//! The kernel unpacks archives one after the other, and files of a later one take the place of those before: so a second archive behind
//! the initramfs gives it another version. What is to be different in the first one is packed anew.
//!
//! Nothing that ships has a fault planted in it. Versions that must not stay get theirs from [`faulty`], or from the kernel's command line.

use anyhow::Context as _;
use podium_init::os_image::{Manifest, OsVersion, sections};

use crate::cpio::{self, Node, Tree};
use crate::initramfs::{self, CompressionLevel};
use crate::os_release::{build_id, built, os_release, podium_release};
use crate::secure_boot::Signer;
use crate::uki::{self, UkiSections};

pub mod faulty;

/// What is to be different.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// What the image calls itself.
    pub version: OsVersion,
    /// More words for the kernel's command line. The last of its kind counts.
    pub command_line: String,
    /// The machine's root file system, if it is another one. [`root`] gives what an image has.
    pub root: Option<Tree>,
    /// What is spoiled, if anything is.
    pub damage: Option<Corruption>,
    /// Who signs it; the signature of the image before is none for this one.
    pub signer: Option<Signer>,
}

/// Damage that no check finds, because the image was made with it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// The initramfs does not unpack.
    Initramfs,
}

/// An image like `uki`, but for the change. `stub`: systemd's, on which it stands anew.
///
/// # Errors
/// `uki` is no image of Podium, or `stub` no stub.
pub fn derive(uki: &[u8], stub: &[u8], change: &Change) -> anyhow::Result<Vec<u8>> {
    let known = Manifest::read(uki)?;
    let section = |name: &str| section(uki, name);
    let text = |name: &str| anyhow::Ok(std::str::from_utf8(section(name)?)?);
    let uname = text(".uname")?;
    let built = built(text(".osrel")?).context("the image does not say when it was built")?;
    let os_release = os_release(change.version, built);
    let file = |(path, text): (&str, &String)| {
        (path.to_owned(), Node::File(0o644, text.clone().into_bytes()))
    };
    let mut initramfs = match &change.root {
        Some(root) => initramfs::pack(root, CompressionLevel::Small)?,
        None => section(".initrd")?.to_vec(),
    };
    if change.damage == Some(Corruption::Initramfs) {
        // Behind the head by which the kernel knows how it is compressed.
        initramfs.iter_mut().skip(4).take(512).for_each(|byte| *byte = !*byte);
    }
    initramfs.resize(initramfs.len().next_multiple_of(4), 0);
    let command_line = format!("{} {}", text(".cmdline")?, change.command_line);
    let kernel = section(".linux")?;
    let build = build_id(&[stub, kernel, command_line.as_bytes(), &initramfs]);
    let release = podium_release(change.version, build, uname, built);
    let files = [("etc/os-release", &os_release), ("etc/podium-release", &release)];
    initramfs.extend(cpio::write(&files.map(file).into()));
    uki::assemble(&UkiSections {
        stub,
        manifest: &Manifest { version: change.version, build: Some(build), ..known },
        command_line: command_line.trim_end(),
        os_release: &os_release,
        uname,
        kernel,
        initramfs: &initramfs,
        signer: change.signer.as_ref(),
    })
}

/// The root file system of an image, as it was built: not of a derived one.
///
/// # Errors
/// `uki` is no image of Podium.
pub fn root(uki: &[u8]) -> anyhow::Result<Tree> {
    let archive = zstd::decode_all(section(uki, ".initrd")?).context("decompressing it")?;
    Ok(cpio::read(&archive)?)
}

pub(crate) fn section<'a>(uki: &'a [u8], name: &str) -> anyhow::Result<&'a [u8]> {
    let all = sections(uki)?;
    let section = all.iter().find(|section| section.name == name);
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
    fn another_root_is_packed_and_named_by_its_digest() {
        let stub = std::fs::read(STUB).expect("systemd-boot-efi is installed");
        let file = |text: &str| Node::File(0o755, text.into());
        let tree: Tree = [("init", "one"), ("node", "two")]
            .map(|(path, text)| (path.to_owned(), file(text)))
            .into();
        let uki = image(&stub, &initramfs::pack(&tree, CompressionLevel::Small).expect("packed"));
        let mut other = root(&uki).expect("its root");
        assert_eq!(other, tree);
        other.remove("init");
        other.insert("node".to_owned(), file("three"));
        let change = Change { root: Some(other.clone()), ..Change::default() };
        let derived = derive(&uki, &stub, &change).expect("derived");
        let initramfs = section(&derived, ".initrd").expect("a section");
        let packed = initramfs::pack(&other, CompressionLevel::Small).expect("packed");
        assert!(initramfs.starts_with(&packed));
        let said = Manifest::read(&derived).expect("an image").contents;
        let digest = <sha2::Sha256 as sha2::Digest>::digest(initramfs);
        assert_eq!(said.get(".initrd"), Some(&digest.into()));
    }

    #[test]
    fn build_id_follows_the_contents_and_is_known_to_the_booted_image() {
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
    fn a_derived_image_is_another_version_with_the_same_kernel() {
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
