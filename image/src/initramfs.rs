//! initramfs builder. The initramfs is the machine's entire root file system:
//!
//! - `/init`, `/node`, `/shim`, `/usr/sbin/e2fsck`: the only executables, except for the runtimes of
//!   [extensions](crate::extension)
//! - `/lib/modules/NAME.ko`, `/lib/modules/{pack,index,aliases}`: kernel modules (see [`crate::modules`])
//! - `/lib/podium/state.template`: the empty STATE file system (see [`crate::ext4_template`])
//! - `/lib/firmware/`: device firmware
//! - `/usr/share/doc/`: the licences of CPU microcode, if the image has any
//! - `/usr/sbin/modprobe`, `/sbin/poweroff`, `/sbin/reboot`: symlinks to `/init`, which the kernel runs
//! - `/etc/machine-id`, `/opt` and the like: see [`podium_init::host_files`]
//! - `/lib/podium/{small,medium,large}.template`: empty file systems for volumes
//! - `/lib/podium/esp.template`: an EFI system partition without an OS image, for the installer
//! - `/lib/podium/signer`: the public key, if the image is signed
//! - `/lib/podium/loader.efi`: the boot manager, for updating machines that have an older one
//! - `/lib/podium/grub/`: the BIOS boot loaders, for the installer and for ISOs
//! - `/etc/ssl/certs/ca-certificates.crt`: public CA certificates
//! - `/etc/os-release`, `/etc/podium-release`: names and versions; the latter includes the kernel release and build
//!   time
//! - `/etc/resolv.conf`: a symlink to `/run/podium/resolv.conf`, which `init` maintains
//! - `/dev /proc /sys /run /tmp /var /newroot`: mount points

use std::collections::BTreeMap;
use std::io::{self, Write};

use anyhow::Context as _;
use podium_init::host_files;

use crate::cpio::{self, Node, Tree};
use crate::modules::Modules;

/// Inputs of the initramfs.
#[derive(Clone, Copy, Debug)]
pub struct Contents<'a> {
    /// The PID 1 binary.
    pub init: &'a [u8],
    /// The node binary.
    pub node: &'a [u8],
    /// The pod shim binary.
    pub shim: &'a [u8],
    /// Kernel modules and their index.
    pub modules: &'a Modules,
    /// The STATE template.
    pub template: &'a [u8],
    /// Public CA certificates in PEM format.
    pub certificates: &'a [u8],
    /// systemd-boot.
    pub boot_manager: &'a [u8],
    /// Text of os-release(5).
    pub os_release: &'a str,
    /// Additional files by path. Parent directories are created.
    pub extra_files: &'a BTreeMap<String, Vec<u8>>,
}

const DIRECTORIES: &[&str] = &[
    "boot",
    "dev",
    "etc",
    "etc/selinux",
    "etc/ssl",
    "etc/ssl/certs",
    "lib",
    "lib/modules",
    "lib/podium",
    "newroot",
    "proc",
    "root",
    "run",
    "sbin",
    "sys",
    "tmp",
    "usr",
    "usr/lib",
    "usr/sbin",
    "usr/src",
    "var",
];

/// The UTC time zone in version 1 of TZif (RFC 8536): no transitions, one local time type, and its designation.
fn utc_zone() -> Vec<u8> {
    [&b"TZif"[..], &[0; 32], &1_u32.to_be_bytes(), &4_u32.to_be_bytes(), &[0; 6], b"UTC\0"].concat()
}

/// Adds a relative symlink, which also resolves in a pod that mounts the host's root.
fn add_symlink(tree: &mut Tree, path: &str, target: &str) {
    let to_root = "../".repeat(path.matches('/').count());
    tree.insert(path.to_owned(), Node::Link(to_root + target));
}

/// zstd compression level. The kernel decompresses all levels at the same speed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CompressionLevel {
    /// Takes about a second. For images that are booted once.
    Fast,
    /// Takes about 30 seconds and saves megabytes. For released images.
    Best,
}

