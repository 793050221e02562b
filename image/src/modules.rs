//! Kernel module selection, dependency resolution and the module index for `init` (the counterpart of depmod).
//!
//! Debian's package has no modules.dep, so dependencies come from each module's `.modinfo`. Modules are stored
//! decompressed, because the initramfs is compressed as a whole and the kernel's xz decoder is slow under emulation.
//! `init` deletes each module file after loading it, which frees the memory. Modules that most machines never load stay
//! compressed in one file, the pack, which `init` moves to disk.
//!
//! The index is a text file with one record per line:
//!
//! ```text
//! module NAME DEPENDENCY…      names as in file names; transitive dependencies in load order
//! alias PATTERN NAME           a glob on a device's modalias
//! load WHEN NAME               WHEN is a `LoadStage` keyword
//! packed NAME OFFSET:LENGTH:SHA256
//! ```
//!
//! A second file has a line `PATTERN NAME` for each name by which the kernel may request a module. NAME is `-` for a
//! built-in module.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use podium_init::Architecture;

use crate::bytes::sha256_hex;
use crate::deb::{self, DebError};
use crate::elf::{self, ElfError};
use crate::{Hardware, Variant};

mod list;
mod metal;
mod on_demand;

pub use list::{BUSES, LoadStage, ModuleSpec, WANTED};
pub use on_demand::on_demand;

/// Error selecting kernel modules.
#[derive(Debug, thiserror::Error)]
pub enum ModuleError {
    /// The kernel has no such module.
    #[error("the kernel package has no module {name}, needed by {needed_by}")]
    Missing {
        name: String,
        /// The module or list that requires the missing module.
        needed_by: String,
    },
    /// A module's file cannot be decompressed.
    #[error("decompressing the module {name}")]
    Decompress {
        name: String,
        #[source]
        source: DebError,
    },
    /// A module's file cannot be read.
    #[error("reading the module {name}")]
    Elf {
        name: String,
        #[source]
        source: ElfError,
    },
    /// The module dependencies form a cycle.
    #[error("the module {0} depends on itself")]
    Cycle(String),
    /// The bare-metal image has no driver for a device listed in `cards.txt`.
    #[error("no driver for {0}")]
    MissingDriver(String),
}

/// Metadata from a module's `.modinfo` section.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ModuleInfo {
    /// Direct hard and soft dependencies, by canonical name.
    pub depends: Vec<String>,
    /// Globs on modaliases.
    pub aliases: Vec<String>,
    /// The firmware files that the module may request, as globs.
    pub firmware: Vec<String>,
}

/// The selected modules.
#[derive(Clone, Debug, Default)]
pub struct Modules {
    /// The files by canonical name (dashes as underscores), decompressed.
    pub files: BTreeMap<String, Vec<u8>>,
    /// Modules that keep Debian's xz compression. The pack is their concatenation.
    pub packed: BTreeMap<String, Vec<u8>>,
    /// The module index that `init` reads.
    pub index: String,
    /// The names and aliases that `modprobe` resolves.
    pub aliases: String,
    /// [`ModuleInfo::firmware`] by module.
    pub firmware: BTreeMap<String, Vec<String>>,
}

/// The kernel treats `-` and `_` alike; files use either.
pub fn canonical(name: &str) -> String {
    name.replace('-', "_")
}

/// Parses the kernel's list of built-in modules, which has lines like `kernel/drivers/nvme/host/nvme.ko`.
pub fn built_in(list: &[u8]) -> Vec<String> {
    let text = String::from_utf8_lossy(list);
    let files = text.lines().filter_map(|path| path.rsplit('/').next()?.strip_suffix(".ko"));
    files.map(canonical).collect()
}

