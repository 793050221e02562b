//! Release builder: writes all distributed artifacts, checksums and signatures to one directory.
//! docs/internals/releases.md lists the files.
//!
//! The same images, binaries, packages, commit and key produce the same bytes. This module neither compiles nor uploads anything.

mod artifact;
mod debian_package;
mod formats;
mod git_history;
mod notices;
mod sbom;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use podium_init::Architecture;
use podium_init::os_image::Manifest;
use serde_json::json;

use crate::built_image::{BuiltImage, PACKAGES, create_dir_atomically};
use crate::bytes::{sha256_hex, u16_le};
use crate::lock::Lock;
use crate::sign::SigningKey;
use crate::{Hardware, checksums, derive, host_tools};
use debian_package::Package;
use git_history::Commit;
use notices::{NOTICES, SOURCES};
use sbom::{Component, Components, Origin};

/// File name of the archived image directory in the Debian package.
pub const IMAGE_ARCHIVE: &str = "image.tar.zst";
/// The same for the bare-metal image, from which the CLI writes installers.
pub const METAL_IMAGE_ARCHIVE: &str = "image-metal.tar.zst";

/// The directory in a released image directory that has `ARCHITECTURE/NAME.deb` for each [`RegistryPackage`].
pub const REGISTRY_PACKAGES: &str = "registry-packages";

/// A Debian package that the registry of local clusters needs.
#[derive(Debug)]
pub struct RegistryPackage {
    pub name: String,
    pub version: String,
    pub architecture: Architecture,
    /// An SPDX expression.
    pub licence: &'static str,
    pub content: Vec<u8>,
}

/// Returns the part of an image's file names that gives its architecture.
pub fn architecture_suffix(architecture: Architecture) -> &'static str {
    match architecture {
        Architecture::Amd64 => "",
        Architecture::Arm64 => "-arm64",
    }
}

/// Inputs of a release.
#[derive(Debug)]
pub struct Options {
    /// The checkout that the images and binaries were built from.
    pub project: PathBuf,
    /// Release version, such as `0.1.0`. Every image must have this version.
    pub version: String,
    /// At most one for each [`Hardware`] and architecture.
    pub images: Vec<BuiltImage>,
    /// The `podium` executables, at most one for each architecture.
    pub clis: Vec<PathBuf>,
    /// A directory laid out like `/usr/local`, with the CLI's licence, man pages and shell completions.
    pub support_files: PathBuf,
    /// They go into the image directories for virtual machines.
    pub registry_packages: Vec<RegistryPackage>,
    pub key: SigningKey,
    /// True if the signing key is ephemeral, which the key's file name then indicates.
    pub is_ephemeral_key: bool,
    /// Base URL at which the release will be published. If set, an upgrade channel file is generated.
    pub url: Option<String>,
    /// Where to ask for the source code of the GPL and LGPL parts. Without it, the release has no written offer.
    pub source_contact: Option<String>,
}

/// One image of the release.
struct OsImage<'a> {
    built: &'a BuiltImage,
    hardware: Hardware,
    architecture: Architecture,
    /// Such as `0.1.0`, `0.1.0-metal` or `0.1.0-metal-arm64`.
    tag: String,
    uki: Vec<u8>,
    /// `sha256:…`
    digest: String,
    signature: String,
    packages: Lock,
    registry_packages: Vec<&'a RegistryPackage>,
}

