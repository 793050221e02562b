//! The files that an image takes from Debian's packages.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use podium_init::Architecture;
use podium_init::ext4::E2FSCK;

use super::BuildOptions;
use crate::deb::{self, Tree};
use crate::fetch::{Archive, Gone};
use crate::lock::{self, Lock, Role};
use crate::microcode::Microcode;
use crate::modules::Modules;
use crate::{GpuVendor, Hardware, Variant, bios};

pub(super) struct Inputs {
    pub(super) kernel: deb::Contents,
    pub(super) stub: Vec<u8>,
    pub(super) boot_manager: Vec<u8>,
    /// The BIOS boot loaders by path in the initramfs. Empty for arm64.
    pub(super) bios_loaders: Tree,
    pub(super) certificates: Vec<u8>,
    e2fsck: Vec<u8>,
    pub(super) microcode: Microcode,
    /// The packages with GPU firmware.
    graphics: BTreeMap<GpuVendor, Vec<u8>>,
    pub(super) used: Lock,
}

impl Inputs {
    pub(super) fn fetch(options: &BuildOptions, notes: &mut Vec<String>) -> Result<Self> {
        let variant = &options.variant;
        let architecture = variant.architecture;
        ensure!(
            variant.microcode.is_empty() || architecture == Architecture::Amd64,
            "--microcode is only for amd64: the firmware of an {architecture} machine updates its CPU"
        );
        let is_amd64_metal =
            architecture == Architecture::Amd64 && variant.hardware == Hardware::Metal;
        ensure!(
            variant.graphics.is_empty() || is_amd64_metal,
            "--graphics needs --hardware metal and amd64"
        );
        let lock = match &options.lock {
            Some(path) => read_lock(path).with_context(|| format!("reading {}", path.display()))?,
            None => Lock::parse(lock::BUILT_IN)?,
        };
        let archive = Archive::new(options.mirrors.clone(), &options.cache);
        let mut packages = PackageSource { options, lock, archive, used: Lock::default(), notes };
        let mut kernel_packages = match &variant.kernel {
            Some(version) => packages.fetch_backported_kernel(version)?,
            None => Vec::new(),
        };
        let boot =
            deb::files(&packages.fetch(Role::Boot)?, |path| path.contains("/boot/efi/"))?.files;
        let efi = architecture.efi_suffix().to_ascii_lowercase();
        let boot_file = |name: String| single_match(&boot, |path| path.ends_with(&name)).cloned();
        let e2fsck =
            deb::files(&packages.fetch(Role::Fsck)?, |path| path.ends_with("sbin/e2fsck.static"))?
                .files;
        if variant.kernel.is_none() {
            kernel_packages.push(packages.fetch(variant.hardware.kernel())?);
        }
        let mut microcode = Microcode::default();
        for vendor in &variant.microcode {
            microcode.add(*vendor, &packages.fetch(vendor.role())?)?;
        }
        let bios_loaders = match architecture {
            Architecture::Amd64 => bios::build_loaders(&packages.fetch(Role::Grub)?)?,
            Architecture::Arm64 => Tree::new(),
        };
        let mut graphics = BTreeMap::new();
        for vendor in &variant.graphics {
            graphics.insert(*vendor, packages.fetch(vendor.role())?);
        }
        Ok(Self {
            stub: boot_file(format!("/linux{efi}.efi.stub"))?,
            boot_manager: boot_file(format!("/systemd-boot{efi}.efi"))?,
            e2fsck: single_match(&e2fsck, |_| true)?.clone(),
            certificates: concatenate_certificates(&packages.fetch(Role::Certificates)?)?,
            kernel: extract_kernel(&kernel_packages, variant)?,
            bios_loaders,
            microcode,
            graphics,
            used: packages.used,
        })
    }

    /// Returns the files that go from the packages into the root file system.
    pub(super) fn list_root_files(&self, modules: &Modules) -> Result<Tree> {
        let mut files = self.microcode.files.clone();
        files.insert(E2FSCK.trim_start_matches('/').to_owned(), self.e2fsck.clone());
        files.extend(self.bios_loaders.clone());
        for (vendor, package) in &self.graphics {
            files.extend(vendor.extract_firmware(package, &modules.firmware)?);
        }
        Ok(files)
    }
}

/// Fetches the packages of one build, and records which were used.
struct PackageSource<'a> {
    options: &'a BuildOptions,
    lock: Lock,
    archive: Archive,
    used: Lock,
    notes: &'a mut Vec<String>,
}

