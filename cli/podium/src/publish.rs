//! `podium image release` and `podium image bundle`: package built OS images and this executable for distribution.

use std::collections::BTreeSet;
use std::env::{self, current_exe};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use clap_complete::Shell;
use podium_client::exit::ExitReason;
use podium_image::built_image::BuiltImage;
use podium_image::sign::{SigningKey, new_key};
use podium_image::{bundle, publish};
use podium_local_cluster::boot::{MANIFEST, OsImage};
use podium_local_cluster::locations::Locations;
use podium_local_cluster::registry::archive::{self, Name};
use podium_local_cluster::registry::packages;
use serde_json::json;

use crate::{help, manual, output, progress};

/// Environment variable with the signing key's path, or the key itself as CI systems provide it.
const KEY: &str = "PODIUM_RELEASE_KEY";
/// Shell completion paths, relative to `/usr/local`.
const COMPLETIONS: [(Shell, &str); 3] = [
    (Shell::Bash, "share/bash-completion/completions/podium"),
    (Shell::Fish, "share/fish/vendor_completions.d/podium.fish"),
    (Shell::Zsh, "share/zsh/site-functions/_podium"),
];

/// Options of `podium image release`.
#[derive(Debug, Args)]
pub(crate) struct ReleaseArgs {
    /// Directory to create.
    out: PathBuf,
    /// OS image directory, one per hardware type and architecture. Defaults to `image` under `--dir`.
    #[arg(long, value_name = "FOLDER")]
    image: Vec<PathBuf>,
    /// Static `podium` executable, one per architecture. Defaults to this one.
    #[arg(long, value_name = "FILE")]
    cli: Vec<PathBuf>,
    /// Source checkout that the images were built from.
    #[arg(long, default_value = ".", value_name = "FOLDER")]
    project: PathBuf,
    /// Public URL of the release directory. Adds an upgrade channel file.
    #[arg(long)]
    url: Option<String>,
    /// Address at which you offer the source code of the GPL and LGPL parts. A release that you distribute needs one.
    #[arg(long, value_name = "ADDRESS")]
    source_contact: Option<String>,
    /// Sign with a temporary key instead of `$PODIUM_RELEASE_KEY`. For testing only.
    #[arg(long)]
    throw_away_key: bool,
}

/// Options of `podium image bundle`.
#[derive(Debug, Args)]
pub(crate) struct BundleArgs {
    /// Directory to create.
    out: PathBuf,
    /// Manifest file to include, with the images of its pods. Repeatable.
    #[arg(long, value_name = "FILE")]
    apply: Vec<PathBuf>,
    /// Additional container image. Repeatable.
    #[arg(long = "extra-image", alias = "also", value_name = "IMAGE")]
    also: Vec<String>,
    /// `docker save` archive to take images from instead of their registry. Repeatable.
    #[arg(long = "image-archive", alias = "from", value_name = "ARCHIVE")]
    from: Vec<PathBuf>,
    /// OS image directory. Defaults to `image` under `--dir`, then to the installed image.
    #[arg(long, value_name = "FOLDER")]
    image: Option<PathBuf>,
}

/// Builds a signed release directory from OS images and CLI executables.
pub(crate) fn release(dir: &Path, options: ReleaseArgs) -> anyhow::Result<()> {
    let ReleaseArgs { out, mut image, mut cli, project, url, source_contact, throw_away_key } =
        options;
    let key = SigningKey::read(&if throw_away_key { new_key()? } else { read_release_key()? })
        .context(KEY)?;
    if image.is_empty() {
        image.push(dir.join("image"));
    }
    if cli.is_empty() {
        cli.push(current_exe()?);
    }
    let public = key.public();
    let support_files = tempfile::tempdir()?;
    install_support_files(support_files.path(), &project)?;
    if !throw_away_key {
        let folder = support_files.path().join("share/podium");
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(Locations::RELEASE_KEY), format!("{public}\n"))?;
    }
    let cache = Locations::from_environment().cache(dir);
    let architectures = image.iter().map(|folder| OsImage::open(folder)?.architecture());
    let mut registry_packages = Vec::new();
    for architecture in architectures.collect::<anyhow::Result<BTreeSet<_>>>()? {
        let download = || packages::download(&cache, architecture);
        registry_packages
            .extend(progress::during("downloading the local registry's packages", download)?);
    }
    let options = publish::Options {
        registry_packages,
        project,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        images: image
            .iter()
            .map(|folder| open_built_image(folder))
            .collect::<anyhow::Result<_>>()?,
        clis: cli,
        support_files: support_files.path().to_owned(),
        key,
        is_ephemeral_key: throw_away_key,
        url,
        source_contact,
    };
    let checksums = progress::during("building the release", || publish::release(&options, &out))?;
    let signature_note = match throw_away_key {
        true => "Signed with a temporary key: the signatures do not prove authenticity.".to_owned(),
        false => format!("cluster.upgradeKeys: [\"{public}\"]"),
    };
    let folder = out.display().to_string();
    output::print_result(
        &json!({"folder": folder, "key": public}),
        format!("{folder}:\n{checksums}\n{signature_note}"),
    )
}

