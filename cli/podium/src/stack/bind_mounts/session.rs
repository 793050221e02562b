//! The temporary pod on one bind mount's claim.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use podium_compose::BindMount;
use podium_types::k8s::api::core::v1::Secret;
use podium_types::kind::resources;
use podium_types::object::{self, list_at};
use podium_volume_files::Owner;
use podium_volume_files::program::VOLUME;
use serde_json::{Value, json};

use super::record::{self, History};
use crate::cluster::helper_pod::exec::Exec;
use crate::cluster::helper_pod::{Helper, Helpers};
use crate::cluster::volumes::copy::{self, ClaimPath, Transfer, Users};
use crate::stack::namespace::Namespace;
use crate::stack::objects::CLAIM;

/// The name of the [`History`] in the root of the claim.
const RECORD: &str = ".podium-deployed";

pub(super) struct Session<'h, 'a> {
    mount: &'a BindMount,
    /// The path of the mount's directory or file in the pod.
    data_path: String,
    /// The user of the pod, if the namespace forbids root.
    owner: Option<Owner>,
    /// It keeps the pod running while this computer reads its own files.
    _idle_command: Exec,
    helper: Helper<'h, 'a>,
}

impl<'h, 'a> Session<'h, 'a> {
    /// `specs` has the pod specs of the services that use the mount.
    pub(super) fn start(
        namespace: &Namespace<'a>,
        helpers: &'h Helpers<'a>,
        specs: &[Value],
        mount: &'a BindMount,
    ) -> anyhow::Result<Self> {
        let api = namespace.api;
        let claim = api.read(&namespace.path(CLAIM, &mount.claim))?;
        let mut pod = copy::build_pod(helpers, &claim, true);
        if claim["spec"]["volumeName"].is_string() {
            Users::read(api, &object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, &claim))?
                .place(api, &claim, &mut pod)?;
        } else {
            place_like(specs, &mount.claim, &mut pod);
        }
        let owner = choose_owner(specs, mount);
        let runs_as_root = copy::choose_user(api, &mut pod, owner)?;
        let helper = helpers.start(api, &pod)?;
        let idle_command = Transfer { helper: &helper, path: VOLUME, owner: None }.await_paths()?;
        let data_path = format!("{VOLUME}/{}", mount.target);
        Ok(Self {
            mount,
            data_path,
            owner: owner.filter(|_| !runs_as_root),
            _idle_command: idle_command,
            helper,
        })
    }

    fn at<'s>(&'s self, path: &'s str) -> Transfer<'s, 'a> {
        Transfer { helper: &self.helper, path, owner: self.owner }
    }

    /// Returns what the last deployment has put into the claim. Without a record, that is the claim's initial content.
    pub(super) fn read_history(&self, namespace: &Namespace<'_>) -> anyhow::Result<History> {
        let directory = self.mount.target.split('/').next().unwrap_or_default();
        match self.at(VOLUME).read_digests(&[Path::new(RECORD), Path::new(directory)])?[..] {
            [Some(_), _] => {
                let directory = tempfile::tempdir()?;
                let file = directory.path().join(RECORD);
                self.at(&format!("{VOLUME}/{RECORD}"))
                    .download(&ClaimPath::new(&self.mount.claim, RECORD), &file)?;
                History::decode(&fs::read(file)?)
                    .with_context(|| format!("cannot read {RECORD} in claim {}", self.mount.claim))
            }
            [None, Some(_)] => {
                let mut archive = Vec::new();
                for name in &self.mount.seed {
                    let secret: Secret = serde_json::from_value(
                        namespace.api.read(&namespace.path("Secret", name))?,
                    )?;
                    archive.extend(
                        secret.data.unwrap_or_default().into_values().flat_map(|part| part.0),
                    );
                }
                Ok(History {
                    deployed: record::from_archive(&archive, self.mount.is_file)?,
                    ..History::default()
                })
            }
            _ => Ok(History::default()),
        }
    }

    pub(super) fn write_history(&self, history: &History) -> anyhow::Result<()> {
        let file = tempfile::NamedTempFile::new()?;
        fs::write(&file, history.encode()?)?;
        self.at(&format!("{VOLUME}/{RECORD}")).upload_part(file.path(), None).map(drop)
    }

    /// Returns the digests of those paths below the mount that exist in the claim.
    pub(super) fn read_digests<'p>(
        &self,
        paths: &[&'p Path],
    ) -> anyhow::Result<BTreeMap<&'p Path, String>> {
        let digests = self.at(&self.data_path).read_digests(paths)?;
        Ok(paths.iter().zip(digests).filter_map(|(path, digest)| Some((*path, digest?))).collect())
    }

    /// Deletes files, and the directories that are then empty.
    pub(super) fn remove(&self, paths: &BTreeSet<PathBuf>) -> anyhow::Result<()> {
        self.at(&self.data_path).remove(&Vec::from_iter(paths.iter().rev().map(PathBuf::as_path)))
    }

    pub(super) fn measure_free_bytes(&self) -> anyhow::Result<u64> {
        // The room of an existing path includes its content.
        self.at(&format!("{VOLUME}/.podium-absent")).measure_room()
    }

    /// Sends `paths`, and returns the number of files. Those that are also in `edits` keep their permissions in the claim.
    pub(super) fn upload(
        &self,
        paths: &BTreeSet<PathBuf>,
        edits: &BTreeSet<PathBuf>,
    ) -> anyhow::Result<u64> {
        let (transfer, source) = (self.at(&self.data_path), &self.mount.path);
        let select = |paths| (!self.mount.is_file).then_some(paths);
        let others = paths - edits;
        let mut files = 0;
        if !others.is_empty() {
            files += transfer.upload_part(source, select(others))?.files;
        }
        if !edits.is_empty() {
            files += transfer.upload_edits(source, select(edits.clone()))?.files;
        }
        Ok(files)
    }
}