impl PackageSource<'_> {
    /// Returns the locked package of a role, or the newest if that is gone and the options allow it.
    fn fetch(&mut self, role: Role) -> Result<Vec<u8>> {
        let role = role.on(self.options.variant.architecture);
        let locked = self.lock.input(role)?;
        let (input, bytes) = match self.archive.locked(role, locked) {
            Err(error) if self.options.allow_newer && error.is::<Gone>() => {
                let (newest, bytes) = self.archive.latest(role)?;
                self.notes.push(format!(
                    "{} {} is no longer in the Debian archive; built with {} {} instead",
                    locked.package, locked.version, newest.package, newest.version
                ));
                (newest, bytes)
            }
            result => (locked.clone(), result?),
        };
        self.used.inputs.insert(role, input);
        Ok(bytes)
    }

    fn fetch_backported_kernel(&mut self, version: &str) -> Result<Vec<Vec<u8>>> {
        let Variant { architecture, hardware, .. } = self.options.variant;
        let flavor = match hardware {
            Hardware::Cloud => format!("cloud-{architecture}"),
            Hardware::Metal => architecture.to_string(),
        };
        let backport = self.archive.fetch_backported_kernel(version, &flavor, architecture)?;
        if let Some(newest) = backport.superseded_by {
            self.notes.push(format!(
"warning: --kernel {version} gets no more security updates from Debian's backports, which have moved on to {newest}"
));
        }
        let mut packages = Vec::new();
        for (input, bytes) in backport.packages {
            self.notes.push(format!(
                "built with {} {}, which is not in the lock file",
                input.package, input.version
            ));
            self.used.inputs.entry(hardware.kernel().on(architecture)).or_insert(input);
            packages.push(bytes);
        }
        Ok(packages)
    }
}

/// Returns the release of the kernel at this path of a package, or `None` for another file.
pub(super) fn kernel_release(path: &str) -> Option<&str> {
    let beside_modules = || path.strip_prefix("usr/lib/modules/")?.strip_suffix("/vmlinuz");
    path.strip_prefix("boot/vmlinuz-").or_else(beside_modules)
}

fn extract_kernel(packages: &[Vec<u8>], variant: &Variant) -> Result<deb::Contents> {
    let endings = [".ko.xz", "/modules.builtin", "/modules.builtin.modinfo"];
    let is_needed = |path: &str| {
        kernel_release(path).is_some()
            || endings.iter().any(|ending| path.ends_with(ending))
            || variant.has_device_tree(path)
    };
    let mut kernel = deb::Contents::default();
    for package in packages {
        let contents = deb::files(package, is_needed)?;
        kernel.files.extend(contents.files);
        kernel.modified_seconds = kernel.modified_seconds.max(contents.modified_seconds);
    }
    Ok(kernel)
}

fn read_lock(path: &Path) -> Result<Lock> {
    let mut lock = Lock::parse(&fs::read_to_string(path)?)?;
    // Lock files of earlier releases lack these.
    let built_in = Lock::parse(lock::BUILT_IN)?;
    for role in [Role::Fsck, Role::Arm64Fsck, Role::IntelGraphics, Role::AmdGraphics, Role::Grub] {
        lock.inputs.entry(role).or_insert(built_in.input(role)?.clone());
    }
    Ok(lock)
}

/// Returns the contents of the only file whose path matches.
pub(super) fn single_match(tree: &Tree, is_match: impl Fn(&str) -> bool) -> Result<&Vec<u8>> {
    let mut matches = tree.iter().filter(|(path, _)| is_match(path));
    match (matches.next(), matches.next()) {
        (Some((_, bytes)), None) => Ok(bytes),
        (None, _) => bail!("a file that the image needs is not in its package"),
        (Some((first, _)), Some((second, _))) => {
            bail!("expected one matching file in the package, found both {first} and {second}")
        }
    }
}

/// Concatenates the Mozilla CA certificates in Debian's package, ordered by file name.
fn concatenate_certificates(package: &[u8]) -> Result<Vec<u8>> {
    let tree = deb::files(package, |path| {
        path.starts_with("usr/share/ca-certificates/mozilla/") && path.ends_with(".crt")
    })?
    .files;
    let mut bundle = Vec::new();
    for pem in tree.values() {
        bundle.extend_from_slice(pem);
        if !pem.ends_with(b"\n") {
            bundle.push(b'\n');
        }
    }
    Ok(bundle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernel_is_found_in_both_package_layouts() {
        assert_eq!(kernel_release("boot/vmlinuz-6.12.1-amd64"), Some("6.12.1-amd64"));
        assert_eq!(kernel_release("usr/lib/modules/7.3.8-amd64/vmlinuz"), Some("7.3.8-amd64"));
        assert_eq!(kernel_release("usr/lib/modules/7.3.8-amd64/config"), None);
    }
}