/// Writes the release to the new directory `out` and returns the contents of its `SHA256SUMS`.
///
/// # Errors
/// Fails if the directory exists, an image has a different version, or a host tool is missing or fails.
pub fn release(options: &Options, out: &Path) -> anyhow::Result<String> {
    let Options { project, version, key, .. } = options;
    let images = options.images.iter().map(|built| OsImage::read(built, options));
    let images = images.collect::<anyhow::Result<Vec<_>>>()?;
    let tags: BTreeSet<&str> = images.iter().map(|image| image.tag.as_str()).collect();
    ensure!(tags.len() == images.len(), "two images are for the same hardware and architecture");
    let clis = by_architecture(&options.clis)?;
    let commit = Commit::read_head(project)?;
    let architectures: BTreeSet<Architecture> =
        images.iter().map(|image| image.architecture).chain(clis.keys().copied()).collect();
    let mut components = BTreeMap::new();
    for architecture in architectures {
        components.insert(architecture, Components::collect(project, architecture)?);
    }
    let all_components = list_components(&components, &images);
    let targets: Vec<&str> =
        components.keys().map(|architecture| architecture.rust_target()).collect();
    let notices = notices::format_notices(project, &targets, &all_components)?;
    let sources = notices::format_sources(
        &all_components,
        &commit.revision,
        options.source_contact.as_deref(),
    );
    create_dir_atomically(out, |out| {
        fs::write(out.join(NOTICES), &notices)?;
        fs::write(out.join(SOURCES), &sources)?;
        fs::copy(project.join("CHANGELOG.md"), out.join("CHANGELOG.md"))
            .context("copy CHANGELOG.md")?;
        for image in &images {
            let metal = find_image(&images, Hardware::Metal, image.architecture);
            formats::write(image, metal.unwrap_or(image), out)?;
            let sbom = components[&image.architecture].image_sbom(image, &commit)?;
            fs::write(image.file(out, ".cdx.json"), sbom)?;
        }
        if let Some(url) = &options.url {
            write_channels(&images, version, url, out)?;
        }
        for (architecture, cli) in &clis {
            write_cli(
                cli,
                *architecture,
                &components[architecture],
                &images,
                &commit,
                options,
                out,
            )?;
        }
        artifact::write(&images, version, &commit, &out.join(format!("podium-{version}.oci.tar")))?;
        let public = if options.is_ephemeral_key { "THROW-AWAY-KEY.pub" } else { "release.pub" };
        fs::write(out.join(public), key.public_pem())?;
        let text = checksums::write(out)?;
        fs::write(out.join("SHA256SUMS.sig"), key.sign_checksums(&text))?;
        Ok(text)
    })
}

/// Writes the CLI's archive and SBOM for one architecture, and its Debian package if that has a cloud image.
fn write_cli(
    cli: &Path,
    architecture: Architecture,
    components: &Components,
    images: &[OsImage<'_>],
    commit: &Commit,
    options: &Options,
    out: &Path,
) -> anyhow::Result<()> {
    let version = &options.version;
    let name = format!("podium-{version}-linux-{architecture}");
    let programs = install(cli, options, out)?;
    let sbom = out.join(format!("{name}.cdx.json"));
    formats::pack(programs.path(), &out.join(format!("{name}.tar.gz")))?;
    fs::write(&sbom, components.command_line_sbom(commit)?)?;
    if let Some(image) = find_image(images, Hardware::Cloud, architecture) {
        let metal_image = find_image(images, Hardware::Metal, architecture);
        let programs = programs.path();
        Package { version, commit, programs, image, metal_image, cli_sbom: &sbom }.write(out)?;
    }
    Ok(())
}

fn find_image<'a>(
    images: &'a [OsImage<'a>],
    hardware: Hardware,
    architecture: Architecture,
) -> Option<&'a OsImage<'a>> {
    images.iter().find(|image| image.hardware == hardware && image.architecture == architecture)
}

