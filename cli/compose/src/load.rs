//! Loads a Compose project. Each file is parsed, interpolated and rewritten in the long syntax; then `extends` and
//! `include` are resolved and the files are merged. The result agrees with `docker compose config`.

mod defaults;
mod dotenv;
mod interpolate;
mod long_syntax;
mod merge;
mod render;
mod short_syntax;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use self::interpolate::Interpolator;
use self::long_syntax::Rewriter;
use crate::document::{Map, Node, Value, yaml};
use crate::error::{Error, ErrorKind, Location, Warning};
use crate::files::{self, FileKind, Files, clean, path_text};

/// The names that are tried if no file is given, in Docker's order.
const DEFAULT_FILES: [&str; 4] =
    ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDE_FILES: [&str; 4] = [
    "compose.override.yml",
    "compose.override.yaml",
    "docker-compose.override.yml",
    "docker-compose.override.yaml",
];
const RESOURCES: [&str; 4] = ["networks", "volumes", "secrets", "configs"];
/// The limit for nested `extends` and `include`. Only a cycle reaches it.
const DEPTH_MAX: usize = 32;
/// The key that holds a bind mount's source in a form that does not depend on where the project is checked out.
pub(crate) const PORTABLE_SOURCE: &str = "#source";

pub(crate) type Environment = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub struct LoadOptions {
    /// The absolute path from which the other paths start.
    pub working_directory: PathBuf,
    /// The Compose files. If empty, `COMPOSE_FILE` or the default names apply.
    pub files: Vec<PathBuf>,
    /// The base of relative paths in the files. Defaults to the first file's directory.
    pub project_directory: Option<PathBuf>,
    /// The files with variables. Defaults to the project's `.env`, if that exists.
    pub env_files: Vec<PathBuf>,
    /// The process's environment, which takes precedence over `env_files`.
    pub environment: BTreeMap<String, String>,
    /// The active profiles. If empty, `COMPOSE_PROFILES` applies.
    pub profiles: Vec<String>,
    /// The project's name. Defaults to `COMPOSE_PROJECT_NAME`, the file's `name`, or the directory's.
    pub name: Option<String>,
}

/// A merged and normalized Compose project.
#[derive(Debug)]
pub struct Project {
    pub name: String,
    /// The services that the profiles leave out.
    pub inactive_services: BTreeSet<String>,
    pub warnings: BTreeSet<Warning>,
    /// The names of the external volumes, also of those that only inactive services use.
    pub(crate) external_volumes: Vec<String>,
    pub(crate) root: Node,
    pub(crate) directory: PathBuf,
    pub(crate) environment: Environment,
}

impl Project {
    /// Returns the project in the form of `docker compose config`, which can be loaded again.
    pub fn to_json(&self) -> serde_json::Value {
        render::render(&self.root)
    }

    /// Resolves a path that is relative to the project or starts with `~`.
    pub(crate) fn resolve(&self, path: &str) -> PathBuf {
        resolve_path(path, &self.directory, &self.environment)
    }
}

/// Loads a Compose project: finds its files, variables and name, merges the files, applies the profiles and fills in
/// the defaults.
pub fn load(files: &dyn Files, options: &LoadOptions) -> Result<Project, Error> {
    let absolute = |path: &PathBuf| clean(&options.working_directory.join(path));
    let mut paths: Vec<PathBuf> = options.files.iter().map(absolute).collect();
    let first_directory = paths.first().and_then(|path| path.parent()).map(Path::to_owned);
    let directory = options.project_directory.as_ref().map(absolute).or(first_directory);
    let directory = directory.unwrap_or_else(|| options.working_directory.clone());
    let mut loader =
        Loader { files, directory: directory.clone(), warnings: BTreeSet::new(), depth: 0 };
    let env_files: Vec<PathBuf> = options.env_files.iter().map(absolute).collect();
    let mut environment = loader.read_environment(&options.environment, &env_files, &directory)?;
    if paths.is_empty() {
        paths = loader.find_files(&environment)?;
        // `COMPOSE_FILE` may name a file in another directory, which then is the project directory.
        if options.project_directory.is_none()
            && let Some(parent) = paths[0].parent()
        {
            loader.directory = parent.to_owned();
        }
    }
    let name = match options.name.as_ref().or(environment.get("COMPOSE_PROJECT_NAME")) {
        Some(name) if !name.is_empty() => name.clone(),
        _ => loader.find_project_name(&paths, &environment)?,
    };
    environment.insert("COMPOSE_PROJECT_NAME".to_owned(), name.clone());
    let mut root = loader.load_files(&paths, &loader.directory.clone(), &environment)?;
    let mut profiles = options.profiles.clone();
    if profiles.is_empty()
        && let Some(list) = environment.get("COMPOSE_PROFILES")
    {
        profiles.extend(list.split(',').map(|profile| profile.trim().to_owned()));
    }
    let inactive_services = defaults::select_profiles(&mut root, &profiles);
    loader.resolve_environment(&mut root, &environment)?;
    let external_volumes = defaults::list_external_volumes(&root);
    defaults::complete(&mut root, &name, &loader.directory, &inactive_services)?;
    let Loader { directory, warnings, .. } = loader;
    Ok(Project {
        name,
        inactive_services,
        warnings,
        external_volumes,
        root,
        directory,
        environment,
    })
}

