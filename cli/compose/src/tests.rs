//! Fixtures: a project in memory, and a cluster that remembers what was deployed.

mod data;
mod loading;
mod neighbours;
mod translation;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::{
    Existing, FileInfo, FileKind, Files, LoadOptions, Object, Project, Settings, Stack, load,
    translate,
};

struct Fixture {
    files: BTreeMap<PathBuf, Vec<u8>>,
    options: LoadOptions,
    settings: Settings,
}

impl Fixture {
    fn new(compose: &str) -> Self {
        let options = LoadOptions {
            working_directory: "/project".into(),
            name: Some("shop".to_owned()),
            ..LoadOptions::default()
        };
        let settings = Settings {
            volume_size_bytes: 1 << 30,
            existing: Some(Existing::default()),
            ..Settings::default()
        };
        Self { files: BTreeMap::new(), options, settings }.with("compose.yaml", compose)
    }

    /// A project with the service `web`, which has these further keys in flow style.
    fn service(keys: &str) -> Self {
        Self::new(&format!("services:\n  web: {{image: app, {keys}}}"))
    }

    fn with(mut self, name: &str, content: &str) -> Self {
        self.files.insert(self.options.working_directory.join(name), content.into());
        self
    }

    /// Treats the stack as one that 0.4.0 has deployed.
    fn of_first_release(mut self) -> Self {
        self.settings.existing.as_mut().unwrap().is_from_first_release = true;
        self
    }

    fn load(&self) -> Result<Project, String> {
        load(self, &self.options).map_err(|error| error.to_string())
    }

    fn config(&self) -> Value {
        self.load().unwrap().to_json()
    }

    fn translate(&self) -> Result<Stack, String> {
        let join = |errors: Vec<crate::Error>| {
            errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
        };
        translate(&self.load()?, self, &self.settings).map_err(join)
    }

    fn error(&self) -> String {
        self.translate().unwrap_err()
    }

    /// Translates the project, and records its claims, Secrets and workloads as existing.
    fn deploy(&mut self) -> Stack {
        let stack = self.translate().unwrap();
        self.settings.image_volumes.clear();
        let existing = self.settings.existing.as_mut().unwrap();
        for name in stack.workloads.iter().map(|workload| workload.object.name()) {
            existing
                .templates
                .insert(name.to_owned(), serde_json::from_value(stack.pod(name)).unwrap());
        }
        for object in &stack.objects {
            match object {
                Object::PersistentVolumeClaim(claim) => {
                    match existing
                        .claims
                        .iter_mut()
                        .find(|old| old.metadata.name == claim.metadata.name)
                    {
                        Some(old) => old
                            .metadata
                            .annotations
                            .as_mut()
                            .unwrap()
                            .extend(claim.metadata.annotations.clone().unwrap()),
                        None => existing.claims.push((**claim).clone()),
                    }
                }
                Object::Secret(_) => {
                    drop(existing.secrets.insert(object.name().to_owned(), Vec::new()));
                }
                _ => {}
            }
        }
        stack
    }
}

impl Stack {
    fn all(&self, kind: &str) -> Vec<Value> {
        let objects =
            self.objects.iter().chain(self.workloads.iter().map(|workload| &workload.object));
        objects.filter(|object| object.kind() == kind).map(Object::to_json).collect()
    }

    fn find(&self, kind: &str, name: &str) -> Value {
        self.all(kind).into_iter().find(|object| object["metadata"]["name"] == name).expect(name)
    }

    fn pod(&self, name: &str) -> Value {
        let workload =
            self.workloads.iter().find(|workload| workload.object.name() == name).expect(name);
        workload.object.to_json()["spec"]["template"].take()
    }

    /// Returns the NetworkPolicy that selects the pods of a service.
    fn policy(&self, name: &str) -> Value {
        let label = self.pod(name)["metadata"]["labels"]["podium.dev/stack-policy"].take();
        let policy = self.find("NetworkPolicy", label.as_str().unwrap());
        assert_eq!(policy["spec"]["podSelector"]["matchLabels"]["podium.dev/stack-policy"], label);
        policy
    }

    fn container(&self, name: &str) -> Value {
        self.pod(name)["spec"]["containers"][0].take()
    }

    fn warnings(&self) -> String {
        self.warnings.iter().map(|warning| format!("{warning}\n")).collect()
    }
}

impl Files for Fixture {
    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        self.files.get(path).cloned().ok_or(io::ErrorKind::NotFound.into())
    }

    fn info(&self, path: &Path) -> io::Result<Option<FileInfo>> {
        let file =
            FileInfo { kind: FileKind::File, mode: 0o644, uid: 1000, gid: 1000, size_bytes: 0 };
        Ok(match self.files.get(path) {
            Some(content) => Some(FileInfo { size_bytes: content.len() as u64, ..file }),
            None if self.list(path)?.is_empty() => None,
            None => Some(FileInfo { kind: FileKind::Directory, mode: 0o755, ..file }),
        })
    }

    fn read_link(&self, _: &Path) -> io::Result<Option<PathBuf>> {
        Ok(None)
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        let entries = self
            .files
            .keys()
            .filter_map(|file| Some(path.join(file.strip_prefix(path).ok()?.iter().next()?)));
        Ok(entries.collect::<BTreeSet<_>>().into_iter().collect())
    }
}