fn list_components(
    linked: &BTreeMap<Architecture, Components>,
    images: &[OsImage<'_>],
) -> BTreeSet<Component> {
    let mut components: BTreeSet<Component> = linked.values().flat_map(Components::list).collect();
    for (role, input) in images.iter().flat_map(|image| &image.packages.inputs) {
        components.insert(Component {
            origin: Origin::ImagePackage,
            name: input.package.clone(),
            version: input.version.clone(),
            licence: role.licence().to_owned(),
        });
    }
    components.extend(images.iter().flat_map(|image| &image.registry_packages).map(|package| {
        Component {
            origin: Origin::ImagePackage,
            name: package.name.clone(),
            version: package.version.clone(),
            licence: package.licence.to_owned(),
        }
    }));
    components
}

fn by_architecture(clis: &[PathBuf]) -> anyhow::Result<BTreeMap<Architecture, &Path>> {
    let mut paths = BTreeMap::new();
    for cli in clis {
        let name = cli.display();
        let bytes = fs::read(cli).with_context(|| name.to_string())?;
        let machine = if bytes.starts_with(b"\x7fELF") { u16_le(&bytes, 18).ok() } else { None };
        let architecture = machine.and_then(Architecture::from_elf_machine);
        let architecture = architecture
            .with_context(|| format!("{name} is not a Linux executable for amd64 or arm64"))?;
        ensure!(
            paths.insert(architecture, cli.as_path()).is_none(),
            "two CLIs are for {architecture}"
        );
    }
    Ok(paths)
}

/// Returns a directory laid out like `/usr/local`, with `cli`, its supporting files, and the notices of the release in `out`.
fn install(cli: &Path, options: &Options, out: &Path) -> anyhow::Result<tempfile::TempDir> {
    let root = tempfile::tempdir()?;
    let mut copy = Command::new("cp");
    host_tools::run("coreutils", copy.arg("-rT").arg(&options.support_files).arg(root.path()))?;
    let documents = root.path().join("share/doc/podium");
    fs::create_dir_all(&documents)?;
    for name in [NOTICES, SOURCES] {
        fs::copy(out.join(name), documents.join(name))?;
    }
    let program = root.path().join("bin/podium");
    fs::create_dir_all(root.path().join("bin"))?;
    fs::copy(cli, &program)?;
    fs::set_permissions(program, fs::Permissions::from_mode(0o755))?;
    Ok(root)
}

/// Writes the files that a ClusterUpgrade's `spec.channel` points to. Release 0.1.0 reads only `image`.
fn write_channels(
    images: &[OsImage<'_>],
    version: &str,
    url: &str,
    out: &Path,
) -> anyhow::Result<()> {
    let mut channels = BTreeMap::new();
    for image in images {
        let url = format!("{}/{}", url.trim_end_matches('/'), image.name(".efi"));
        let entry = json!({"digest": image.digest, "signature": image.signature, "url": url});
        let name = format!("channel{}.json", hardware_suffix(image.hardware));
        let channel = channels.entry(name).or_insert_with(|| json!({"version": version}));
        if image.architecture == Architecture::Amd64 {
            channel["image"] = entry.clone();
        }
        channel["architectures"][image.architecture.name()]["image"] = entry;
    }
    for (name, channel) in &channels {
        fs::write(out.join(name), format!("{channel:#}\n"))?;
    }
    Ok(())
}

fn hardware_suffix(hardware: Hardware) -> &'static str {
    match hardware {
        Hardware::Cloud => "",
        Hardware::Metal => "-metal",
    }
}

impl<'a> OsImage<'a> {
    fn read(built: &'a BuiltImage, options: &'a Options) -> anyhow::Result<Self> {
        let version = &options.version;
        let name = built.uki.display();
        let uki = fs::read(&built.uki).with_context(|| name.to_string())?;
        let Manifest { version: image_version, architecture, .. } =
            Manifest::read(&uki).with_context(|| name.to_string())?;
        let architecture =
            architecture.parse::<Architecture>().with_context(|| name.to_string())?;
        ensure!(
            image_version.to_string() == *version,
            "{name} is version {image_version}, but the release is version {version}"
        );
        let list = built.uki.with_file_name(PACKAGES);
        let packages = fs::read_to_string(&list)
            .with_context(|| format!("{}: build the image again", list.display()))?;
        let is_cloud =
            String::from_utf8_lossy(derive::section(&uki, ".uname")?).contains("-cloud-");
        let hardware = if is_cloud { Hardware::Cloud } else { Hardware::Metal };
        Ok(Self {
            built,
            hardware,
            architecture,
            tag: [version, hardware_suffix(hardware), architecture_suffix(architecture)].concat(),
            digest: format!("sha256:{}", sha256_hex(&uki)),
            signature: options.key.sign(&uki),
            packages: Lock::parse(&packages).with_context(|| list.display().to_string())?,
            registry_packages: options
                .registry_packages
                .iter()
                .filter(|package| is_cloud && package.architecture == architecture)
                .collect(),
            uki,
        })
    }

    fn name(&self, ending: &str) -> String {
        format!("podium-{}{ending}", self.tag)
    }

    fn file(&self, folder: &Path, ending: &str) -> PathBuf {
        folder.join(self.name(ending))
    }

    /// Writes the image directory, with the release's signature.
    fn copy_to(&self, folder: &Path) -> anyhow::Result<()> {
        self.built.copy_to(folder)?;
        for package in &self.registry_packages {
            let directory = folder.join(REGISTRY_PACKAGES).join(package.architecture.name());
            fs::create_dir_all(&directory)?;
            fs::write(directory.join(format!("{}.deb", package.name)), &package.content)?;
        }
        let signature = self.built.uki.with_extension("efi.sig");
        let signature = folder.join(signature.file_name().unwrap_or_default());
        Ok(fs::write(signature, format!("{}\n", self.signature))?)
    }
}
