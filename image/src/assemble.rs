//! OS image build pipeline: from locked packages and static binaries to the UKI and the disk image.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use podium_init::os_image::{Manifest, OsVersion, STORE_LEVEL};
use podium_init::{config, sealing};

use crate::built_image::PACKAGES;
use crate::bytes::sha256_hex;
use crate::cpio::{self, Node};
use crate::deb::{self, Tree};
use crate::extension::Extensions;
use crate::fetch::{self, FetchError};
use crate::initramfs::{self, CompressionLevel, Contents};
use crate::lock::{Lock, Role};
use crate::os_release::{build_id, os_release, podium_release};
use crate::secure_boot::Signer;
use crate::{Variant, disk, ext4_template, modules, uki};

/// Debian architecture name.
const ARCHITECTURE: &str = "amd64";

/// Inputs and output location of a build.
#[derive(Clone, Debug)]
pub struct BuildOptions {
    /// Directory with the static binaries `init`, `node` and `shim`.
    pub programs: PathBuf,
    /// Path of the package lock file.
    pub lock: PathBuf,
    /// Directory that caches verified packages between builds.
    pub cache: PathBuf,
    /// Output directory, created if missing.
    pub out: PathBuf,
    /// Image version, such as `0.1.0`.
    pub version: String,
    /// Use the newest package if the locked version is no longer in the Debian archive. Such a build records the difference in
    /// [`Artifacts::notes`] and is not reproducible from the lock file.
    pub allow_newer: bool,
    /// Target hardware, additional drivers and signing options.
    pub variant: Variant,
}

/// Output files of a build.
#[derive(Clone, Debug)]
pub struct Artifacts {
    /// `podium-VERSION.efi`.
    pub uki: PathBuf,
    /// `vmlinuz`, for booting without firmware.
    pub kernel: PathBuf,
    /// `initramfs.zst`, for booting without firmware.
    pub initramfs: PathBuf,
    /// `podium-VERSION.raw`, sparse.
    pub disk: PathBuf,
    /// The kernel command line embedded in the UKI. Pass it when booting the kernel and initramfs directly.
    pub cmdline: String,
    /// Warnings for the user about inputs that differ from the lock file.
    pub notes: Vec<String>,
}

