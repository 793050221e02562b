//! OS image build pipeline: from locked packages and static binaries to the UKI and the disk image.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use podium_init::os_image::{Manifest, OsVersion, STORE_LEVEL};
use podium_init::slots::grub;
use podium_init::{config, sealing};

use crate::built_image::PACKAGES;
use crate::bytes::sha256_hex;
use crate::cpio::{self, Node};
use crate::deb::Tree;
use crate::extension::Extensions;
use crate::fetch::Mirrors;
use crate::initramfs::{self, CompressionLevel, Contents};
use crate::os_release::{build_id, os_release, podium_release};
use crate::secure_boot::Signer;
use crate::variant::device_tree_name;
use crate::{Variant, bios, disk, elf, file_systems, firmware, modules, uki};

mod inputs;
mod record;

use inputs::{Inputs, kernel_release, single_match};

/// Inputs and output location of a build.
#[derive(Clone, Debug)]
pub struct BuildOptions {
    /// Directory with the static binaries `init`, `node` and `shim`.
    pub programs: PathBuf,
    /// Path of the package lock file. The default is [`crate::lock::BUILT_IN`].
    pub lock: Option<PathBuf>,
    /// Where packages are downloaded from.
    pub mirrors: Mirrors,
    /// Directory that caches verified packages between builds.
    pub cache: PathBuf,
    /// Output directory, created if missing.
    pub out: PathBuf,
    /// Image version, such as `0.1.0`.
    pub version: String,
    /// Use the newest package if the locked version is no longer in the Debian archive. Such a build records the
    /// difference in [`Artifacts::notes`] and is not reproducible from the lock file.
    pub allow_newer: bool,
    pub compression: CompressionLevel,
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
    /// Warnings for the user about inputs that differ from the lock file, and about missing firmware.
    pub notes: Vec<String>,
}

impl Artifacts {
    fn in_directory(out: &Path, version: OsVersion, cmdline: String, notes: Vec<String>) -> Self {
        Self {
            uki: out.join(format!("podium-{version}.efi")),
            kernel: out.join("vmlinuz"),
            initramfs: out.join("initramfs.zst"),
            disk: out.join(format!("podium-{version}.raw")),
            cmdline,
            notes,
        }
    }
}

/// Builds the image. The same inputs produce byte-identical output.
///
/// # Errors
/// Fails if a binary is missing, not static or for another architecture, a file cannot be written, or a package cannot
/// be fetched.
pub fn build(options: &BuildOptions) -> Result<Artifacts> {
    let version: OsVersion = options.version.parse()?;
    let variant = &options.variant;
    let signer = variant.signer.as_ref();
    let mut command_line = variant.command_line(/* has_own_modules */ false)?;
    let [init, node, shim] = ["init", "node", "shim"].map(|name| read_static_binary(options, name));
    let (init, node, shim) = (&init?, &node?, &shim?);
    let mut notes = Vec::new();
    let inputs = Inputs::fetch(options, &mut notes)?;
    let stub = &inputs.stub;
    let kernel_tree = &inputs.kernel.files;
    let mut kernels =
        kernel_tree.iter().filter_map(|(path, bytes)| Some((kernel_release(path)?, bytes)));
    let (uname, kernel) = kernels.next().context("the kernel's packages have no vmlinuz")?;

    // The contents of the EFI system partition (ESP), except the UKI.
    let signed_boot_manager = signer.map(|signer| signer.sign(&inputs.boot_manager)).transpose()?;
    let boot_manager = signed_boot_manager.as_ref().unwrap_or(&inputs.boot_manager);
    let keys = signer.map(Signer::enrolment).transpose()?.unwrap_or_default();
    let mut esp_additions = disk::enrolment_files(&keys, variant.enrols);
    esp_additions.extend(device_trees(kernel_tree));
    let bios_loader = inputs.bios_loaders.get(grub::DISK_LOADER.trim_start_matches('/'));
    let grub_files = if bios_loader.is_some() { bios::list_esp_files() } else { Tree::new() };
    esp_additions.extend(grub_files.iter().map(|(path, bytes)| (path.clone(), bytes.as_slice())));

    let built_seconds = inputs.kernel.modified_seconds;
    let os_release = os_release(version, built_seconds);
    let built_in =
        modules::built_in(single_match(kernel_tree, |path| path.ends_with("/modules.builtin"))?);
    let extensions = Extensions::read(&variant.extensions, uname, variant.architecture)?;
    if !extensions.module_files.is_empty() && !variant.no_lockdown {
        command_line = variant.command_line(/* has_own_modules */ true)?;
        notes.push("kernel lockdown and module signature checks are off, because an extension has moduleFiles".to_owned());
    }
    let modules = select_modules(kernel_tree.clone(), variant, &extensions, &built_in, &mut notes)?;

    // The initramfs, which is the root file system.
    let mut files = extensions.files;
    files.extend(inputs.list_root_files(&modules)?);
    files.extend(variant_files(variant, &modules, &mut notes)?);
    let mut templates = file_systems::templates()?;
    let state_template = &templates.remove(file_systems::STATE).context("no STATE template")?;
    files.extend(templates.into_iter().map(|(name, bytes)| (format!("lib/podium/{name}"), bytes)));
    let esp_bytes = variant.esp_bytes();
    files.extend(disk::esp_templates(
        variant.architecture,
        boot_manager,
        &esp_additions,
        esp_bytes,
    )?);
    let mut tree = initramfs::tree(&Contents {
        init,
        node,
        shim,
        modules: &modules,
        template: state_template,
        certificates: &inputs.certificates,
        boot_manager,
        os_release: &os_release,
        extra_files: &files,
    });
    let mut initramfs = inputs.microcode.archive();
    // `/etc/podium-release` contains the build ID, a hash of everything else, so it is added last.
    let build = build_id(&[stub, kernel, command_line.as_bytes(), &initramfs, &cpio::write(&tree)]);
    let release = podium_release(version, build, uname, built_seconds);
    tree.insert("etc/podium-release".to_owned(), Node::File(0o644, release.into_bytes()));
    initramfs
        .extend(initramfs::pack(&tree, options.compression).context("compressing the initramfs")?);

    // The unified kernel image (UKI).
    let drivers = modules.files.keys().chain(modules.packed.keys()).cloned().chain(built_in);
    let uki = uki::assemble(&uki::UkiSections {
        stub,
        manifest: &Manifest {
            version,
            build: Some(build),
            architecture: variant.architecture.name().to_owned(),
            config: config::LEVEL,
            store: STORE_LEVEL,
            drivers: drivers.collect(),
            bios: bios_loader.is_some(),
            record: Some(record::describe(variant, &files, &modules.firmware)?),
            ..Manifest::default()
        },
        command_line: &command_line,
        os_release: &os_release,
        uname,
        kernel,
        initramfs: &initramfs,
        signer,
    })?;

    let artifacts = Artifacts::in_directory(&options.out, version, command_line, notes);
    let outputs: [(&Path, &[u8]); 4] = [
        (&artifacts.uki, &uki),
        (&artifacts.kernel, kernel),
        (&artifacts.initramfs, &initramfs),
        (&options.out.join(PACKAGES), &inputs.used.to_string().into_bytes()),
    ];
    write_files(&options.out, &outputs)?;
    let mut files = disk::esp_files(variant.architecture, version, &uki, boot_manager);
    files.extend(esp_additions);
    disk::write(&artifacts.disk, &files, esp_bytes)?;
    if let Some(loader) = bios_loader {
        disk::add_bios_loader(&artifacts.disk, loader)?;
    }
    Ok(artifacts)
}

