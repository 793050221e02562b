//! The unified kernel image: systemd's EFI stub with the kernel, its command line and the initramfs as PE sections
//! (the UAPI group's "Unified Kernel Image" specification).

use std::collections::BTreeMap;

use anyhow::ensure;
use podium_init::os_image::{HEAD_BYTES, Manifest, NotAnImage, SECTION};
use sha2::{Digest as _, Sha256};

use crate::secure_boot::Signer;
use crate::{bios, pe};

/// The parts of a UKI.
#[derive(Clone, Copy, Debug)]
pub struct UkiSections<'a> {
    /// systemd's `linuxx64.efi.stub` or `linuxaa64.efi.stub`.
    pub stub: &'a [u8],
    /// The image manifest. Content digests are added during assembly.
    pub manifest: &'a Manifest,
    /// The kernel command line.
    pub command_line: &'a str,
    /// Text of os-release(5), which names the menu entry.
    pub os_release: &'a str,
    /// The kernel's release.
    pub uname: &'a str,
    pub kernel: &'a [u8],
    /// The compressed initramfs.
    pub initramfs: &'a [u8],
    /// Key for the Secure Boot and TPM policy signatures.
    pub signer: Option<&'a Signer>,
}

/// Assembles the UKI.
///
/// # Errors
/// Fails if the stub has no space for the sections, the manifest is too large, or signing fails.
pub fn assemble(parts: &UkiSections<'_>) -> anyhow::Result<Vec<u8>> {
    let digest = |bytes: &[u8]| -> [u8; 32] { Sha256::digest(bytes).into() };
    let contents = BTreeMap::from([
        (".initrd".to_owned(), digest(parts.initramfs)),
        (".linux".to_owned(), digest(parts.kernel)),
    ]);
    // The stub's section table has no room for a section of its own for the BIOS boot entry.
    let mut manifest =
        if parts.manifest.bios { bios::reserve_entry(parts.stub)? } else { String::new() };
    manifest += &Manifest { contents, ..parts.manifest.clone() }.to_text();
    let kernel = (".linux", parts.kernel);
    let initramfs = (".initrd", parts.initramfs);
    let command_line = (".cmdline", parts.command_line.as_bytes());
    let os_release = (".osrel", parts.os_release.as_bytes());
    // The sections that the stub measures, in measurement order.
    let pcr_signature = parts
        .signer
        .map(|signer| signer.sign_pcr_policy(&[kernel, os_release, command_line, initramfs]));
    let pcr_signature = pcr_signature.transpose()?;
    // The manifest goes first, so that an image can be checked by reading only its start.
    let mut sections = vec![(SECTION, manifest.as_bytes()), command_line];
    sections.extend([(".uname", parts.uname.as_bytes()), initramfs, kernel]);
    sections.extend(pcr_signature.as_ref().map(|text| (".pcrsig", text.as_bytes())));
    // os-release goes last: the boot manager skips images where it is unreadable, and therefore skips truncated images.
    sections.push(os_release);
    let mut plain = pe::append(parts.stub, &sections)?;
    // Machines of every release read only this much to find the manifest.
    let head = plain.get(..HEAD_BYTES).unwrap_or(&plain);
    ensure!(
        Manifest::read(head) != Err(NotAnImage::Truncated),
        "the image's manifest is too large for machines to read: add fewer modules and firmware files"
    );
    if parts.manifest.bios {
        bios::write_entry(&mut plain, parts.command_line)?;
    }
    match parts.signer {
        Some(signer) => signer.sign(&plain),
        None => Ok(plain),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_that_machines_cannot_read_is_rejected() {
        let stub = std::fs::read("/usr/lib/systemd/boot/efi/linuxx64.efi.stub").unwrap();
        let assemble_with = |name_bytes: usize| {
            let drivers = ["a".repeat(name_bytes)].into();
            assemble(&UkiSections {
                stub: &stub,
                manifest: &Manifest { drivers, bios: true, ..Manifest::default() },
                command_line: "quiet",
                os_release: "",
                uname: "6.12",
                kernel: b"kernel",
                initramfs: b"initramfs",
                signer: None,
            })
        };
        assemble_with(59 * 1024).expect("it fits");
        let error = assemble_with(60 * 1024).map(drop).expect_err("too large");
        assert!(error.to_string().contains("manifest is too large"), "{error}");
    }
}
