//! Rewrites one Compose file in the long syntax, with absolute paths, so that merging and translation handle a single
//! form.

use std::collections::BTreeSet;
use std::path::Path;

use super::{Environment, PORTABLE_SOURCE, RESOURCES, resolve_path, short_syntax};
use crate::document::{Map, Node, Tag, Value};
use crate::error::{Error, ErrorKind, Warning};
use crate::files::{clean, path_text, relative};
use crate::scalars::split_words;

pub(super) struct Rewriter<'a> {
    /// The directory from which this file's relative paths start.
    pub(super) base: &'a Path,
    pub(super) project_directory: &'a Path,
    pub(super) environment: &'a Environment,
    pub(super) warnings: &'a mut BTreeSet<Warning>,
}

impl Rewriter<'_> {
    /// Rewrites each service, network, volume, secret and config of a document in the long syntax, and drops the
    /// obsolete `version`.
    pub(super) fn rewrite(&mut self, document: &mut Node) -> Result<(), Error> {
        document.check_map()?;
        document.remove("version");
        for (section, definitions) in document.entries_mut() {
            if section != "services" && !RESOURCES.contains(&section.as_str()) {
                continue;
            }
            definitions.check_map()?;
            for (_, definition) in definitions.entries_mut() {
                definition.check_map()?;
                if section == "services" {
                    self.rewrite_service(definition)?;
                } else {
                    self.rewrite_resource(definition)?;
                }
            }
        }
        Ok(())
    }

    fn rewrite_resource(&self, resource: &mut Node) -> Result<(), Error> {
        if let Some(name) =
            resource.get("external").and_then(|external| external.get("name")).cloned()
        {
            resource.insert("name", name);
            resource.set("external", true);
        }
        resource.get_mut("labels").map(rewrite_as_string_map).transpose()?;
        resource.get_mut("driver_opts").map(rewrite_as_string_map).transpose()?;
        resource.get_mut("file").map(|file| self.resolve(file)).transpose()?;
        Ok(())
    }

    /// Rewrites each key of a service that has several notations in its long one. Null and `!reset` values are left for
    /// the merge.
    fn rewrite_service(&mut self, service: &mut Node) -> Result<(), Error> {
        for (key, node) in
            service.entries_mut().filter(|(_, node)| !node.is_null() && node.tag != Tag::Reset)
        {
            match key.as_str() {
                "annotations" | "environment" | "labels" | "sysctls" => {
                    rewrite_as_string_map(node)?;
                }
                "build" => self.rewrite_build(node)?,
                "command" | "entrypoint" => self.rewrite_command(node)?,
                "configs" | "secrets" => {
                    rewrite_items(node, |item| Ok(vec![wrap_in_map(item, "source")]))?;
                }
                "depends_on" | "networks" => rewrite_names_as_map(node)?,
                "deploy" => drop(node.get_mut("labels").map(rewrite_as_string_map).transpose()?),
                "devices" => rewrite_items(node, |item| {
                    Ok(vec![parse_unless_map(item, short_syntax::parse_device)?])
                })?,
                "dns" | "dns_search" | "tmpfs" => wrap_scalar_in_list(node),
                "env_file" | "label_file" => {
                    wrap_scalar_in_list(node);
                    rewrite_items(node, |item| Ok(vec![self.rewrite_env_file(item)?]))?;
                }
                "expose" | "group_add" => {
                    rewrite_items(node, |item| Ok(vec![item.derive(item.text()?)]))?;
                }
                "extra_hosts" => rewrite_hosts(node)?,
                "healthcheck" => {
                    if let Some(test) = node.get_mut("test").filter(|test| test.as_text().is_some())
                    {
                        test.value =
                            vec![test.derive("CMD-SHELL"), test.derive(test.text()?)].into();
                    }
                }
                "logging" => drop(node.get_mut("options").map(rewrite_as_string_map).transpose()?),
                "ports" => rewrite_items(node, rewrite_port)?,
                "volumes" => rewrite_items(node, |item| Ok(vec![self.rewrite_volume(item)?]))?,
                _ => {}
            }
        }
        Ok(())
    }

    fn resolve(&self, node: &mut Node) -> Result<(), Error> {
        node.value = path_text(&resolve_path(&node.text()?, self.base, self.environment)).into();
        Ok(())
    }

    /// Rewrites `build` as a mapping, and makes its local context paths absolute.
    fn rewrite_build(&self, build: &mut Node) -> Result<(), Error> {
        build.value = wrap_in_map(build, "context").value;
        for key in ["args", "labels", "additional_contexts"] {
            build.get_mut(key).map(rewrite_as_string_map).transpose()?;
        }
        // The default context of a file in another directory is that directory, which is no longer known after the
        // merge.
        if self.base != self.project_directory {
            build.set_default("context", ".");
        }
        for (key, node) in build.entries_mut() {
            let contexts: Vec<&mut Node> = match key.as_str() {
                "context" => vec![node],
                "additional_contexts" => node.entries_mut().map(|(_, context)| context).collect(),
                _ => continue,
            };
            // Only local paths are resolved. A URL, a Git address and an image all have a colon.
            for context in contexts
                .into_iter()
                .filter(|context| context.as_text().is_some_and(|text| !text.contains(':')))
            {
                self.resolve(context)?;
            }
        }
        Ok(())
    }

    fn rewrite_command(&mut self, command: &mut Node) -> Result<(), Error> {
        let Some(line) = command.as_text() else {
            return rewrite_items(command, |word| Ok(vec![word.derive(word.text()?)]));
        };
        let (words, is_cut) =
            split_words(&line).ok_or_else(|| command.expected("a closing quote"))?;
        if is_cut {
            let message = "as in Docker Compose, the command ends at the first shell operator; use `sh -c` to run a script";
            self.warnings.insert(command.location.warning(message));
        }
        command.value =
            words.into_iter().map(|word| command.derive(word)).collect::<Vec<_>>().into();
        Ok(())
    }

    fn rewrite_env_file(&self, item: &Node) -> Result<Node, Error> {
        let mut file = wrap_in_map(item, "path");
        if let Some((_, unknown)) =
            file.entries().find(|(key, _)| !["path", "required", "format"].contains(&key.as_str()))
        {
            return Err(unknown.location.error(ErrorKind::UnknownKey));
        }
        file.set_default("required", true);
        file.get_mut("path").map(|path| self.resolve(path)).transpose()?;
        Ok(file)
    }

    /// Rewrites an item of a service's `volumes` as a mapping. A bind mount gets its source twice: as an absolute path,
    /// and under [`PORTABLE_SOURCE`] in a form that does not depend on where the project is checked out.
    fn rewrite_volume(&self, item: &Node) -> Result<Node, Error> {
        let mut volume = parse_unless_map(item, short_syntax::parse_volume)?;
        let target = volume.require("target")?.text()?;
        if !target.starts_with('/') {
            return Err(item.location.invalid(&target, "an absolute path in the container"));
        }
        volume.set("target", path_text(&clean(Path::new(&target))));
        if volume.require("type")?.text()? == "bind" {
            let written = volume.require("source")?.text()?;
            let source = resolve_path(&written, self.base, self.environment);
            let portable = match written.chars().next() {
                // A path in the home directory keeps its `~`, and is only normalized.
                Some('~') => {
                    path_text(&Path::new(&written).components().collect::<std::path::PathBuf>())
                }
                Some('/') if !source.starts_with(self.project_directory) => path_text(&source),
                _ => path_text(&relative(&source, self.project_directory)),
            };
            volume.set(PORTABLE_SOURCE, portable);
            volume
                .set("source", if written.starts_with('/') { written } else { path_text(&source) });
        }
        Ok(volume)
    }
}

