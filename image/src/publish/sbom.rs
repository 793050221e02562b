//! Software bills of materials (SBOM) in CycloneDX 1.6 format, for the OS image and the CLI.
//!
//! They list the crates that cargo links when the binaries are built together, with that build's features, excluding
//! build scripts, macros and tests. The binaries are static, so the Rust standard library and the build host's C
//! libraries are listed too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::Context as _;
use podium_init::Architecture;
use serde_json::{Value, json};

use super::OsImage;
use super::git_history::Commit;
use crate::host_tools;

const COMMAND_LINE: &str = "podium";
const IN_IMAGE: [&str; 3] = ["podium-init", "podium-node", "podium-shim"];
/// Debian's static libraries: package, licence, and the crate that links the library (`None` if every binary does).
const LIBRARIES: [(&str, &str, Option<&str>); 4] = [
    ("libc6-dev", "LGPL-2.1-or-later", None),
    ("libseccomp-dev", "LGPL-2.1-only", Some("libseccomp-sys")),
    ("libelf-dev", "LGPL-3.0-or-later OR GPL-2.0-or-later", Some("libbpf-sys")),
    ("zlib1g-dev", "Zlib", Some("libbpf-sys")),
];

/// Licences of crates that have a licence file but declare none to cargo. A test detects new cases.
const UNDECLARED_LICENCES: [(&str, &str); 1] = [("rust-criu", "MIT")];

/// Where a part of a release comes from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    ImagePackage,
    HostLibrary,
    Toolchain,
    Crate,
}

/// A part of a release, for its licence notices.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Component {
    pub(super) origin: Origin,
    pub(super) name: String,
    pub(super) version: String,
    /// An SPDX expression.
    pub(super) licence: String,
}

/// Dependency graph of all binaries, with components keyed by package URL.
#[derive(Clone, Default)]
pub(super) struct Components {
    by_url: BTreeMap<String, Value>,
    dependencies: BTreeMap<String, BTreeSet<String>>,
}

impl Components {
    /// Builds the dependency graph of the released binaries: their crates, the Rust standard library, and the C
    /// libraries that they link.
    pub(super) fn collect(project: &Path, architecture: Architecture) -> anyhow::Result<Self> {
        let mut cargo = Command::new("cargo");
        // cargo queries rustc for target information.
        cargo.args(["tree", "--locked", "--offline", "--edges", "normal,no-proc-macro"]);
        cargo.args(["--target", architecture.rust_target()]);
        cargo.args(["--color", "never", "--prefix", "depth", "--format", "{p}|{l}"]);
        cargo.args(IN_IMAGE.iter().chain([&COMMAND_LINE]).flat_map(|name| ["--package", *name]));
        let mut components =
            Self::read(&host_tools::capture("cargo", cargo.current_dir(project))?)?;
        let programs: Vec<String> = IN_IMAGE
            .iter()
            .chain([&COMMAND_LINE])
            .flat_map(|name| components.find_by_name(name))
            .collect();
        let mut rustc = Command::new("rustc");
        let rust = host_tools::capture("rustc", rustc.arg("--version").current_dir(project))?;
        let rust = rust.split(' ').nth(1).context("cannot parse the output of rustc --version")?;
        components.add(&programs, component("generic", "rust-std", rust, "MIT OR Apache-2.0"));
        for (package, licence, linking_crate) in LIBRARIES {
            let library = host_library(package, licence)?;
            // A library is a dependency of the crate that links it, or else of every binary.
            let users = linking_crate
                .map_or_else(|| programs.clone(), |name| components.find_by_name(name));
            components.add(&users, library);
        }
        for program in &programs {
            components.by_url.entry(program.clone()).or_default()["type"] = json!("application");
        }
        Ok(components)
    }

    /// Parses cargo tree lines such as `2serde v1.0.0|MIT OR Apache-2.0`, each of which follows its dependent. ` (*)`
    /// marks a crate whose dependencies were listed earlier.
    fn read(tree: &str) -> anyhow::Result<Self> {
        let mut components = Self::default();
        let mut ancestors = Vec::<String>::new();
        for line in tree.lines().filter(|line| !line.is_empty()) {
            let parse_error = || format!("unexpected line in cargo tree output: {line:?}");
            let rest = line.trim_start_matches(|character: char| character.is_ascii_digit());
            ancestors.truncate(line[..line.len() - rest.len()].parse().with_context(parse_error)?);
            let (package, licence) = rest.rsplit_once('|').with_context(parse_error)?;
            let (name, version) = package.split_once(" v").with_context(parse_error)?;
            let version = version.split(' ').next().unwrap_or(version);
            let undeclared = UNDECLARED_LICENCES.iter().find(|(crate_name, _)| *crate_name == name);
            let licence = undeclared.map_or(licence, |(_, licence)| licence);
            // Older crates write `MIT/Apache-2.0`.
            let choice: Vec<&str> =
                licence.trim_end_matches("(*)").split('/').map(str::trim).collect();
            let users: Vec<String> = ancestors.last().cloned().into_iter().collect();
            ancestors.push(
                components.add(&users, component("cargo", name, version, &choice.join(" OR "))),
            );
        }
        Ok(components)
    }

