//! What the licences of third-party software require of a release: their texts, and an offer of the source code of the GPL and LGPL parts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context as _;
use serde::Deserialize;

use super::sbom::{Component, Origin};
use crate::host_tools;

pub(super) const NOTICES: &str = "THIRD-PARTY-NOTICES.txt";
pub(super) const SOURCES: &str = "SOURCES.txt";

/// The names with which a crate's licence files start, in capitals.
const LICENCE_FILES: [&str; 4] = ["LICENSE", "LICENCE", "COPYING", "NOTICE"];
/// Debian's copyright files refer to these texts.
const COMMON_LICENCES: [&str; 6] =
    ["Apache-2.0", "GPL-2", "GPL-3", "LGPL-2.1", "LGPL-3", "MPL-2.0"];
/// The crates that bundle C code have its licence this many directories down, as in `xz-5.2/COPYING`.
const SEARCH_DEPTH: usize = 2;

#[derive(Deserialize)]
struct CargoMetadata {
    packages: Vec<CargoPackage>,
}

#[derive(Deserialize)]
struct CargoPackage {
    name: String,
    version: String,
    /// `None` for a crate of the workspace.
    source: Option<String>,
    authors: Vec<String>,
    manifest_path: PathBuf,
}

/// Lists the third-party components with their licences, and then each distinct licence text once.
pub(super) fn format_notices(
    project: &Path,
    targets: &[&str],
    components: &BTreeSet<Component>,
) -> anyhow::Result<String> {
    let crates = read_crates(project, targets)?;
    let mut notices = "Podium's binaries and images contain this software.\n\n".to_owned();
    let mut users_by_text: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for Component { origin, name, version, licence } in components {
        let mut authors = String::new();
        let files = match origin {
            Origin::Crate => {
                let package = crates
                    .iter()
                    .find(|package| package.name == *name && package.version == *version);
                let package = package
                    .with_context(|| format!("cargo metadata does not list {name} {version}"))?;
                // Crates without a registry or Git source are in this repository.
                if package.source.is_none() {
                    continue;
                }
                authors = package.authors.join(", ");
                find_licence_files(&package.manifest_path.with_file_name(""), SEARCH_DEPTH)?
            }
            Origin::HostLibrary => vec![Path::new("/usr/share/doc").join(name).join("copyright")],
            Origin::ImagePackage | Origin::Toolchain => Vec::new(),
        };
        writeln!(notices, "{}", format!("{name} {version} ({licence}) {authors}").trim_end())?;
        for file in files {
            users_by_text.entry(read_text(&file)?).or_default().insert(name);
        }
    }
    for name in COMMON_LICENCES {
        let text = read_text(&Path::new("/usr/share/common-licenses").join(name))?;
        users_by_text.entry(text).or_default().insert(name);
    }
    for (text, users) in users_by_text {
        write!(notices, "\n==== {}\n\n{text}\n", Vec::from_iter(users).join(", "))?;
    }
    Ok(notices)
}

/// Lists the parts whose licences require their source code. With a `contact`, it is the written offer of the GPL.
pub(super) fn format_sources(
    components: &BTreeSet<Component>,
    revision: &str,
    contact: Option<&str>,
) -> String {
    let mut text = "Podium's binaries and images contain these unmodified Debian packages, which are under the GPL or the LGPL.\n\
                    Debian has their source code at these addresses.\n\n"
        .to_owned();
    for Component { origin, name, version, licence } in components {
        if matches!(origin, Origin::HostLibrary | Origin::ImagePackage) && licence.contains("GPL") {
            let _ = writeln!(
                text,
                "{name} {version} ({licence})\n  https://snapshot.debian.org/binary/{name}/"
            );
        }
    }
    let _ = writeln!(
        text,
        "\nThe libraries are linked statically. To link other versions, build Podium's revision {revision}.\n"
    );
    let Some(contact) = contact else {
        return text
            + "This release has no written offer of source code, so do not distribute it.\n";
    };
    let _ = writeln!(
        text,
        "Written offer: for at least three years after we last distribute this release, we will give anyone who asks a\n\
         complete machine-readable copy of the corresponding source code of these packages and of that revision, for no more\n\
         than the cost of providing it. Write to: {contact}"
    );
    text
}

fn read_crates(project: &Path, targets: &[&str]) -> anyhow::Result<Vec<CargoPackage>> {
    let mut cargo = Command::new("cargo");
    cargo.args(["metadata", "--locked", "--offline", "--format-version", "1"]);
    cargo.args(targets.iter().flat_map(|target| ["--filter-platform", target]));
    let output = host_tools::capture("cargo", cargo.current_dir(project))?;
    let metadata: CargoMetadata =
        serde_json::from_str(&output).context("cannot parse the output of cargo metadata")?;
    Ok(metadata.packages)
}

fn find_licence_files(directory: &Path, depth: usize) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| directory.display().to_string())? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        let is_licence = LICENCE_FILES.iter().any(|start| name.starts_with(start));
        if path.is_dir() && depth > 0 {
            files.extend(find_licence_files(&path, depth - 1)?);
        } else if path.is_file()
            && is_licence
            && path.extension().is_none_or(|extension| extension != "rs")
        {
            files.push(path);
        }
    }
    Ok(files)
}

fn read_text(path: &Path) -> anyhow::Result<String> {
    let bytes =
        fs::read(path).with_context(|| format!("cannot read the licence {}", path.display()))?;
    Ok(String::from_utf8_lossy(&bytes).replace("\r\n", "\n").trim().to_owned())
}
