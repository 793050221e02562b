//! `podium cluster generate`: makes each machine's config and boot medium from one file without secrets.

mod consistency;

use std::collections::BTreeSet;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use podium_init::config::patch::{self, Patch};
use podium_init::config::{self, Cidr};
use podium_local_cluster::boot::OsImage;
use podium_local_cluster::locations::Locations;
use serde::Deserialize;
use serde_json::{Value, json};

use super::new;
use crate::image::{Format, parse_gibibytes, write_iso};
use crate::{cluster_name, output, progress, secret};

/// Fields that come from the credentials or from the file's own fields.
const GENERATED: [&str; 6] = [
    "cluster.name",
    "cluster.token",
    "cluster.voterToken",
    "cluster.joinToken",
    "cluster.adminKey",
    "machine.hostname",
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The ClusterConfig, or `-` for standard input.
    #[arg(long, short)]
    file: PathBuf,
    /// Output directory. Its files contain the cluster's tokens.
    #[arg(long, value_name = "DIRECTORY")]
    out: PathBuf,
    /// Directory with the cluster's secrets, created if missing. Defaults to `clusters/<name>` under `--dir`.
    #[arg(long, value_name = "DIRECTORY")]
    credentials: Option<PathBuf>,
    /// Also write a disk image in this format for each machine.
    #[arg(long = "disk-format", alias = "disk", value_enum, value_name = "FORMAT")]
    disk: Option<Format>,
    /// Disk size, such as 20G.
    #[arg(long, default_value = "8G", value_parser = parse_gibibytes, requires = "disk")]
    size: u64,
    /// Also write an installer ISO for each machine.
    #[arg(long)]
    iso: bool,
    /// OS image directory. Defaults to `image` under `--dir`, then to the installed image.
    #[arg(long)]
    image: Option<PathBuf>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct ClusterConfig {
    api_version: String,
    kind: String,
    name: String,
    common: Option<Value>,
    machines: Vec<MachineEntry>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MachineEntry {
    name: String,
    role: Option<String>,
    address: Option<String>,
    config: Option<Value>,
}

impl MachineEntry {
    fn has_role(&self, name: &str) -> bool {
        self.role.as_deref().unwrap_or("voter").eq_ignore_ascii_case(name)
    }

    fn is_worker(&self) -> bool {
        self.has_role("worker")
    }

    /// Returns the config fields that follow from the name, address and role.
    fn to_config(&self) -> Value {
        let mut config = json!({"machine": {"hostname": self.name}});
        if let Some(address) = &self.address {
            config["machine"]["network"] = json!({"address": address});
        }
        if self.is_worker() {
            config["cluster"] = json!({"expect": 0, "manifests": null});
        }
        if self.has_role("witness") {
            config["machine"]["witness"] = json!(true);
        }
        config
    }
}

/// Builds and checks every machine's config, creating the cluster's secrets if needed, and only then writes the files.
pub(crate) fn run(dir: &Path, options: &Options) -> anyhow::Result<()> {
    let file_name = || options.file.display().to_string();
    let source = crate::config::read_text(&options.file)?;
    let cluster: ClusterConfig = patch::parse_yaml(&source).with_context(file_name)?;
    patch::check_numbers(&patch::parse_yaml(&source)?, &source).with_context(file_name)?;
    patch::check_values(&source).with_context(file_name)?;
    let patches = cluster.build_patches().with_context(file_name)?;
    let images = Images::open(dir, options)?;
    let credentials =
        options.credentials.clone().unwrap_or_else(|| dir.join("clusters").join(&cluster.name));
    if !credentials.join("machine.yaml").try_exists()? {
        let new_cluster = new::Options::with_defaults(
            cluster.name.clone(),
            cluster.count_founders(),
            credentials.clone(),
        )?;
        new::create(dir, &new_cluster)?;
        progress::note(format!(
            "Created the secrets of a new cluster in {}. Save them, but not in git.",
            credentials.display()
        ));
    }
    let mut config_texts = Vec::new();
    let mut decoded_configs = Vec::new();
    for (machine, patches) in cluster.machines.iter().zip(patches) {
        let template = if machine.is_worker() { "worker.yaml" } else { "machine.yaml" };
        let base = crate::config::read_text(&credentials.join(template))?;
        let text = patch::apply(&base, &patches)
            .with_context(|| format!("{}: machine {}", file_name(), machine.name))?;
        let config = config::decode(&text)?;
        ensure!(
            config.cluster.name == cluster.name,
            "{} has the secrets of cluster {}",
            credentials.display(),
            config.cluster.name
        );
        crate::config::warnings::report(&machine.name, &config);
        config_texts.push((&machine.name, text));
        decoded_configs.push((machine.name.as_str(), config));
    }
    consistency::check(&decoded_configs).with_context(file_name)?;
    std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&options.out)
        .with_context(|| options.out.display().to_string())?;
    let mut files = Vec::new();
    for (name, config) in &config_texts {
        files.extend(write_machine_files(options, &images, name, config)?);
    }
    output::print_result(&json!({"files": files}), files.join("\n"))
}

/// The OS images of the requested boot media.
struct Images {
    disk: Option<OsImage>,
    installer: Option<OsImage>,
}

impl Images {
    fn open(dir: &Path, options: &Options) -> anyhow::Result<Self> {
        let locations = Locations::from_environment();
        let chosen = options.image.as_deref();
        let disk = options.disk.map(|_| OsImage::open(&locations.image(dir, chosen)?));
        let installer =
            options.iso.then(|| OsImage::open(&locations.installer_image(dir, chosen)?));
        Ok(Self { disk: disk.transpose()?, installer: installer.transpose()? })
    }
}

/// Writes a machine's config and the requested boot media, and returns their paths.
fn write_machine_files(
    options: &Options,
    images: &Images,
    machine: &str,
    config: &str,
) -> anyhow::Result<Vec<String>> {
    let mut files = Vec::new();
    let mut write_file = |extension: &str, write: &dyn Fn(&Path) -> anyhow::Result<()>| {
        let path = options.out.join(format!("{machine}.{extension}"));
        files.push(path.display().to_string());
        progress::during(&format!("writing {}", path.display()), || secret::replace(&path, write))
    };
    write_file("yaml", &|path| secret::write(path, config))?;
    if let Some(image) = &images.disk
        && let Some(format) = options.disk
    {
        write_file(format.extension(), &|path| {
            podium_image::export::disk(
                &image.disk(),
                (format.into(), options.size),
                Some(config),
                path,
            )
        })?;
    }
    if let Some(image) = &images.installer {
        write_file("iso", &|path| write_iso(image, Some(config), &[], path))?;
    }
    Ok(files)
}

impl ClusterConfig {
    fn count_founders(&self) -> u32 {
        self.machines.iter().filter(|machine| !machine.is_worker()).take(7).count() as u32
    }

    /// Validates the file, and returns the patches that turn the generic config into each machine's, in the order of
    /// `machines`. They apply in this order: defaults, `common`, the machine's fields, and its `config`.
    fn build_patches(&self) -> anyhow::Result<Vec<Vec<Patch>>> {
        ensure!(
            self.api_version == config::API_VERSION,
            "apiVersion: must be {}",
            config::API_VERSION
        );
        ensure!(self.kind == "ClusterConfig", "kind: must be ClusterConfig");
        cluster_name(&self.name).map_err(|reason| anyhow!("name: {reason}"))?;
        ensure!(self.count_founders() > 0, "machines: needs at least one voter");
        let mut names = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        let mut peers = Vec::new();
        for (index, machine) in self.machines.iter().enumerate() {
            ensure!(
                names.insert(machine.name.to_ascii_lowercase()),
                "machines[{index}].name: {} is used twice",
                machine.name
            );
            let is_voter = machine.has_role("voter") || machine.has_role("witness");
            ensure!(
                is_voter || machine.is_worker(),
                "machines[{index}].role: must be voter, worker or witness"
            );
            let Some(address) = &machine.address else { continue };
            let address = address
                .parse::<Cidr>()
                .with_context(|| format!("machines[{index}].address"))?
                .address;
            ensure!(
                addresses.insert(address),
                "machines[{index}].address: {address} is used twice"
            );
            if is_voter {
                peers.push(address);
            }
        }
        // The peers are listed only if every voter has a static address.
        if self.machines.iter().any(|machine| !machine.is_worker() && machine.address.is_none()) {
            peers.clear();
        }
        let common = parse_patch(self.common.as_ref()).context("common")?;
        let mut patches = Vec::new();
        for (index, machine) in self.machines.iter().enumerate() {
            let defaults = json!({"cluster": {"peers": peers, "expect": self.count_founders()}});
            let settings = parse_patch(machine.config.as_ref())
                .with_context(|| format!("machines[{index}].config"))?;
            patches.push(vec![
                Patch::new(defaults)?,
                common.clone(),
                Patch::new(machine.to_config())?,
                settings,
            ]);
        }
        Ok(patches)
    }
}

fn parse_patch(fields: Option<&Value>) -> anyhow::Result<Patch> {
    let patch = Patch::new(fields.cloned().unwrap_or_else(|| json!({})))?;
    if let Some(field) =
        patch.list_fields().into_iter().find(|field| GENERATED.contains(&field.as_str()))
    {
        bail!("{field}: is generated, and does not belong in this file");
    }
    Ok(patch)
}
