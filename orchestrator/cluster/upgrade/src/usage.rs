//! Detection of the kernel modules and container runtimes that a machine depends on, and of the routes and
//! volumes that depend on its release.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use podium_init::config::{LinkKind, Machine};
use podium_store::View;
use podium_types::gateway::rollback;
use podium_types::k8s::api::node::v1::RuntimeClass;
use podium_types::kind::resources;
use podium_types::kinds::podium::replicated_volume::ReplicatedVolume;
use podium_types::version_gate::Version;
use podium_types::{GroupResource, ObjectKey, object};
use serde_json::Value;

/// The parts of an image that are in use, each with a description of one user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Usage {
    /// By module name, with underscores for dashes.
    pub(crate) modules: BTreeMap<String, String>,
    /// By RuntimeClass handler.
    pub(crate) runtimes: BTreeMap<String, String>,
    /// A protection that a release before 0.5.0 would ignore, unless a machine already runs one.
    pub(crate) protected_route: Option<String>,
    /// The `namespace/name` of the claim of a shared volume.
    pub(crate) shared_claim: Option<String>,
}

impl Usage {
    /// Reads the current usage. `sys` is the sysfs root. Blocks.
    pub(crate) fn observe(config: &Machine, sys: &Path, state: &View) -> Self {
        let mut modules = list_active_modules(sys);
        modules.extend(list_configured_modules(config));
        Self {
            modules,
            runtimes: list_handlers(state),
            protected_route: find_protected_route(state),
            shared_claim: find_shared_claim(state),
        }
    }
}

fn list_configured_modules(config: &Machine) -> BTreeMap<String, String> {
    let listed = config.modules.iter().map(|name| (name.as_str(), "machine.modules"));
    let for_links = config.network.links.iter().filter_map(|link| match link.kind {
        LinkKind::Port(_) => None,
        LinkKind::Bond { .. } => Some(("bonding", "machine.network.links")),
        LinkKind::Vlan { .. } => Some(("8021q", "machine.network.links")),
    });
    listed.chain(for_links).map(|(name, field)| (name.to_owned(), field.to_owned())).collect()
}

/// Lists the modules that drive a device, or that something other than a module refers to, such as a mount or a socket.
/// A mere dependency of another module does not count, because the next kernel's may differ.
fn list_active_modules(sys: &Path) -> BTreeMap<String, String> {
    let describe_user = |module: &Path| {
        let device = find_bound_device(module).map(|device| format!("the device {device}"));
        device.or_else(|| has_direct_references(module).then(|| "the kernel or a pod".to_owned()))
    };
    let modules = list_directory(&sys.join("module"));
    modules.iter().filter_map(|path| Some((file_name(path), describe_user(path)?))).collect()
}

/// A driver's directory has a symlink to each of its devices, and one to its module.
fn find_bound_device(module: &Path) -> Option<String> {
    let drivers = list_directory(&module.join("drivers"));
    let entries = drivers.iter().flat_map(|driver| list_directory(driver));
    let links = entries.filter(|entry| entry.is_symlink());
    links.map(|link| file_name(&link)).filter(|name| name != "module").min()
}

fn has_direct_references(module: &Path) -> bool {
    // A built-in module has no reference count.
    let text = fs::read_to_string(module.join("refcnt")).unwrap_or_default();
    let references: usize = text.trim().parse().unwrap_or_default();
    references > list_directory(&module.join("holders")).len()
}

/// RuntimeClasses count in place of running pods, which a drain has removed when the last check runs.
fn list_handlers(state: &View) -> BTreeMap<String, String> {
    let prefix = ObjectKey::prefix(&resources::RUNTIME_CLASSES, None);
    let classes = state
        .range(&prefix)
        .filter_map(|record| serde_json::from_slice::<RuntimeClass>(&record.value).ok());
    let describe = |class: RuntimeClass| {
        (class.handler, format!("the RuntimeClass {}", class.metadata.name.unwrap_or_default()))
    };
    classes.map(describe).collect()
}

/// While a machine runs an earlier release, nothing new can be protected, and an unfinished upgrade must be able to roll
/// back.
fn find_protected_route(state: &View) -> Option<String> {
    let list = |resource: &GroupResource| -> Vec<Value> {
        let prefix = ObjectKey::prefix(resource, None);
        state
            .range(&prefix)
            .filter_map(|record| serde_json::from_slice(&record.value).ok())
            .collect()
    };
    let is_earlier = |machine: &Value| {
        let version = object::str_at(machine, &["status", "os", "running", "version"]);
        version.and_then(Version::parse).is_some_and(|version| version < Version::PROTECTED_ROUTES)
    };
    if list(&resources::MACHINES).iter().any(is_earlier)
        && list(&resources::ACCESS_POLICIES).is_empty()
    {
        return None;
    }
    rollback::find_protected(list)
}

fn find_shared_claim(state: &View) -> Option<String> {
    let prefix = ObjectKey::prefix(&resources::REPLICATED_VOLUMES, None);
    let volumes = state
        .range(&prefix)
        .filter_map(|record| serde_json::from_slice::<ReplicatedVolume>(&record.value).ok());
    volumes.filter(|volume| volume.spec.export.is_some()).map(|volume| volume.spec.claim).next()
}

fn list_directory(path: &Path) -> Vec<PathBuf> {
    fs::read_dir(path).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
}

fn file_name(path: &Path) -> String {
    path.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn module_is_active_with_a_device_or_a_direct_reference() {
        let directory = tempfile::tempdir().expect("a directory");
        let sys = directory.path();
        let link = |path: String, target: String| {
            let (path, target) = (sys.join(path), sys.join(target));
            fs::create_dir_all(path.with_file_name("")).expect("created");
            fs::create_dir_all(&target).expect("created");
            symlink(target, path).expect("linked");
        };
        for driver in ["cp210x", "ch341"] {
            link(format!("module/{driver}/drivers/usb:{driver}"), format!("drivers/{driver}"));
            link(format!("drivers/{driver}/module"), format!("module/{driver}"));
            fs::write(sys.join(format!("drivers/{driver}/bind")), "").expect("written");
            link(format!("module/usbserial/holders/{driver}"), format!("module/{driver}"));
        }
        link("drivers/cp210x/1-2:1.0".to_owned(), "devices/1-2:1.0".to_owned());
        fs::create_dir(sys.join("module/xfs")).expect("created");
        for (module, references) in [("ch341", "0\n"), ("usbserial", "2\n"), ("xfs", "1\n")] {
            fs::write(sys.join(format!("module/{module}/refcnt")), references).expect("written");
        }
        assert_eq!(
            serde_json::json!(list_active_modules(sys)),
            serde_json::json!({"cp210x": "the device 1-2:1.0", "xfs": "the kernel or a pod"})
        );
    }
}
