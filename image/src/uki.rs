//! The unified kernel image: systemd's EFI stub with the kernel, its command line and the initramfs as PE sections
//! (the UAPI group's "Unified Kernel Image" specification).

use std::collections::BTreeMap;

use podium_init::os_image::{Manifest, SECTION};
use sha2::{Digest as _, Sha256};

use crate::pe;
use crate::secure_boot::Signer;

/// The command line that every boot of the image uses.
///
/// - `console=`: the last one is `/dev/console`; servers and virtual machines have a serial port, people a screen.
/// - `quiet`: PID 1 speaks for itself; warnings still show.
/// - `cryptomgr.notests=1`: half a second of self-tests under emulation, of algorithms that Debian tested.
/// - `no_timer_check`: the kernel's search for timers that are wired wrongly, as before 2005, gives up on an emulated machine
///   whose host is busy, and then does not boot.
/// - `printk.devkmsg=on`: what our programs say goes into the kernel's log, and none of it is left out for being much.
/// - `panic=10`: a kernel that panics tries again, after it could be read.
pub const CMDLINE: &str = "console=tty0 console=ttyS0,115200 quiet cryptomgr.notests=1 no_timer_check printk.devkmsg=on panic=10 rdinit=/init";

/// The parts of a UKI.
#[derive(Clone, Copy, Debug)]
pub struct UkiSections<'a> {
    /// systemd's `linuxx64.efi.stub`.
    pub stub: &'a [u8],
    /// What the image says of itself; the digests of its contents are added.
    pub manifest: &'a Manifest,
    /// Usually [`CMDLINE`].
    pub command_line: &'a str,
    /// Text of os-release(5), which names the menu entry.
    pub os_release: &'a str,
    /// The kernel's release.
    pub uname: &'a str,
    /// The kernel.
    pub kernel: &'a [u8],
    /// The compressed initramfs.
    pub initramfs: &'a [u8],
    /// Who signs it, for firmware and for TPMs.
    pub signer: Option<&'a Signer>,
}

/// The EFI file.
///
/// # Errors
/// The stub has no room for the sections, or it cannot be signed.
pub fn assemble(parts: &UkiSections<'_>) -> anyhow::Result<Vec<u8>> {
    let digest = |bytes: &[u8]| -> [u8; 32] { Sha256::digest(bytes).into() };
    let contents = BTreeMap::from([
        (".initrd".to_owned(), digest(parts.initramfs)),
        (".linux".to_owned(), digest(parts.kernel)),
    ]);
    let manifest = Manifest { contents, ..parts.manifest.clone() }.to_text();
    let (kernel, initramfs) = ((".linux", parts.kernel), (".initrd", parts.initramfs));
    let command_line = (".cmdline", parts.command_line.as_bytes());
    let os_release = (".osrel", parts.os_release.as_bytes());
    // What the stub measures, in its order.
    let vouched = parts.signer.map(|it| it.vouch(&[kernel, os_release, command_line, initramfs]));
    let vouched = vouched.transpose()?;
    // First: whoever is offered an image reads its beginning only.
    let mut sections = vec![(SECTION, manifest.as_bytes()), command_line];
    sections.extend([(".uname", parts.uname.as_bytes()), initramfs, kernel]);
    sections.extend(vouched.as_ref().map(|text| (".pcrsig", text.as_bytes())));
    // Last: the boot manager passes by an image in which it cannot read this, and so one that is cut off.
    sections.push(os_release);
    let plain = pe::append(parts.stub, &sections)?;
    match parts.signer {
        Some(signer) => signer.sign(&plain),
        None => Ok(plain),
    }
}