/// Parses the `.modinfo` section: NUL-terminated `key=value` strings.
pub fn parse_modinfo(section: &[u8]) -> ModuleInfo {
    let mut info = ModuleInfo::default();
    for entry in section.split(|byte| *byte == 0) {
        let text = String::from_utf8_lossy(entry);
        let Some((key, value)) = text.split_once('=') else { continue };
        match key {
            "depends" => {
                info.depends
                    .extend(value.split(',').filter(|name| !name.is_empty()).map(canonical));
            }
            "alias" => info.aliases.push(value.to_owned()),
            "firmware" => info.firmware.push(value.to_owned()),
            _ => {}
        }
    }
    info
}

/// Returns the modules of an image variant, excluding those that are `built_in`.
pub fn list<'a>(variant: &'a Variant, built_in: &[String]) -> Vec<ModuleSpec<'a>> {
    let architecture_modules = match variant.architecture {
        Architecture::Amd64 => list::AMD64,
        Architecture::Arm64 => list::ARM64,
    };
    let mut modules: Vec<ModuleSpec<'a>> = [architecture_modules, WANTED].concat();
    if variant.hardware == Hardware::Metal {
        modules.extend(metal::all(variant.architecture).collect::<Vec<_>>());
    }
    let requested =
        |name| list::wanted(name, LoadStage::Hardware, "requested in the build options");
    modules.extend(variant.modules.iter().map(String::as_str).map(requested));
    modules.extend(
        variant.graphics.iter().flat_map(|vendor| vendor.modules()).copied().map(requested),
    );
    modules.retain(|module| !built_in.contains(&canonical(module.name)));
    modules
}

/// Selects `wanted` and their dependencies from the kernel package's files (`…/NAME.ko.xz` by path).
pub fn select(
    package: &deb::Tree,
    wanted: &[ModuleSpec],
    variant: &Variant,
) -> Result<Modules, ModuleError> {
    let by_name: BTreeMap<String, &Vec<u8>> = package
        .iter()
        .filter_map(|(path, bytes)| {
            let file = path.rsplit('/').next()?;
            Some((canonical(file.strip_suffix(".ko.xz")?), bytes))
        })
        .collect();
    let is_metal = variant.hardware == Hardware::Metal;
    let ResolvedModules { mut files, infos } = resolve_dependencies(&by_name, wanted, is_metal)?;
    if is_metal {
        metal::check_cards(&infos, variant.architecture)?;
    }
    // Rarely loaded modules stay compressed and are concatenated into one pack file. The index has their offsets.
    let is_rare = |when| when == LoadStage::OnDemand || (is_metal && when == LoadStage::Hardware);
    let mut always_loaded = Vec::new();
    for module in wanted.iter().filter(|module| !is_rare(module.when)) {
        add_in_load_order(&infos, &canonical(module.name), &mut Vec::new(), &mut always_loaded)?;
    }
    let rare = files.extract_if(.., |name, _| !always_loaded.contains(name));
    let packed = rare.filter_map(|(name, _)| Some((name.clone(), by_name.get(&name)?.to_vec())));
    let packed: BTreeMap<String, Vec<u8>> = packed.collect();
    let buses = [BUSES, if is_metal { metal::BUSES } else { &[] }].concat();
    let mut index = index(&infos, wanted, &buses)?;
    let mut offset = 0;
    for (name, bytes) in &packed {
        let _ = writeln!(index, "packed {name} {offset}:{}:{}", bytes.len(), sha256_hex(bytes));
        offset += bytes.len();
    }
    let aliases = alias_table(package, &infos);
    Ok(Modules { files, packed, index, aliases, firmware: list_firmware(package, infos) })
}

/// Modules and all their dependencies, by canonical name.
struct ResolvedModules {
    /// The decompressed files.
    files: BTreeMap<String, Vec<u8>>,
    infos: BTreeMap<String, ModuleInfo>,
}