/// Builds the image. The same inputs produce byte-identical output.
///
/// # Errors
/// Fails if a binary is missing or not static, a file cannot be written, or a package cannot be fetched. Callers can downcast the last case
/// to [`FetchError`].
pub fn build(options: &BuildOptions) -> Result<Artifacts> {
    let version: OsVersion = options.version.parse()?;
    let text = fs::read_to_string(&options.lock)
        .with_context(|| format!("reading {}", options.lock.display()))?;
    let mut lock =
        Lock::parse(&text).with_context(|| format!("reading {}", options.lock.display()))?;
    fs::create_dir_all(&options.out)
        .with_context(|| format!("creating {}", options.out.display()))?;
    let mut notes = Vec::new();
    let variant = &options.variant;
    let (signer, command_line) = (variant.signer.as_ref(), variant.command_line()?);
    let kernel_package = input(options, &mut lock, variant.hardware.kernel(), &mut notes)?;
    let boot_package = input(options, &mut lock, Role::Boot, &mut notes)?;
    let certificate_package = input(options, &mut lock, Role::Certificates, &mut notes)?;
    check_mke2fs(options, &lock, &mut notes)?;
    fs::write(options.out.join(PACKAGES), lock.to_string()).context(PACKAGES)?;

    let kernel_contents = deb::files(&kernel_package, |path| {
        path.starts_with("boot/vmlinuz-")
            || path.ends_with(".ko.xz")
            || path.ends_with("/modules.builtin")
    })?;
    let kernel_tree = &kernel_contents.files;
    let (kernel_path, kernel) =
        single_match(kernel_tree, |path| path.starts_with("boot/vmlinuz-"))?;
    let uname = kernel_path.trim_start_matches("boot/vmlinuz-");
    let boot_tree = deb::files(&boot_package, |path| path.contains("/boot/efi/"))?.files;
    let (_, stub) = single_match(&boot_tree, |path| path.ends_with("/linuxx64.efi.stub"))?;
    let (_, boot_manager) =
        single_match(&boot_tree, |path| path.ends_with("/systemd-bootx64.efi"))?;
    let boot_manager = &signer.map_or(Ok(boot_manager.clone()), |it| it.sign(boot_manager))?;
    let keys = signer.map(Signer::enrolment).transpose()?.unwrap_or_default();
    let enrolment = disk::enrolment_files(&keys, variant.enrols);

    let built = kernel_contents.modified_seconds;
    let os_release = os_release(version, built);
    let built_in =
        modules::built_in(single_match(kernel_tree, |it| it.ends_with("/modules.builtin"))?.1);
    let extensions = Extensions::read(&variant.extensions, uname)?;
    let modules = select_modules(kernel_tree.clone(), variant, &extensions, &built_in)?;
    let mut tree = initramfs::tree(&Contents {
        init: &read_static_binary(options, "init")?,
        node: &read_static_binary(options, "node")?,
        shim: &read_static_binary(options, "shim")?,
        modules: &modules,
        template: &ext4_template::make(&options.out)?,
        certificates: &certificates(&certificate_package)?,
        boot_manager,
        os_release: &os_release,
        extra_files: &extra_files(options, boot_manager, &enrolment, extensions.files)?,
    });
    let build = build_id(&[stub, kernel, command_line.as_bytes(), &cpio::write(&tree)]);
    let release = podium_release(version, build, uname, built);
    tree.insert("etc/podium-release".to_owned(), Node::File(0o644, release.into_bytes()));
    let initramfs =
        initramfs::pack(&tree, CompressionLevel::Best).context("compressing the initramfs")?;
    let drivers = modules.files.keys().chain(modules.packed.keys()).cloned().chain(built_in);
    let uki = uki::assemble(&uki::UkiSections {
        stub,
        manifest: &Manifest {
            version,
            build: Some(build),
            architecture: ARCHITECTURE.to_owned(),
            config: config::LEVEL,
            store: STORE_LEVEL,
            drivers: drivers.collect(),
            ..Manifest::default()
        },
        command_line: &command_line,
        os_release: &os_release,
        uname,
        kernel,
        initramfs: &initramfs,
        signer,
    })?;

    let artifacts = Artifacts {
        uki: options.out.join(format!("podium-{version}.efi")),
        kernel: options.out.join("vmlinuz"),
        initramfs: options.out.join("initramfs.zst"),
        disk: options.out.join(format!("podium-{version}.raw")),
        cmdline: command_line,
        notes,
    };
    for (path, bytes) in
        [(&artifacts.uki, &uki), (&artifacts.kernel, kernel), (&artifacts.initramfs, &initramfs)]
    {
        fs::write(path, bytes).with_context(|| format!("writing {}", path.display()))?;
    }
    let mut files = disk::esp_files(podium_init::Architecture::Amd64, version, &uki, boot_manager);
    files.extend(enrolment);
    disk::write(&artifacts.disk, &files, variant.esp_bytes())?;
    Ok(artifacts)
}

fn select_modules(
    mut package: Tree,
    variant: &Variant,
    extensions: &Extensions,
    built_in: &[String],
) -> Result<modules::Modules> {
    package.extend(extensions.module_files.clone());
    let mut wanted = modules::list(variant.hardware, &variant.modules, built_in);
    wanted.extend(modules::on_demand(package.keys()));
    let added = extensions.modules.iter().filter(|it| !built_in.contains(&modules::canonical(it)));
    let when = modules::LoadStage::OnDemand;
    wanted.extend(added.map(|name| modules::ModuleSpec { name, when, reason: "an extension" }));
    Ok(modules::select(&package, &wanted, variant.hardware)?)
}