/// The first pod on a claim decides where its volume is created. This one therefore gets the constraints and the other
/// claims of a service that uses it. `specs` has the pod specs of all those services.
fn place_like(specs: &[Value], claim: &str, pod: &mut Value) {
    let is_constrained = |spec: &&Value| {
        !spec["nodeSelector"].is_null() || !spec["affinity"]["nodeAffinity"].is_null()
    };
    let Some(spec) = specs.iter().find(is_constrained).or(specs.first()) else { return };
    pod["spec"]["nodeSelector"] = spec["nodeSelector"].clone();
    pod["spec"]["affinity"] = json!({"nodeAffinity": spec["affinity"]["nodeAffinity"]});
    let sources = list_at(spec, &["volumes"]).iter().map(|volume| &volume["persistentVolumeClaim"]);
    let others = sources.filter(|source| source.is_object() && source["claimName"] != claim);
    let others = others.enumerate().map(|(index, source)| json!({"name": format!("other-{index}"), "persistentVolumeClaim": source}));
    pod["spec"]["volumes"] =
        list_at(pod, &["spec", "volumes"]).iter().cloned().chain(others).collect();
}

/// Returns the user for a pod that must not be root: that of a service, or else the owner of the project's files.
fn choose_owner(specs: &[Value], mount: &BindMount) -> Option<Owner> {
    let of_service = |spec: &Value| {
        let context = &spec["containers"][0]["securityContext"];
        let read = |field: &str| context[field].as_u64().and_then(|id| u32::try_from(id).ok());
        Some(Owner { user: read("runAsUser")?, group: read("runAsGroup").unwrap_or_default() })
    };
    let of_files = fs::metadata(&mount.path)
        .ok()
        .map(|metadata| Owner { user: metadata.uid(), group: metadata.gid() });
    specs.iter().filter_map(of_service).chain(of_files).find(|owner| owner.user != 0)
}