struct Loader<'a> {
    files: &'a dyn Files,
    directory: PathBuf,
    warnings: BTreeSet<Warning>,
    depth: usize,
}

impl Loader<'_> {
    fn locate(&self, path: &Path) -> Location {
        let file = path_text(path.strip_prefix(&self.directory).unwrap_or(path));
        Location { file: file.into(), ..Location::default() }
    }

    /// A file that cannot be examined counts, so that reading it reports the cause.
    fn has_file(&self, path: &Path) -> bool {
        self.files
            .info(path)
            .map_or(true, |info| info.is_some_and(|info| info.kind != FileKind::Directory))
    }

    /// Returns the files that `COMPOSE_FILE` lists, or else the default Compose file and its override file, if there is
    /// one.
    fn find_files(&self, environment: &Environment) -> Result<Vec<PathBuf>, Error> {
        if let Some(list) = environment.get("COMPOSE_FILE").filter(|list| !list.is_empty()) {
            let separator = environment.get("COMPOSE_PATH_SEPARATOR").map_or(":", String::as_str);
            return Ok(list
                .split(separator)
                .map(|path| clean(&self.directory.join(path)))
                .collect());
        }
        let find = |names: [&str; 4]| {
            names.iter().map(|name| self.directory.join(name)).find(|path| self.has_file(path))
        };
        let Some(main) = find(DEFAULT_FILES) else {
            let location =
                Location { file: path_text(&self.directory).into(), ..Location::default() };
            return Err(location
                .error(ErrorKind::Expected("a compose.yaml here; name another file with -c")));
        };
        Ok([main].into_iter().chain(find(OVERRIDE_FILES)).collect())
    }

    /// Returns the last `name` in the files, or else the directory's name, reduced to the characters that Compose
    /// allows.
    fn find_project_name(
        &self,
        paths: &[PathBuf],
        environment: &Environment,
    ) -> Result<String, Error> {
        let mut name =
            self.directory.file_name().unwrap_or_default().to_string_lossy().into_owned();
        for path in paths {
            for document in self.parse(path, &self.locate(path))? {
                let Some(node) = document.get("name") else { continue };
                let lookup = |variable: &str| environment.get(variable).cloned();
                let mut interpolator =
                    Interpolator { lookup: &lookup, warnings: &mut BTreeSet::new() };
                name = interpolator.expand(&node.text()?, &node.location)?;
            }
        }
        name.retain(|character| character.is_ascii_alphanumeric() || "-_".contains(character));
        Ok(name.trim_start_matches(['-', '_']).to_ascii_lowercase())
    }

    /// Returns the variables of `outer`, and those of the env files at `paths` that it does not have. Without `paths`,
    /// the `.env` of `directory` is read, if it exists.
    fn read_environment(
        &mut self,
        outer: &Environment,
        paths: &[PathBuf],
        directory: &Path,
    ) -> Result<Environment, Error> {
        let default = [directory.join(".env")];
        let paths = if paths.is_empty() && self.has_file(&default[0]) { &default } else { paths };
        let mut variables = Environment::new();
        for path in paths {
            let location = self.locate(path);
            let text = files::read_text(self.files, path, &location)?;
            dotenv::parse(&text, &location, outer, &mut variables, &mut self.warnings)?;
        }
        variables.extend(outer.clone());
        Ok(variables)
    }

    fn parse(&self, path: &Path, referrer: &Location) -> Result<Vec<Node>, Error> {
        yaml::parse(&files::read_text(self.files, path, referrer)?, &self.locate(path))
    }

    /// Returns the documents of a file, interpolated and in the long syntax.
    fn read_file(
        &mut self,
        path: &Path,
        base: &Path,
        environment: &Environment,
        referrer: &Location,
    ) -> Result<Vec<Node>, Error> {
        let mut documents = self.parse(path, referrer)?;
        for document in &mut documents {
            let lookup = |variable: &str| environment.get(variable).cloned();
            Interpolator { lookup: &lookup, warnings: &mut self.warnings }.expand_node(document)?;
            let warnings = &mut self.warnings;
            Rewriter { base, project_directory: &self.directory, environment, warnings }
                .rewrite(document)?;
        }
        Ok(documents)
    }

    /// Reads Compose files, resolves their `extends` and `include`, and merges them in order. Relative paths in them
    /// start at `base`.
    fn load_files(
        &mut self,
        paths: &[PathBuf],
        base: &Path,
        environment: &Environment,
    ) -> Result<Node, Error> {
        let mut root =
            Node::new(Map::new(), &paths.first().map(|path| self.locate(path)).unwrap_or_default());
        for path in paths {
            for mut document in self.read_file(path, base, environment, &self.locate(path))? {
                // `extends` refers to the services as they are written.
                let original = document.clone();
                for (_, service) in
                    document.get_mut("services").into_iter().flat_map(Node::entries_mut)
                {
                    *service =
                        self.resolve_extends(service.clone(), &original, base, environment)?;
                }
                if let Some(includes) = document.remove("include") {
                    for include in includes.check_list()? {
                        let included = self.with_depth_limit(include, |loader| {
                            loader.load_include(include, base, environment)
                        })?;
                        import_definitions(&mut document, &included)?;
                    }
                }
                merge::merge(&mut root, document, &mut Vec::new());
            }
        }
        merge::remove_resets(&mut root);
        Ok(root)
    }

    fn with_depth_limit(
        &mut self,
        cause: &Node,
        step: impl FnOnce(&mut Self) -> Result<Node, Error>,
    ) -> Result<Node, Error> {
        if self.depth == DEPTH_MAX {
            return Err(cause.location.error(ErrorKind::Cycle("this reference".to_owned())));
        }
        self.depth += 1;
        let result = step(self);
        self.depth -= 1;
        result
    }

    /// Merges `service` over the service that its `extends` names, recursively. That service is in the file that
    /// `extends` gives, or else in `document`. Relative paths start at `base`.
    fn resolve_extends(
        &mut self,
        mut service: Node,
        document: &Node,
        base: &Path,
        environment: &Environment,
    ) -> Result<Node, Error> {
        let Some(extends) = service.remove("extends") else { return Ok(service) };
        let name = extends.as_text().map_or_else(|| extends.require("service")?.text(), Ok)?;
        let path = extends.text_at("file").map(|file| resolve_path(&file, base, environment));
        let base = path.as_deref().and_then(Path::parent).unwrap_or(base);
        let documents = match &path {
            Some(path) => self.read_file(path, base, environment, &extends.location)?,
            None => Vec::new(),
        };
        let document = if path.is_some() { documents.first() } else { Some(document) };
        let extended_service =
            document.and_then(|document| Some((document.get("services")?.get(&name)?, document)));
        let (parent, document) =
            extended_service.ok_or_else(|| extends.location.undefined("service", &name))?;
        let mut extended = self.with_depth_limit(&extends, |loader| {
            loader.resolve_extends(parent.clone(), document, base, environment)
        })?;
        extended.location = service.location.clone();
        merge::merge(&mut extended, service, &mut vec!["services".to_owned(), name]);
        Ok(extended)
    }

    /// Loads the project that one item of `include` names, with its own directory and variables. The item is a path, or
    /// a mapping whose `path` and `env_file` are each a path or a list.
    fn load_include(
        &mut self,
        include: &Node,
        base: &Path,
        environment: &Environment,
    ) -> Result<Node, Error> {
        let supported_keys = ["path", "env_file", "project_directory"];
        if let Some((_, unknown)) =
            include.entries().find(|(key, _)| !supported_keys.contains(&key.as_str()))
        {
            return Err(unknown.location.error(ErrorKind::UnknownKey));
        }
        let resolve = |node: &Node| -> Result<Vec<PathBuf>, Error> {
            let items = if let Value::List(items) = &node.value {
                items.as_slice()
            } else {
                std::slice::from_ref(node)
            };
            items.iter().map(|item| Ok(resolve_path(&item.text()?, base, environment))).collect()
        };
        let paths = resolve(include.get("path").unwrap_or(include))?;
        let first_directory = paths
            .first()
            .and_then(|path| path.parent())
            .ok_or_else(|| include.expected("a path"))?;
        let directory =
            include.text_at("project_directory").map(|path| resolve_path(&path, base, environment));
        let directory = directory.unwrap_or_else(|| first_directory.to_owned());
        let env_files = include.get("env_file").map(resolve).transpose()?.unwrap_or_default();
        let environment = self.read_environment(environment, &env_files, &directory)?;
        let mut included = self.load_files(&paths, &directory, &environment)?;
        for (_, service) in included.get_mut("services").into_iter().flat_map(Node::entries_mut) {
            defaults::inherit_variables(service.get_mut("environment"), &environment);
        }
        Ok(included)
    }

    /// Gives variables without a value that of the environment, and folds `env_file` and `label_file` into their
    /// mappings.
    fn resolve_environment(
        &mut self,
        root: &mut Node,
        environment: &Environment,
    ) -> Result<(), Error> {
        for (_, service) in root.get_mut("services").into_iter().flat_map(Node::entries_mut) {
            defaults::inherit_variables(service.get_mut("environment"), environment);
            defaults::inherit_variables(
                service.get_mut("build").and_then(|build| build.get_mut("args")),
                environment,
            );
            for (list_key, map_key) in [("env_file", "environment"), ("label_file", "labels")] {
                let Some(list) = service.remove(list_key) else { continue };
                let explicit = service
                    .entries_at(map_key)
                    .filter_map(|(name, node)| Some((name.clone(), node.as_text()?)));
                // The variables that the files can refer to. The environment takes precedence.
                let outer: Environment = explicit.chain(environment.clone()).collect();
                let mut variables = Environment::new();
                for file in list.items() {
                    self.read_env_file(file, &outer, &mut variables)?;
                }
                let map = service.ensure_map(map_key)?;
                for (name, value) in variables {
                    if !map.entries().any(|(key, _)| *key == name) {
                        map.insert(&name, list.derive(value));
                    }
                }
            }
        }
        Ok(())
    }

    fn read_env_file(
        &mut self,
        file: &Node,
        outer: &Environment,
        variables: &mut Environment,
    ) -> Result<(), Error> {
        let path = PathBuf::from(file.require("path")?.text()?);
        if !file.is_true_at("required") && !self.has_file(&path) {
            return Ok(());
        }
        let text = files::read_text(self.files, &path, &file.location)?;
        match file.text_at("format").as_deref() {
            None => dotenv::parse(&text, &self.locate(&path), outer, variables, &mut self.warnings),
            Some("raw") => {
                dotenv::parse_raw(&text, outer, variables);
                Ok(())
            }
            Some(other) => Err(file.location.invalid(other, "the format `raw`")),
        }
    }
}

/// Adds the definitions of an included project. The including file may override their keys.
fn import_definitions(document: &mut Node, included: &Node) -> Result<(), Error> {
    for section in ["services"].into_iter().chain(RESOURCES) {
        for (name, definition) in included.entries_at(section) {
            let target = document.ensure_map(section)?;
            let mut merged = definition.clone();
            if let Some(overrides) = target.remove(name) {
                merge::merge(&mut merged, overrides, &mut vec![section.to_owned(), name.clone()]);
            }
            target.insert(name, merged);
        }
    }
    Ok(())
}

fn resolve_path(path: &str, base: &Path, environment: &Environment) -> PathBuf {
    match (path.strip_prefix('~'), environment.get("HOME")) {
        (Some(rest), Some(home)) => clean(&Path::new(home).join(rest.trim_start_matches('/'))),
        _ => clean(&base.join(path)),
    }
}
