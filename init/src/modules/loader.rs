//! Kernel module loader (the counterpart of modprobe), driven by the image's module index.
//!
//! The index and module files are generated at image build time (see the image crate's `modules`).
//! While the root is still writable, each module file is deleted after loading to free initramfs memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};

use podium_init::hardware::matches;
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::coldplug::DeviceScan;
use super::pack;
use crate::hardware_wait;

/// A group of modules that are loaded by name at the same stage. Corresponds to a keyword in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum ModuleList {
    /// Before the machine config is read.
    Early,
    /// Before `node` starts.
    Data,
    /// While `node` starts: modules that only multi-machine clusters need.
    Late,
    /// Before an EFI system partition is mounted.
    Esp,
    /// Before all other modules: watchdog drivers.
    Guard,
    /// If the machine has no hardware watchdog.
    SoftGuard,
    /// Before efivarfs is mounted.
    Variables,
    /// Before a medium is mounted.
    Medium,
    /// Before an encrypted STATE is opened.
    Encryption,
}

/// `MODULE_INIT_COMPRESSED_FILE` of linux/module.h.
const COMPRESSED: i32 = 4;

/// The image's module index.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Index {
    /// Each module's dependencies, in loading order.
    dependencies: BTreeMap<String, Vec<String>>,
    /// Globs on modaliases, and the module for each.
    aliases: Vec<(String, String)>,
    /// Modules to be loaded by name.
    listed: Vec<(ModuleList, String)>,
    /// The modules that are in the pack instead of a file of their own.
    packed: BTreeMap<String, pack::Entry>,
}

impl Index {
    /// Parses the index. Ignores unknown record types, which a newer image may have.
    pub(crate) fn parse(text: &str) -> Self {
        let mut index = Self::default();
        for line in text.lines() {
            let mut words = line.split(' ').map(str::to_owned);
            match (words.next().as_deref(), words.next(), words.next()) {
                (Some("module"), Some(name), first) => {
                    index.dependencies.insert(name, first.into_iter().chain(words).collect());
                }
                (Some("alias"), Some(pattern), Some(name)) => index.aliases.push((pattern, name)),
                (Some("packed"), Some(name), Some(entry)) => {
                    index.packed.extend(pack::Entry::parse(&entry).map(|entry| (name, entry)));
                }
                (Some("load"), Some(list), Some(name)) => {
                    let list = match list.as_str() {
                        "early" => ModuleList::Early,
                        "data" => ModuleList::Data,
                        "late" => ModuleList::Late,
                        "esp" => ModuleList::Esp,
                        "guard" => ModuleList::Guard,
                        "softguard" => ModuleList::SoftGuard,
                        "variables" => ModuleList::Variables,
                        "medium" => ModuleList::Medium,
                        "encryption" => ModuleList::Encryption,
                        _ => continue,
                    };
                    index.listed.push((list, name));
                }
                _ => {}
            }
        }
        index
    }

    /// The modules for a device.
    fn for_modalias(&self, modalias: &str) -> impl Iterator<Item = &str> {
        self.aliases
            .iter()
            .filter(move |(pattern, _)| matches(pattern, modalias))
            .map(|(_, name)| name.as_str())
    }

    fn listed(&self, requested: ModuleList) -> impl Iterator<Item = &str> {
        self.listed
            .iter()
            .filter(move |(list, _)| *list == requested)
            .map(|(_, name)| name.as_str())
    }
}

/// Loads kernel modules and tracks which are loaded.
#[derive(Debug)]
pub(crate) struct ModuleLoader {
    folder: PathBuf,
    index: Index,
    pub(super) loaded: BTreeSet<String>,
    declined: BTreeSet<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Insertion {
    Loaded,
    /// The driver found no device or does not support this CPU, which is not an error.
    Declined,
}

/// Error loading a kernel module.
#[derive(Debug, thiserror::Error)]
#[error("loading the module {name}")]
pub(crate) struct LoadError {
    name: String,
    #[source]
    source: io::Error,
}

impl ModuleLoader {
    /// Reads the index of `folder`; without one there is nothing to load.
    pub(crate) fn open(folder: &Path) -> Self {
        let text = fs::read_to_string(folder.join("index")).unwrap_or_default();
        Self {
            folder: folder.to_owned(),
            index: Index::parse(&text),
            loaded: BTreeSet::new(),
            declined: BTreeSet::new(),
        }
    }

    /// How many modules were loaded.
    pub(crate) fn count(&self) -> usize {
        self.loaded.len()
    }

    /// Records a module that another process has loaded.
    pub(crate) fn mark_loaded(&mut self, name: String) {
        self.loaded.insert(name);
    }

    /// Tries to load every module in the list and returns the errors.
    pub(crate) fn load_list(&mut self, list: ModuleList) -> Vec<LoadError> {
        let names: Vec<String> = self.index.listed(list).map(str::to_owned).collect();
        names.iter().filter_map(|name| self.load(name).err()).collect()
    }

    /// Loads drivers for all present devices (coldplug), repeating until no new devices appear.
    pub(crate) fn load_for_devices(&mut self) -> Vec<LoadError> {
        let mut failed = Vec::new();
        let mut scan = DeviceScan::new(Path::new("/sys"));
        loop {
            let fresh = scan.list_new_modaliases();
            if fresh.is_empty() {
                return failed;
            }
            for modalias in fresh {
                failed.extend(self.load_for_modalias(&modalias));
            }
        }
    }

