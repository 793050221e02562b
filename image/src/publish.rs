//! Release builder: writes all distributed artifacts, checksums and signatures to one directory. docs/internals/releases.md lists the files.
//!
//! The same images, binaries, commit and key produce the same bytes. This module neither compiles nor uploads anything.

mod artifact;
mod formats;
mod git_history;
mod sbom;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use podium_init::os_image::Manifest;
use serde_json::json;

use crate::built_image::{BuiltImage, PACKAGES, create_dir_atomically};
use crate::bytes::sha256_hex;
use crate::lock::Lock;
use crate::sign::SigningKey;
use crate::{Hardware, checksums, derive};
use git_history::Commit;
use sbom::Components;

/// Inputs of a release.
#[derive(Debug)]
pub struct Options {
    /// The checkout that the images and binaries were built from.
    pub project: PathBuf,
    /// Release version, such as `0.1.0`. Every image must have this version.
    pub version: String,
    /// At most one for each [`Hardware`].
    pub images: Vec<BuiltImage>,
    /// A directory laid out like `/usr/local`, with `podium` and its supporting files.
    pub programs: PathBuf,
    pub key: SigningKey,
    /// True if the signing key is ephemeral, which the key's file name then indicates.
    pub is_ephemeral_key: bool,
    /// Base URL at which the release will be published. If set, an upgrade channel file is generated.
    pub url: Option<String>,
}

/// One image of the release.
struct OsImage<'a> {
    built: &'a BuiltImage,
    hardware: Hardware,
    /// `0.1.0` or `0.1.0-metal`.
    tag: String,
    uki: Vec<u8>,
    /// `sha256:…`
    digest: String,
    signature: String,
    packages: Lock,
}

/// Writes the release to the new directory `out` and returns the contents of its `SHA256SUMS`.
///
/// # Errors
/// Fails if the directory exists, an image has a different version, or a host tool is missing or fails.
pub fn release(options: &Options, out: &Path) -> anyhow::Result<String> {
    let Options { project, version, key, .. } = options;
    let images = options.images.iter().map(|built| OsImage::read(built, options));
    let images = images.collect::<anyhow::Result<Vec<_>>>()?;
    let mut tags: Vec<&str> = images.iter().map(|image| image.tag.as_str()).collect();
    tags.sort_unstable();
    ensure!(tags.windows(2).all(|two| two[0] != two[1]), "two images are for the same hardware");
    let (commit, programs) = (Commit::of(project)?, Components::of(project)?);
    create_dir_atomically(out, |out| {
        for image in &images {
            formats::write(image, out)?;
            fs::write(image.file(out, ".cdx.json"), programs.of_image(image, &commit)?)?;
            if let Some(url) = &options.url {
                let name =
                    format!("channel{}.json", image.tag.trim_start_matches(version.as_str()));
                fs::write(out.join(name), image.channel(version, url))?;
            }
        }
        let name = format!("podium-{version}-linux-amd64");
        formats::pack(&options.programs, &out.join(format!("{name}.tar.gz")))?;
        fs::write(out.join(format!("{name}.cdx.json")), programs.of_command_line(&commit)?)?;
        artifact::write(&images, version, &commit, &out.join(format!("podium-{version}.oci.tar")))?;
        fs::copy(project.join("CHANGELOG.md"), out.join("CHANGELOG.md"))
            .context("copy CHANGELOG.md")?;
        let public = if options.is_ephemeral_key { "THROW-AWAY-KEY.pub" } else { "release.pub" };
        fs::write(out.join(public), key.public_pem())?;
        let text = checksums::write(out)?;
        fs::write(out.join("SHA256SUMS.sig"), key.sign_checksums(&text))?;
        Ok(text)
    })
}

impl<'a> OsImage<'a> {
    fn read(built: &'a BuiltImage, options: &Options) -> anyhow::Result<Self> {
        let (version, name) = (&options.version, built.uki.display());
        let uki = fs::read(&built.uki).with_context(|| name.to_string())?;
        let own = Manifest::read(&uki).with_context(|| name.to_string())?.version;
        ensure!(
            own.to_string() == *version,
            "{name} is version {own}, but the release is version {version}"
        );
        let list = built.uki.with_file_name(PACKAGES);
        let packages = fs::read_to_string(&list)
            .with_context(|| format!("{}: build the image again", list.display()))?;
        let is_cloud =
            String::from_utf8_lossy(derive::section(&uki, ".uname")?).contains("-cloud-");
        Ok(Self {
            built,
            hardware: if is_cloud { Hardware::Cloud } else { Hardware::Metal },
            tag: if is_cloud { version.clone() } else { format!("{version}-metal") },
            digest: format!("sha256:{}", sha256_hex(&uki)),
            signature: options.key.sign(&uki),
            packages: Lock::parse(&packages).with_context(|| list.display().to_string())?,
            uki,
        })
    }

    fn name(&self, ending: &str) -> String {
        format!("podium-{}{ending}", self.tag)
    }

    fn file(&self, folder: &Path, ending: &str) -> PathBuf {
        folder.join(self.name(ending))
    }

    /// Renders the channel file that a ClusterUpgrade's `spec.channel` points to.
    fn channel(&self, version: &str, url: &str) -> String {
        let url = format!("{}/{}", url.trim_end_matches('/'), self.name(".efi"));
        let image = json!({"digest": self.digest, "signature": self.signature, "url": url});
        format!("{:#}\n", json!({"version": version, "image": image}))
    }
}