/// Decompresses the `wanted` modules and their transitive dependencies. `by_name` has the kernel's compressed modules.
/// Images for physical machines (`is_metal`) also get soft dependencies.
fn resolve_dependencies(
    by_name: &BTreeMap<String, &Vec<u8>>,
    wanted: &[ModuleSpec],
    is_metal: bool,
) -> Result<ResolvedModules, ModuleError> {
    let mut files = BTreeMap::new();
    let mut infos: BTreeMap<String, ModuleInfo> = BTreeMap::new();
    let mut pending: Vec<(String, String)> =
        wanted.iter().map(|module| (canonical(module.name), "the list".to_owned())).collect();
    while let Some((name, needed_by)) = pending.pop() {
        if infos.contains_key(&name) {
            continue;
        }
        let Some(compressed) = by_name.get(&name) else {
            return Err(ModuleError::Missing { name, needed_by });
        };
        let file = deb::unxz(compressed)
            .map_err(|source| ModuleError::Decompress { name: name.clone(), source })?;
        let section = elf::section(&file, ".modinfo")
            .map_err(|source| ModuleError::Elf { name: name.clone(), source })?;
        let mut info = parse_modinfo(section);
        // Later kernels have merged some of these modules.
        let soft_dependencies = metal::SOFT_DEPENDENCIES.iter().filter(|(module, needed)| {
            is_metal && *module == name && by_name.contains_key(*needed)
        });
        info.depends.extend(soft_dependencies.map(|(_, needed)| (*needed).to_owned()));
        pending.extend(info.depends.iter().map(|dependency| (dependency.clone(), name.clone())));
        infos.insert(name.clone(), info);
        files.insert(name, file);
    }
    Ok(ResolvedModules { files, infos })
}

/// Lists the firmware of the selected modules and of built-in drivers, whose entries have the form
/// `NAME.firmware=FILE`.
fn list_firmware(
    package: &deb::Tree,
    infos: BTreeMap<String, ModuleInfo>,
) -> BTreeMap<String, Vec<String>> {
    let mut by_module: BTreeMap<_, _> =
        infos.into_iter().map(|(name, info)| (name, info.firmware)).collect();
    for (_, text) in package.iter().filter(|(path, _)| path.ends_with("/modules.builtin.modinfo")) {
        let text = String::from_utf8_lossy(text);
        for (name, file) in text.split('\0').filter_map(|entry| entry.split_once(".firmware=")) {
            by_module.entry(name.to_owned()).or_default().push(file.to_owned());
        }
    }
    by_module
}

/// Generates the table for `modprobe`. It omits device aliases, which have a colon: `init` loads drivers itself.
fn alias_table(package: &deb::Tree, infos: &BTreeMap<String, ModuleInfo>) -> String {
    let mut text = String::new();
    for (name, info) in infos {
        let aliases = info.aliases.iter().filter(|alias| !alias.contains([':', ' ']));
        for alias in aliases.chain([name]).collect::<BTreeSet<_>>() {
            let _ = writeln!(text, "{alias} {name}");
        }
    }
    let lists = package.iter().filter(|(path, _)| path.ends_with("/modules.builtin"));
    for name in lists.flat_map(|(_, list)| built_in(list)) {
        let _ = writeln!(text, "{name} -");
    }
    text
}

/// Generates the module index, with aliases for the given buses only. Fails on a dependency cycle.
pub fn index(
    infos: &BTreeMap<String, ModuleInfo>,
    wanted: &[ModuleSpec],
    buses: &[&str],
) -> Result<String, ModuleError> {
    let mut text = String::new();
    for name in infos.keys() {
        let mut order = Vec::new();
        add_in_load_order(infos, name, &mut Vec::new(), &mut order)?;
        let dependencies: Vec<&str> =
            order.iter().filter(|other| *other != name).map(String::as_str).collect();
        let _ =
            writeln!(text, "{}", format!("module {name} {}", dependencies.join(" ")).trim_end());
    }
    for (name, info) in infos {
        let mut aliases: BTreeSet<&String> = info.aliases.iter().collect();
        aliases.retain(|alias| buses.iter().any(|bus| alias.starts_with(bus)));
        for alias in aliases {
            let _ = writeln!(text, "alias {} {name}", alias.replace(' ', "?"));
        }
    }
    let is_preloaded = |module: &&ModuleSpec<'_>| {
        !matches!(module.when, LoadStage::Hardware | LoadStage::OnDemand)
    };
    for module in wanted.iter().filter(is_preloaded) {
        let _ = writeln!(text, "load {} {}", module.when.word(), canonical(module.name));
    }
    Ok(text)
}