/// Returns the remaining root file system files by path: file system templates and variant-specific files.
fn extra_files(
    options: &BuildOptions,
    boot_manager: &[u8],
    enrolment: &disk::EspFiles<'_>,
    mut files: Tree,
) -> Result<BTreeMap<String, Vec<u8>>> {
    let variant = &options.variant;
    let firmware = variant.firmware_files()?.into_iter();
    files.extend(firmware.map(|(name, bytes)| (format!("lib/firmware/{name}"), bytes)));
    let architecture = podium_init::Architecture::Amd64;
    files.extend(disk::esp_templates(architecture, boot_manager, enrolment, variant.esp_bytes())?);
    for volume in podium_init::ext4::VOLUMES {
        let template = ext4_template::make_volume(&options.out, volume)?;
        files.insert(format!("lib/podium/{}", volume.name), template);
    }
    if let Some(signer) = &variant.signer {
        files.insert(sealing::SIGNER.trim_start_matches('/').to_owned(), signer.modulus()?);
    }
    Ok(files)
}

/// Updates the lock file to the newest packages in the configured apt archive.
///
/// # Errors
/// Fails with [`FetchError`], or if the lock file cannot be written.
pub fn pin(lock: &Path, cache: &Path) -> Result<Lock> {
    let mut renewed = Lock::default();
    for role in Role::ALL {
        renewed.inputs.insert(role, fetch::latest(role, cache)?);
    }
    fs::write(lock, renewed.to_string()).with_context(|| format!("writing {}", lock.display()))?;
    Ok(renewed)
}

/// Fetches a locked package. If it is no longer available and newer inputs are allowed, fetches the newest version and updates `lock`.
fn input(
    options: &BuildOptions,
    lock: &mut Lock,
    role: Role,
    notes: &mut Vec<String>,
) -> Result<Vec<u8>> {
    let locked = lock.input(role)?;
    let gone = match fetch::locked(role, locked, &options.cache) {
        Ok(bytes) => return Ok(bytes),
        Err(gone @ FetchError::Gone { .. }) if options.allow_newer => gone,
        Err(error) => return Err(error.into()),
    };
    let newest = fetch::latest(role, &options.cache).with_context(|| gone.to_string())?;
    notes.push(format!(
        "{} {} is no longer in the Debian archive; built with {} {} instead",
        locked.package, locked.version, newest.package, newest.version
    ));
    let bytes = fetch::locked(role, &newest, &options.cache)?;
    lock.inputs.insert(role, newest);
    Ok(bytes)
}

fn check_mke2fs(options: &BuildOptions, lock: &Lock, notes: &mut Vec<String>) -> Result<()> {
    match fetch::check_tool(lock.input(Role::Mke2fs)?) {
        Ok(()) => Ok(()),
        Err(FetchError::Tool { package, found, locked }) if options.allow_newer => {
            notes.push(format!("built with {package} {found} instead of {locked}"));
            Ok(())
        }
        Err(error) => Err(error.into()),
    }
}

/// Reads a binary and checks that it is statically linked, because the image has no dynamic linker.
fn read_static_binary(options: &BuildOptions, name: &str) -> Result<Vec<u8>> {
    let path = options.programs.join(name);
    let bytes =
        fs::read(&path).with_context(|| format!("reading the binary {}", path.display()))?;
    if crate::elf::section(&bytes, ".interp").is_ok() {
        bail!("{} needs a dynamic linker; the image has none", path.display());
    }
    Ok(bytes)
}

fn single_match(tree: &Tree, wanted: impl Fn(&str) -> bool) -> Result<(&str, &Vec<u8>)> {
    let mut found = tree.iter().filter(|(path, _)| wanted(path));
    match (found.next(), found.next()) {
        (Some((path, bytes)), None) => Ok((path, bytes)),
        (None, _) => bail!("a file that the image needs is not in its package"),
        (Some((first, _)), Some((second, _))) => {
            bail!("expected one matching file in the package, found both {first} and {second}")
        }
    }
}

/// Concatenates the Mozilla CA certificates in Debian's package, ordered by file name.
fn certificates(package: &[u8]) -> Result<Vec<u8>> {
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

/// Returns a file's SHA-256 digest as printed in the build summary.
pub fn checksum(path: &Path) -> Result<String> {
    Ok(sha256_hex(&fs::read(path).with_context(|| format!("reading {}", path.display()))?))
}