/// Builds a directory with everything that an offline installation needs.
pub(crate) fn bundle(dir: &Path, options: BundleArgs) -> anyhow::Result<()> {
    let BundleArgs { out, apply, also, from, image } = options;
    let mut archived = Vec::new();
    for file in from {
        archived.extend(archive::images(&std::path::absolute(file)?)?);
    }
    let find_archived = |name: &str| {
        let name = Name::read(name).ok()?;
        archived.iter().find(|image| image.name == name).map(|image| image.source.clone())
    };
    let image = open_built_image(&Locations::from_environment().image(dir, image.as_deref())?)?;
    let options = bundle::Options { image, program: current_exe()?, manifests: apply, also };
    let contents =
        progress::during("gathering", || bundle::Bundle::make(&options, find_archived, &out))?;
    for name in &contents.always_pulled {
        progress::note(format!(
            "podium: note: a pod will still contact the registry of {name}; set `imagePullPolicy: IfNotPresent`"
        ));
    }
    let folder = out.display().to_string();
    let images: String = contents.images.iter().map(|name| format!("{name}\n")).collect();
    let summary = format!("{images}\n  podium up --bundle {folder}\n  podium image load {folder}");
    output::print_result(&json!({"folder": folder, "images": contents.images}), summary)
}

fn read_release_key() -> anyhow::Result<String> {
    match env::var(KEY).unwrap_or_default() {
        none if none.is_empty() => Err(ExitReason::Usage.because(format!(
            "a release must be signed: set {KEY} to a key from `podium image key FILE` or its path, or pass \
             --throw-away-key for a test"
        ))),
        pem if pem.contains("-----BEGIN") => Ok(pem),
        // Omit the value from the error, because it may be a key in another format.
        file => fs::read_to_string(file).with_context(|| format!("{KEY} is neither a PEM key nor a readable file")),
    }
}

/// Installs the licence, shell completions and man pages in a `/usr/local` layout.
fn install_support_files(root: &Path, project: &Path) -> anyhow::Result<()> {
    let prepare_path = |name: &str| -> anyhow::Result<PathBuf> {
        let path = root.join(name);
        fs::create_dir_all(path.parent().unwrap_or(root))?;
        Ok(path)
    };
    for name in ["LICENSE", "NOTICE"] {
        let source = project.join(name);
        fs::copy(&source, prepare_path(&format!("share/doc/podium/{name}"))?).with_context(
            || {
                format!(
                    "cannot read {}: --project must point to the Podium source tree",
                    source.display()
                )
            },
        )?;
    }
    for (shell, name) in COMPLETIONS {
        fs::write(prepare_path(name)?, manual::generate_completion(shell))?;
    }
    let pages = root.join("share/man/man1");
    fs::create_dir_all(&pages)?;
    Ok(clap_mangen::generate_to(help::command(), pages)?)
}

fn open_built_image(folder: &Path) -> anyhow::Result<BuiltImage> {
    let image = OsImage::open(folder)?;
    let rest = vec![image.kernel(), image.initramfs(), folder.join(MANIFEST)];
    Ok(BuiltImage { uki: image.uki(), disk: image.disk(), rest })
}