/// Turns a scalar into a mapping with one key.
fn wrap_in_map(node: &Node, key: &str) -> Node {
    match node.value {
        Value::Map(_) => node.clone(),
        _ => node.derive(Map::from([(key.to_owned(), node.derive(node.value.clone()))])),
    }
}

fn parse_unless_map(node: &Node, parse: fn(&Node) -> Result<Node, Error>) -> Result<Node, Error> {
    if matches!(node.value, Value::Map(_)) { Ok(node.clone()) } else { parse(node) }
}

fn wrap_scalar_in_list(node: &mut Node) {
    if let Some(text) = node.as_text() {
        node.value = vec![node.derive(text)].into();
    }
}

fn rewrite_items(
    list: &mut Node,
    rewrite: impl Fn(&Node) -> Result<Vec<Node>, Error>,
) -> Result<(), Error> {
    let items: Vec<Vec<Node>> = list.check_list()?.iter().map(rewrite).collect::<Result<_, _>>()?;
    list.value = items.concat().into();
    Ok(())
}

/// Turns a list of names into a mapping to null.
fn rewrite_names_as_map(node: &mut Node) -> Result<(), Error> {
    if let Value::List(items) = &node.value {
        let entries = items.iter().map(|item| Ok((item.text()?, item.derive(Value::Null))));
        node.value = entries.collect::<Result<Map, Error>>()?.into();
    }
    node.check_map()
}

/// Turns a list of `NAME=value`, or a mapping of scalars, into a mapping of strings and nulls.
fn rewrite_as_string_map(node: &mut Node) -> Result<(), Error> {
    if let Value::List(items) = &node.value {
        let mut map = Map::new();
        for item in items {
            let text = item.text()?;
            match text.split_once('=') {
                Some((name, value)) => map.insert(name.to_owned(), item.derive(value)),
                None => map.insert(text, item.derive(Value::Null)),
            };
        }
        node.value = map.into();
    }
    node.check_map()?;
    for (_, value) in node.entries_mut().filter(|(_, value)| !value.is_null()) {
        value.value = value.text()?.into();
    }
    Ok(())
}

/// Turns all notations of `extra_hosts` into a list of `NAME=ADDRESS`.
fn rewrite_hosts(node: &mut Node) -> Result<(), Error> {
    let mut hosts = Vec::new();
    let mut add = |node: &Node, name: &str, address: &str| {
        hosts.push(node.derive(format!("{name}={}", address.trim_matches(['[', ']']))));
    };
    for (name, addresses) in node.entries() {
        let mut addresses = addresses.clone();
        wrap_scalar_in_list(&mut addresses);
        for address in addresses.check_list()? {
            add(address, name, &address.text()?);
        }
    }
    for item in node.items() {
        let text = item.text()?;
        let pair = text.split_once('=').or_else(|| text.split_once(':'));
        let (name, address) = pair.ok_or_else(|| item.location.invalid(&text, "NAME=ADDRESS"))?;
        add(item, name, address);
    }
    if node.as_text().is_some() {
        return Err(node.expected("a list"));
    }
    node.value = hosts.into();
    Ok(())
}

fn rewrite_port(item: &Node) -> Result<Vec<Node>, Error> {
    let mut ports = match item.value {
        Value::Map(_) => vec![item.clone()],
        _ => short_syntax::parse_ports(item)?,
    };
    for port in &mut ports {
        port.set_default("protocol", "tcp");
        port.set_default("mode", "ingress");
        if let Some(published) = port.text_at("published") {
            port.set("published", published);
        }
    }
    Ok(ports)
}