/// The tree, without `/etc/podium-release`: that file contains a hash of all the others.
pub fn tree(contents: &Contents<'_>) -> Tree {
    let mut tree = Tree::new();
    for folder in DIRECTORIES {
        tree.insert(
            (*folder).to_owned(),
            Node::Folder(if *folder == "root" { 0o700 } else { 0o755 }),
        );
    }
    for (name, program) in
        [("init", contents.init), ("node", contents.node), ("shim", contents.shim)]
    {
        tree.insert(name.to_owned(), Node::File(0o755, program.to_vec()));
    }
    for path in contents.extra_files.keys() {
        for (folder, _) in path.match_indices('/').map(|(offset, _)| path.split_at(offset)) {
            tree.insert(folder.to_owned(), Node::Folder(0o755));
        }
    }
    // The kernel opens the console for PID 1 before devtmpfs is mounted.
    tree.insert("dev/console".to_owned(), Node::Device(0o600, 5, 1));
    tree.insert("dev/null".to_owned(), Node::Device(0o666, 1, 3));
    let mut add_file = |path: &str, bytes: &[u8]| {
        let is_e2fsck = podium_init::ext4::E2FSCK.strip_prefix('/') == Some(path);
        let mode = if is_e2fsck || crate::extension::is_executable(path) { 0o755 } else { 0o644 };
        tree.insert(path.to_owned(), Node::File(mode, bytes.to_vec()));
    };
    for (name, bytes) in &contents.modules.files {
        add_file(&format!("lib/modules/{name}.ko"), bytes);
    }
    let packed: Vec<&[u8]> = contents.modules.packed.values().map(Vec::as_slice).collect();
    add_file("lib/modules/pack", &packed.concat());
    add_file("lib/modules/aliases", contents.modules.aliases.as_bytes());
    contents.extra_files.iter().for_each(|(path, bytes)| add_file(path, bytes));
    add_file("lib/modules/index", contents.modules.index.as_bytes());
    add_file("lib/podium/state.template", contents.template);
    add_file("lib/podium/loader.efi", contents.boot_manager);
    add_file("etc/ssl/certs/ca-certificates.crt", contents.certificates);
    add_file("etc/os-release", contents.os_release.as_bytes());
    add_file("etc/hosts", b"127.0.0.1 localhost\n::1 localhost\n");
    add_file("etc/nsswitch.conf", b"hosts: files dns\n");
    add_file("etc/passwd", b"root:x:0:0:root:/root:/\n");
    add_file("etc/group", b"root:x:0:\n");
    add_file("etc/localtime", &utc_zone());
    add_file("etc/timezone", b"Etc/UTC\n");
    add_file("etc/hostname", b"");
    add_file("etc/machine-id", b"");
    for path in host_files::WRITABLE {
        add_symlink(&mut tree, path, &format!("{}/{path}", host_files::WRITABLE_ROOT));
    }
    add_symlink(&mut tree, "usr/lib/modules", "lib/modules");
    add_symlink(&mut tree, "usr/lib/os-release", "etc/os-release");
    for helper in ["sbin/poweroff", "sbin/reboot", "usr/sbin/modprobe"] {
        add_symlink(&mut tree, helper, "init");
    }
    tree.insert("etc/resolv.conf".to_owned(), Node::Link("/run/podium/resolv.conf".to_owned()));
    tree
}

/// Serializes the tree as a zstd-compressed cpio archive.
///
/// # Errors
/// In practice the compressor fails only when out of memory.
pub fn pack(tree: &Tree, compression: CompressionLevel) -> io::Result<Vec<u8>> {
    let archive = cpio::write(tree);
    let level = match compression {
        CompressionLevel::Fast => 3,
        CompressionLevel::Best => 19,
    };
    let mut encoder = zstd::Encoder::new(Vec::new(), level)?;
    encoder.include_checksum(false)?;
    encoder.set_pledged_src_size(u64::try_from(archive.len()).ok())?;
    encoder.write_all(&archive)?;
    encoder.finish()
}

/// The inverse of [`pack`]. Skips early microcode.
///
/// # Errors
/// Fails if the data is not an initramfs of a built image.
pub fn unpack(initramfs: &[u8]) -> anyhow::Result<Tree> {
    let archive =
        zstd::decode_all(cpio::skip(initramfs)?).context("decompressing the initramfs")?;
    Ok(cpio::read(&archive)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initramfs_has_three_executables_and_no_shell() {
        let modules =
            Modules { files: [("overlay".to_owned(), vec![1])].into(), ..Modules::default() };
        let tree = tree(&Contents {
            init: b"i",
            node: b"n",
            shim: b"s",
            modules: &modules,
            template: b"t",
            certificates: b"c",
            boot_manager: b"b",
            os_release: "",
            extra_files: &BTreeMap::new(),
        });
        let executables: Vec<&str> = tree
            .iter()
            .filter(|(_, node)| matches!(node, Node::File(mode, _) if mode & 0o111 != 0))
            .map(|(path, _)| path.as_str())
            .collect();
        assert_eq!(executables, ["init", "node", "shim"]);
        // PID 1 takes this entry as proof that the kernel has unpacked all others.
        assert_eq!(tree.keys().next_back().unwrap(), "var");
        for path in tree.keys() {
            if let Some((folder, _)) = path.rsplit_once('/') {
                assert!(matches!(tree.get(folder), Some(Node::Folder(_))), "{folder} is missing");
            }
        }
    }
}