/// Creates `directory`, and writes files into it.
fn write_files(directory: &Path, files: &[(&Path, &[u8])]) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("creating {}", directory.display()))?;
    for (path, bytes) in files {
        fs::write(path, bytes).with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

/// Selects the image's kernel modules from the kernel `package` and the extensions. Adds a note for each listed module
/// that a kernel chosen with `--kernel` lacks.
fn select_modules(
    mut package: Tree,
    variant: &Variant,
    extensions: &Extensions,
    built_in: &[String],
    notes: &mut Vec<String>,
) -> Result<modules::Modules> {
    package.extend(extensions.module_files.clone());
    let mut wanted = modules::list(variant, built_in);
    if variant.kernel.is_some() {
        // The lists are written for the locked kernel. Later ones merge and drop modules.
        let names: Vec<String> = package
            .keys()
            .filter_map(|path| path.rsplit('/').next()?.strip_suffix(".ko.xz"))
            .map(modules::canonical)
            .collect();
        let absent = wanted.extract_if(.., |module| {
            let is_available = names.contains(&modules::canonical(module.name));
            // A module that the user requested stays in the list, so that its absence is an error.
            let is_requested = variant.modules.iter().any(|name| name == module.name);
            !is_available && !is_requested
        });
        notes.extend(absent.map(|module| {
            format!("this kernel has no module {} ({})", module.name, module.reason)
        }));
    }
    wanted.extend(modules::on_demand(package.keys()));
    let added =
        extensions.modules.iter().filter(|name| !built_in.contains(&modules::canonical(name)));
    let when = modules::LoadStage::OnDemand;
    wanted.extend(added.map(|name| modules::ModuleSpec { name, when, reason: "an extension" }));
    Ok(modules::select(&package, &wanted, variant)?)
}

/// Returns the variant's device firmware and public key by their path in the root file system.
fn variant_files(
    variant: &Variant,
    modules: &modules::Modules,
    notes: &mut Vec<String>,
) -> Result<Tree> {
    let mut files = Tree::new();
    if let Some(directory) = &variant.firmware {
        let selected = firmware::select(directory, &modules.firmware, notes)?.into_iter();
        files.extend(selected.map(|(name, bytes)| (format!("lib/firmware/{name}"), bytes)));
    }
    if let Some(signer) = &variant.signer {
        files.insert(sealing::SIGNER.trim_start_matches('/').to_owned(), signer.modulus()?);
    }
    Ok(files)
}

/// Returns the device trees by their path on the EFI system partition, where U-Boot looks for them.
fn device_trees(kernel: &Tree) -> impl Iterator<Item = (String, &[u8])> {
    kernel.iter().filter_map(|(path, bytes)| {
        Some((format!("dtb/{}", device_tree_name(path)?), bytes.as_slice()))
    })
}

/// Reads a binary and checks that the image can run it: the image has no dynamic linker.
fn read_static_binary(options: &BuildOptions, name: &str) -> Result<Vec<u8>> {
    let path = options.programs.join(name);
    let bytes =
        fs::read(&path).with_context(|| format!("reading the binary {}", path.display()))?;
    let architecture = options.variant.architecture;
    if let Err(error) = elf::check_architecture(&bytes, architecture) {
        let target = architecture.rust_target();
        bail!(
            "{}: {error}; pass --programs with binaries for {target}, or another --arch",
            path.display()
        );
    }
    if elf::section(&bytes, ".interp").is_ok() {
        bail!("{} needs a dynamic linker; the image has none", path.display());
    }
    Ok(bytes)
}

/// Returns a file's SHA-256 digest as printed in the build summary.
pub fn checksum(path: &Path) -> Result<String> {
    Ok(sha256_hex(&fs::read(path).with_context(|| format!("reading {}", path.display()))?))
}
