//! Completes a merged project: profiles, implicit dependencies, the default network and resource names. Checks its
//! references.

use std::collections::BTreeSet;
use std::path::Path;

use super::{Environment, RESOURCES, merge};
use crate::document::{Map, Node, Value};
use crate::error::{Error, ErrorKind};
use crate::files::path_text;

/// Removes the services that none of `profiles` enables, and returns their names.
pub(super) fn select_profiles(root: &mut Node, profiles: &[String]) -> BTreeSet<String> {
    let is_enabled = |profile: &Node| {
        profiles.iter().any(|active| active == "*" || Some(active) == profile.as_text().as_ref())
    };
    let mut inactive = BTreeSet::new();
    if let Some(Value::Map(services)) = root.get_mut("services").map(|services| &mut services.value)
    {
        services.retain(|name, service| {
            let service_profiles = service.items_at("profiles");
            let is_active = service_profiles.is_empty() || service_profiles.iter().any(is_enabled);
            if !is_active {
                inactive.insert(name.clone());
            }
            is_active
        });
    }
    inactive
}

pub(super) fn list_external_volumes(root: &Node) -> Vec<String> {
    let external = root.entries_at("volumes").filter(|(_, volume)| volume.is_true_at("external"));
    external.map(|(key, volume)| volume.text_at("name").unwrap_or_else(|| key.clone())).collect()
}

/// Gives each variable without a value the one that it has in the environment.
pub(super) fn inherit_variables(variables: Option<&mut Node>, environment: &Environment) {
    for (name, node) in variables.into_iter().flat_map(Node::entries_mut) {
        if node.is_null()
            && let Some(value) = environment.get(name)
        {
            node.value = value.as_str().into();
        }
    }
}

/// Fills in the project's name and the defaults of its services and resources, and checks their references. `inactive`
/// has the services that the profiles leave out.
pub(super) fn complete(
    root: &mut Node,
    project: &str,
    directory: &Path,
    inactive: &BTreeSet<String>,
) -> Result<(), Error> {
    root.set("name", project);
    let active: BTreeSet<String> =
        root.entries_at("services").map(|(name, _)| name.clone()).collect();
    for (_, service) in root.ensure_map("services")?.entries_mut() {
        complete_service(service, directory)?;
        complete_dependencies(service, &active, inactive)?;
    }
    for section in RESOURCES {
        complete_resources(root, section, project)?;
    }
    Ok(())
}

/// Removes duplicate list items of a service, and sets the defaults of its build, its secrets' targets and its network.
fn complete_service(service: &mut Node, directory: &Path) -> Result<(), Error> {
    if service.get("build").is_none() {
        service.require("image")?;
    }
    merge::remove_duplicates(service);
    if let Some(build) = service.get_mut("build") {
        build.set_default("context", path_text(directory));
        if build.get("dockerfile_inline").is_none() {
            build.set_default("dockerfile", "Dockerfile");
        }
    }
    if let Some(Value::List(secrets)) = service.get_mut("secrets").map(|secrets| &mut secrets.value)
    {
        for secret in secrets {
            secret.set_default(
                "target",
                format!("/run/secrets/{}", secret.require("source")?.text()?),
            );
        }
    }
    let has_networks = service.entries_at("networks").next().is_some();
    match service.get("network_mode") {
        Some(mode) if has_networks => {
            return Err(mode.expected("either `network_mode` or `networks`"));
        }
        None if !has_networks => service.ensure_map("networks")?.set("default", Value::Null),
        Some(_) | None => {}
    }
    Ok(())
}

/// A dependency that follows from a reference to another service.
struct ImpliedDependency {
    name: String,
    /// An empty entry for `depends_on`, with the location of the reference.
    entry: Node,
    restarts: bool,
}

/// Lists the services that `links`, `volumes_from` and the namespace modes `service:NAME` refer to.
fn list_implied_dependencies(service: &Node) -> Result<Vec<ImpliedDependency>, Error> {
    let mut implied = Vec::new();
    for (key, restarts) in [("links", true), ("volumes_from", false)] {
        for item in service.items_at(key) {
            let text = item.text()?;
            // `container:NAME` does not refer to a service.
            if let Some(name) = text.split(':').next()
                && name != "container"
            {
                implied.push(ImpliedDependency {
                    name: name.to_owned(),
                    entry: item.derive(Value::Null),
                    restarts,
                });
            }
        }
    }
    for mode in ["network_mode", "ipc", "pid"].iter().filter_map(|key| service.get(key)) {
        if let Some(name) = mode.text()?.strip_prefix("service:") {
            implied.push(ImpliedDependency {
                name: name.to_owned(),
                entry: mode.derive(Value::Null),
                restarts: true,
            });
        }
    }
    Ok(implied)
}

/// Adds the implied dependencies to a service's `depends_on`, and sets the defaults of all. Each must name a defined
/// service, and a required one must name a service whose profile is active.
fn complete_dependencies(
    service: &mut Node,
    active: &BTreeSet<String>,
    inactive: &BTreeSet<String>,
) -> Result<(), Error> {
    for ImpliedDependency { name, mut entry, restarts } in list_implied_dependencies(service)? {
        if !service.entries_at("depends_on").any(|(declared, _)| *declared == name) {
            entry.set("restart", restarts);
            service.ensure_map("depends_on")?.insert(&name, entry);
        }
    }
    for (name, dependency) in service.get_mut("depends_on").into_iter().flat_map(Node::entries_mut)
    {
        dependency.check_map()?;
        dependency.set_default("condition", "service_started");
        dependency.set_default("required", true);
        if inactive.contains(name) && dependency.is_true_at("required") {
            return Err(dependency.location.error(ErrorKind::Unsupported(
                "the service's profile is not active; pass --profile",
            )));
        }
        if !active.contains(name) && !inactive.contains(name) {
            return Err(dependency.location.undefined("service", name));
        }
    }
    Ok(())
}

/// Reduces a top-level section (`networks`, `volumes`, `secrets` or `configs`) to the resources that services use, and
/// gives each its default name. Only the network `default` may be used without a declaration.
fn complete_resources(root: &mut Node, section: &'static str, project: &str) -> Result<(), Error> {
    let declared = root.remove(section);
    let mut used = Map::new();
    for (key, reference) in
        root.entries_at("services").flat_map(|(_, service)| list_references(service, section))
    {
        let declaration = declared.iter().flat_map(Node::entries).find(|(name, _)| **name == key);
        let mut resource = match declaration {
            Some((_, resource)) => resource.clone(),
            None if section == "networks" && key == "default" => reference.derive(Value::Null),
            None => return Err(reference.location.undefined(section.trim_end_matches('s'), &key)),
        };
        let name =
            if resource.is_true_at("external") { key.clone() } else { format!("{project}_{key}") };
        resource.set_default("name", name);
        if section == "networks" {
            resource.ensure_map("ipam")?;
        }
        used.insert(key, resource);
    }
    root.set(section, used);
    Ok(())
}

fn list_references<'a>(service: &'a Node, section: &str) -> Vec<(String, &'a Node)> {
    if section == "networks" {
        return service.entries_at(section).map(|(name, node)| (name.clone(), node)).collect();
    }
    let of_build = service.get("build").map(|build| build.items_at(section)).unwrap_or_default();
    let items = service.items_at(section).iter().chain(of_build);
    let items = items.filter(|item| item.text_at("type").is_none_or(|kind| kind == "volume"));
    let source =
        |item: &Node| item.text_at("source").or(item.as_text()).filter(|source| !source.is_empty());
    items.filter_map(|item| Some((source(item)?, item))).collect()
}