    /// Loads the drivers for one device.
    pub(crate) fn load_for_modalias(&mut self, modalias: &str) -> Vec<LoadError> {
        let names: Vec<String> = self.index.for_modalias(modalias).map(str::to_owned).collect();
        names.iter().filter_map(|name| self.load(name).err()).collect()
    }

    /// Returns true if the image has the module, either loadable or built in.
    pub(crate) fn has(&self, name: &str) -> bool {
        self.index.dependencies.contains_key(name) || Path::new("/sys/module").join(name).exists()
    }

    /// Loads a module after its dependencies.
    pub(crate) fn load(&mut self, name: &str) -> Result<(), LoadError> {
        if self.loaded.contains(name) {
            return Ok(());
        }
        let needed = self.index.dependencies.get(name).cloned().unwrap_or_default();
        for module in needed.iter().map(String::as_str).chain([name]) {
            if self.declined.contains(module) {
                return Ok(());
            }
            if self.loaded.contains(module) {
                continue;
            }
            let outcome = self
                .insert(module)
                .map_err(|source| LoadError { name: module.to_owned(), source })?;
            if outcome == Insertion::Declined {
                // A module that needs it would only fail for its missing symbols.
                self.declined.insert(module.to_owned());
                return Ok(());
            }
            self.loaded.insert(module.to_owned());
        }
        Ok(())
    }

    /// Loads one module into the kernel, without its dependencies, and deletes its file to free memory. The result is
    /// [`Insertion::Declined`] if the module does not support this machine.
    fn insert(&self, module: &str) -> io::Result<Insertion> {
        let _wait = hardware_wait::begin(hardware_wait::DEVICE_TIMEOUT);
        let state = fs::read(format!("/sys/module/{module}/initstate"));
        if state.is_ok_and(|state| state == b"live\n") {
            return Ok(Insertion::Loaded);
        }
        let path = self.folder.join(format!("{module}.ko"));
        let (file, flags) = match self.index.packed.get(module) {
            Some(entry) => (entry.open(), COMPRESSED),
            None => (fs::File::open(&path), 0),
        };
        // By default these modules create interfaces, whose names the config or a pod is likely to use.
        let parameters = match module {
            "bonding" => c"max_bonds=0",
            "ifb" => c"numifbs=0",
            _ => c"",
        };
        let file = match file {
            // Another init process has loaded the module and deleted its file, as /sys/module confirms.
            Err(error)
                if error.kind() == io::ErrorKind::NotFound
                    && Path::new("/sys/module").join(module).exists() =>
            {
                return Ok(Insertion::Loaded);
            }
            opened => opened?,
        };
        match rustix::system::finit_module(file.as_fd(), parameters, flags) {
            Ok(()) | Err(Errno::EXIST) => {
                let _ = fs::remove_file(&path);
                Ok(Insertion::Loaded)
            }
            Err(error) if is_declined(module, error) => Ok(Insertion::Declined),
            Err(error) => Err(error.into()),
        }
    }
}

/// Whether a module's error means that it does not apply to this machine. An EDAC driver returns `EBUSY` if the
/// firmware reports memory errors itself, as on HPE servers, or if another EDAC driver has the memory controller.
fn is_declined(module: &str, error: Errno) -> bool {
    matches!(error, Errno::NODEV | Errno::OPNOTSUPP)
        || (error == Errno::BUSY && module.ends_with("_edac"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "module failover\nmodule net_failover failover\nmodule virtio_net failover net_failover\n\
        alias virtio:d00000001v* virtio_net\nload early virtio_net\nload esp vfat\nfuture x y\n";

    #[test]
    fn module_index_is_parsed() {
        let index = Index::parse(TEXT);
        assert_eq!(
            index.dependencies.get("virtio_net"),
            Some(&vec!["failover".to_owned(), "net_failover".to_owned()])
        );
        assert_eq!(index.dependencies.get("failover"), Some(&Vec::new()));
        assert_eq!(
            index.for_modalias("virtio:d00000001v00001AF4").collect::<Vec<_>>(),
            ["virtio_net"]
        );
        assert_eq!(index.for_modalias("virtio:d00000002v00001AF4").count(), 0);
        assert_eq!(index.listed(ModuleList::Esp).collect::<Vec<_>>(), ["vfat"]);
    }

    #[test]
    fn modalias_globs_follow_kernel_syntax() {
        assert!(matches("pci:v00001AF4d*sv*", "pci:v00001AF4d00001000sv00001AF4"));
        assert!(!matches("pci:v00001AF4d*sv*", "pci:v00008086d00001000"));
        assert!(matches("acpi*:PNP0C0C:*", "acpi:PNP0C0C:"));
        assert!(matches("scsi:t-0x0[07e]*", "scsi:t-0x07"));
        assert!(matches("x[0-3]", "x2") && !matches("x[0-3]", "x4"));
        assert!(!matches("x[0-3", "x2"));
    }

    #[test]
    fn missing_module_is_reported_and_loading_continues() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::write(
            folder.path().join("index"),
            "module a\nmodule b a\nload early b\nload early c\n",
        )
        .expect("written");
        let mut loader = ModuleLoader::open(folder.path());
        let failed: Vec<String> =
            loader.load_list(ModuleList::Early).iter().map(ToString::to_string).collect();
        assert_eq!(failed, ["loading the module a", "loading the module c"]);
        assert_eq!(loader.count(), 0);
    }

    #[test]
    fn busy_is_an_error_except_from_edac_drivers() {
        assert!(is_declined("skx_edac", Errno::BUSY) && is_declined("e1000e", Errno::NODEV));
        assert!(!is_declined("e1000e", Errno::BUSY) && !is_declined("skx_edac", Errno::NOMEM));
    }
}