    /// Lists what is linked into the binaries.
    pub(super) fn list(&self) -> impl Iterator<Item = Component> {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        self.by_url.iter().map(move |(url, component)| Component {
            origin: match url.split('/').next() {
                Some("pkg:cargo") => Origin::Crate,
                Some("pkg:deb") => Origin::HostLibrary,
                Some(_) | None => Origin::Toolchain,
            },
            name: text(&component["name"]),
            version: text(&component["version"]),
            licence: text(&component["licenses"][0]["expression"]),
        })
    }

    /// Generates the SBOM of an image: the three binaries and the Debian packages.
    pub(super) fn image_sbom(
        &self,
        image: &OsImage<'_>,
        commit: &Commit,
    ) -> anyhow::Result<String> {
        let mut components = self.clone();
        let mut root = component("generic", "podium", &image.tag, env!("CARGO_PKG_LICENSE"));
        root["type"] = json!("operating-system");
        root["hashes"] = hashes(image.digest.trim_start_matches("sha256:"));
        let root = [components.add(&[], root)];
        let programs = IN_IMAGE.iter().flat_map(|name| self.find_by_name(name));
        components.dependencies.insert(root[0].clone(), programs.collect());
        for (role, input) in &image.packages.inputs {
            let licence = role.licence();
            let mut package = component("deb/debian", &input.package, &input.version, licence);
            package["hashes"] = hashes(&input.sha256);
            components.add(&root, package);
        }
        Ok(components.document(&root[0], commit))
    }

    pub(super) fn command_line_sbom(&self, commit: &Commit) -> anyhow::Result<String> {
        let program =
            self.find_by_name(COMMAND_LINE).pop().context("cargo tree does not name podium")?;
        Ok(self.document(&program, commit))
    }

    /// Adds a component and returns its package URL.
    fn add(&mut self, users: &[String], component: Value) -> String {
        let id = component["purl"].as_str().unwrap_or_default().to_owned();
        for user in users {
            self.dependencies.entry(user.clone()).or_default().insert(id.clone());
        }
        self.by_url.insert(id.clone(), component);
        id
    }

    fn find_by_name(&self, name: &str) -> Vec<String> {
        let named = self.by_url.iter().filter(|(_, component)| component["name"] == name);
        named.map(|(url, _)| url.clone()).collect()
    }

    /// Renders the SBOM of `root` and its transitive dependencies.
    fn document(&self, root: &str, commit: &Commit) -> String {
        let dependencies =
            |id: &str| self.dependencies.get(id).into_iter().flatten().map(String::as_str);
        let mut reachable = BTreeSet::new();
        let mut next = vec![root];
        while let Some(id) = next.pop() {
            if reachable.insert(id) {
                next.extend(dependencies(id));
            }
        }
        let components = reachable.iter().filter(|id| **id != root).map(|id| self.by_url.get(*id));
        let edges =
            |id: &&str| json!({"ref": id, "dependsOn": dependencies(id).collect::<Vec<_>>()});
        let document = json!({
            "bomFormat": "CycloneDX", "specVersion": "1.6", "version": 1,
            "metadata": {
                "timestamp": commit.time, "component": self.by_url.get(root),
                "properties": [{"name": "podium:revision", "value": commit.revision}],
            },
            "components": components.collect::<Vec<_>>(),
            "dependencies": reachable.iter().map(edges).collect::<Vec<_>>(),
        });
        format!("{document:#}\n")
    }
}

/// Describes a package of the build host. dpkg lists it once for each architecture, always with the same version.
fn host_library(package: &str, licence: &str) -> anyhow::Result<Value> {
    let mut query = Command::new("dpkg-query");
    let versions = host_tools::capture("dpkg", query.args(["-W", "-f=${Version} ", package]))
        .context("an SBOM can be written only on Debian or a derivative")?;
    Ok(component("deb/debian", package, versions.split(' ').next().unwrap_or_default(), licence))
}

fn component(kind: &str, name: &str, version: &str, licence: &str) -> Value {
    let id = format!("pkg:{kind}/{name}@{version}").replace('+', "%2B");
    let licences: Vec<Value> =
        (!licence.is_empty()).then(|| json!({"expression": licence})).into_iter().collect();
    json!({"type": "library", "bom-ref": id, "purl": id, "name": name, "version": version, "licenses": licences})
}

fn hashes(digits: &str) -> Value {
    json!([{"alg": "SHA-256", "content": digits}])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sbom_includes_dependencies_deduplicated_by_cargo_tree() {
        let tree = "0podium-init v0.1.0 (/a v/init)|Apache-2.0\n1shared v1.0.0|MIT\n2deep v2.0.0+c|MIT/Zlib\n\
                    1other v3.0.0|MIT\n\n0podium v0.1.0 (/a/cli)|Apache-2.0\n1shared v1.0.0|MIT (*)\n";
        let commit = Commit::default();
        let text = Components::read(tree)
            .and_then(|components| components.command_line_sbom(&commit))
            .expect("read");
        let document: Value = serde_json::from_str(&text).expect("JSON");
        let told = |it: &Value| format!("{} {}", it["purl"], it["licenses"][0]["expression"]);
        let parts: Vec<_> =
            document["components"].as_array().expect("parts").iter().map(told).collect();
        let expected =
            [r#""pkg:cargo/deep@2.0.0%2Bc" "MIT OR Zlib""#, r#""pkg:cargo/shared@1.0.0" "MIT""#];
        assert_eq!(parts, expected);
    }
}