/// Appends `name` to `order` after its transitive dependencies. `path` is the chain of dependents that led here, and
/// detects cycles.
fn add_in_load_order(
    infos: &BTreeMap<String, ModuleInfo>,
    name: &str,
    path: &mut Vec<String>,
    order: &mut Vec<String>,
) -> Result<(), ModuleError> {
    if order.iter().any(|done| done == name) {
        return Ok(());
    }
    if path.iter().any(|dependent| dependent == name) {
        return Err(ModuleError::Cycle(name.to_owned()));
    }
    path.push(name.to_owned());
    for dependency in infos.get(name).map(|info| info.depends.as_slice()).unwrap_or_default() {
        add_in_load_order(infos, dependency, path, order)?;
    }
    path.pop();
    order.push(name.to_owned());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(depends: &[&str], aliases: &[&str]) -> ModuleInfo {
        let own = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
        ModuleInfo { depends: own(depends), aliases: own(aliases), firmware: Vec::new() }
    }

    #[test]
    fn modinfo_gives_dependencies_and_aliases() {
        let section = b"license=GPL\0depends=net-failover,failover\0\0alias=virtio:d00000001v*\0alias=fs-x\0depends=\0";
        assert_eq!(
            parse_modinfo(section),
            info(&["net_failover", "failover"], &["virtio:d00000001v*", "fs-x"])
        );
    }

    #[test]
    fn firmware_of_modules_and_built_in_drivers_is_listed() {
        let infos = [("ice".to_owned(), parse_modinfo(b"firmware=a.pkg\0firmware=b/*\0"))].into();
        let built_in = b"usb.license=GPL\0usb.firmware=c.bin\0".to_vec();
        let found =
            list_firmware(&[("lib/modules.builtin.modinfo".to_owned(), built_in)].into(), infos);
        assert_eq!(found["ice"], ["a.pkg", "b/*"]);
        assert_eq!(found["usb"], ["c.bin"]);
    }

    #[test]
    fn built_in_list_yields_canonical_module_names() {
        let list = b"kernel/drivers/nvme/host/nvme-core.ko\nkernel/fs/fat/fat.ko\n";
        assert_eq!(built_in(list), ["nvme_core", "fat"]);
    }

    #[test]
    fn index_lists_dependencies_in_load_order() {
        let infos = BTreeMap::from([
            ("virtio_net".to_owned(), info(&["net_failover"], &["virtio:d00000001v*", "net-pf-1"])),
            ("net_failover".to_owned(), info(&["failover"], &[])),
            ("failover".to_owned(), info(&[], &[])),
        ]);
        let wanted = [ModuleSpec { name: "virtio_net", when: LoadStage::Early, reason: "a test" }];
        assert_eq!(
            index(&infos, &wanted, BUSES).expect("no circle"),
            "module failover\nmodule net_failover failover\nmodule virtio_net failover net_failover\n\
             alias virtio:d00000001v* virtio_net\nload early virtio_net\n"
        );
    }

    #[test]
    fn dependency_cycle_is_rejected() {
        let infos = BTreeMap::from([
            ("a".to_owned(), info(&["b"], &[])),
            ("b".to_owned(), info(&["a"], &[])),
        ]);
        assert!(matches!(index(&infos, &[], BUSES), Err(ModuleError::Cycle(_))));
    }

    #[test]
    fn missing_module_error_names_the_module() {
        let wanted = [ModuleSpec { name: "no-such", when: LoadStage::Early, reason: "a test" }];
        let error =
            select(&deb::Tree::new(), &wanted, &Variant::default()).expect_err("nothing there");
        assert_eq!(
            error.to_string(),
            "the kernel package has no module no_such, needed by the list"
        );
    }
}
