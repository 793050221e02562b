//! Copies the files of a claim from one cluster to another, between two temporary pods, and verifies the copy.

mod preflight;

use std::cell::RefCell;
use std::collections::BTreeSet;

use anyhow::{Context as _, bail, ensure};
use podium_import::Placement;
use podium_restore::{Item, Objects, RestoreError, State, VolumePlan, workload};
use podium_types::kind::resources;
use podium_types::storage::SELECTED_NODE;
use podium_types::{ObjectKey, object, trash};
use serde_json::{Value, json};

use super::ImportArgs;
use super::tools::{DEFAULT_IMAGE, LIST_FILES, REMOVE_FILES, TAR_IMAGE, Tool};
use crate::cluster::helper_pod::exec::Input;
use crate::cluster::helper_pod::{self, Helper, Helpers, format_collection, format_path};
use crate::cluster::object_restore::DataSource;
use crate::cluster::objects::{Claim, NODES, Pod, StorageClass};
use crate::connect::Api;
use crate::connect::api::{decode, escaped};
use crate::progress;

/// The annotation of a claim whose volume was empty before the import wrote to it. Its value is the claim's UID.
const COPY_STARTED: &str = "podium.dev/copy-started";
const CLAIMS: &str = "persistentvolumeclaims";

pub(super) struct Copier<'a> {
    source: &'a Api,
    destination: &'a Api,
    pub(super) helpers: Helpers<'a>,
    tool: Tool,
    allows_running: bool,
    /// The claims whose files have been measured. `None` in a dry run, which starts no pods.
    measured: Option<RefCell<BTreeSet<ObjectKey>>>,
    /// Has the PersistentVolumes of the source.
    source_objects: &'a Objects,
    placement: Placement,
}

impl DataSource for Copier<'_> {
    fn check(&self, items: &[Item]) -> anyhow::Result<()> {
        preflight::check(self, items)
    }

    /// Copies a claim's files from the source to the destination through two temporary pods, and compares their
    /// digests. Files in the new volume are removed only if an interrupted copy left them.
    fn copy(&self, item: &Item, claim: &Value, _: Option<&mut Value>) -> anyhow::Result<()> {
        let name = format_name(claim);
        let reader =
            self.start_reader(self.source, &item.original).context("in the source cluster")?;
        if item.volume == VolumePlan::Verify {
            let [original, copy] = self
                .compute_digests([&reader, &self.start_reader(self.destination, claim)?], &name)?;
            ensure!(original == copy, RestoreError::OutdatedCopy);
            return Ok(());
        }
        ensure!(
            find_user(self.destination, claim)?.is_none(),
            "a pod in this cluster is already using the new claim"
        );
        let writer = self.start_helper(self.destination, &self.build_writer(item, claim)?)?;
        if !writer.run(LIST_FILES)?.is_empty() {
            let [original, copy] = self.compute_digests([&reader, &writer], &name)?;
            if original == copy {
                return self.keep_reclaim_policy(item, claim);
            }
            // A static volume may be the very share that the source uses.
            let is_static = decode::<Claim>(&item.object)?.spec.volume_name.is_some();
            ensure!(
                !is_static && object::annotation(claim, COPY_STARTED) == Some(object::uid(claim)),
                RestoreError::ForeignFiles
            );
            writer.run(REMOVE_FILES).context("cannot remove the files of an interrupted copy")?;
        }
        let patch = json!({"metadata": {"uid": object::uid(claim), "annotations": {COPY_STARTED: object::uid(claim)}}});
        self.destination.send("PATCH", &format_path(CLAIMS, claim), &patch)?;
        let sent = self.transfer(&reader, &writer, &name)?;
        let [original, copy] = self.compute_digests([&reader, &writer], &name)?;
        ensure!(
            self.tool != Tool::Podium || copy == sent,
            "the new volume does not have the files that were sent to it"
        );
        self.check_unused(&item.original)?;
        if original != copy {
            ensure!(
                self.allows_running,
                "its files have changed during the copy; stop what writes to them in the source cluster, or pass --allow-running"
            );
            progress::note(format!(
                "podium: warning: the files of {name} have changed during the copy, which may be inconsistent"
            ));
        }
        self.keep_reclaim_policy(item, claim)
    }
}

impl<'a> Copier<'a> {
    /// Creates a copier, with a copy tool and a helper image that the nodes of both clusters can run.
    pub(super) fn new(
        [source, destination]: [&'a Api; 2],
        arguments: &'a ImportArgs,
        source_objects: &'a Objects,
        placement: Placement,
    ) -> anyhow::Result<Self> {
        let tool = Tool::choose(&[source.items(NODES)?, destination.items(NODES)?].concat());
        let image = if tool == Tool::GnuTar && arguments.helper_image == DEFAULT_IMAGE {
            TAR_IMAGE
        } else {
            &arguments.helper_image
        };
        Ok(Self {
            source,
            destination,
            helpers: Helpers::new("podium-import-", image, &["sleep", "604800"]),
            tool,
            measured: (!arguments.run.dry_run).then(RefCell::default),
            allows_running: arguments.allow_running,
            source_objects,
            placement,
        })
    }

    /// Fails if a pod in the source has started on a volume since its copy.
    pub(super) fn check_for_writers(&self, items: &[Item]) -> anyhow::Result<()> {
        for item in items
            .iter()
            .filter(|item| item.state == State::Restored && item.volume != VolumePlan::None)
        {
            self.check_unused(&item.original).with_context(|| {
                format!(
                    "the copy of {} may be out of date; repeat the import with --replace",
                    item.key
                )
            })?;
        }
        Ok(())
    }

    fn check_unused(&self, original: &Value) -> anyhow::Result<()> {
        if !self.allows_running
            && let Some(pod) = find_user(self.source, original)?
        {
            bail!(
                "the pod {} is using it; stop its workload in the source cluster, or pass --allow-running",
                pod.metadata.name
            );
        }
        Ok(())
    }

    /// Starts a pod that only reads, on the node of the pod that uses the claim, if any.
    fn start_reader(&self, api: &'a Api, claim: &Value) -> anyhow::Result<Helper<'_, 'a>> {
        let mut reader = self.helpers.build_reader_pod(claim);
        reader["spec"]["nodeName"] = json!(find_user(api, claim)?.map(|pod| pod.spec.node_name));
        reader["spec"]["tolerations"] = json!([{"operator": "Exists"}]);
        self.start_helper(api, &reader)
    }

    fn start_helper(&self, api: &'a Api, pod: &Value) -> anyhow::Result<Helper<'_, 'a>> {
        helper_pod::delete_leftovers(api, pod)?;
        let helper = self.helpers.start(api, pod)?;
        self.tool.install(&helper)?;
        Ok(helper)
    }

    /// Builds the pod that writes the copy. It decides where the volume is created, so it goes where the claim's
    /// workload will run.
    fn build_writer(&self, item: &Item, claim: &Value) -> anyhow::Result<Value> {
        let mut writer = self.helpers.build_writer_pod(claim);
        let workload = &self.placement.templates.get(&item.key).unwrap_or(&Value::Null)["spec"];
        writer["spec"]["nodeSelector"] = workload["nodeSelector"].clone();
        writer["spec"]["tolerations"] = workload["tolerations"].clone();
        writer["spec"]["affinity"] = json!({"nodeAffinity": workload["affinity"]["nodeAffinity"]});
        let Claim { spec, .. } = decode(claim)?;
        let class: Option<StorageClass> = self.destination.find_as(&format!(
            "/apis/storage.k8s.io/v1/storageclasses/{}",
            escaped(&spec.storage_class_name)
        ))?;
        let is_unplaced =
            spec.volume_name.is_none() && object::annotation(claim, SELECTED_NODE).is_none();
        if is_unplaced
            && class.is_some_and(|class| class.volume_binding_mode == "WaitForFirstConsumer")
            && let Some(node) = self.placement.nodes.get(&format_name(claim))
        {
            writer["spec"]["nodeSelector"] = json!({"kubernetes.io/hostname": node});
        }
        Ok(writer)
    }

    /// Streams the files from the reader to the writer, and returns the digest of the stream.
    fn transfer(
        &self,
        reader: &Helper<'_, '_>,
        writer: &Helper<'_, '_>,
        name: &str,
    ) -> anyhow::Result<String> {
        const CANNOT_WRITE: &str =
            "cannot write the files (if the volume is full, raise the new claim's request)";
        let tool = self.tool;
        let mut unpack = writer.start(
            &format!("rmdir lost+found 2>/dev/null; {}", tool.format_unpack()),
            Input::Closed,
        )?;
        let mut pack = reader.start(&tool.format_pack(), Input::None)?;
        let mut digest = blake3::Hasher::new();
        while let Some(data) = pack.read_output().context("cannot read the files")? {
            unpack.write_input(&data).context(CANNOT_WRITE)?;
            digest.update(&data);
            progress::set_detail("volume", &format!("{} MiB of {name}", digest.count() >> 20));
        }
        unpack.finish_input().context(CANNOT_WRITE)?;
        progress::note(format!("{name}: copied {} MiB", digest.count().div_ceil(1 << 20)));
        Ok(digest.finalize().to_string())
    }

    /// Returns the digest of each pod's volume. Each pod reads its own files, so that no data crosses the network.
    fn compute_digests(
        &self,
        helpers: [&Helper<'_, '_>; 2],
        name: &str,
    ) -> anyhow::Result<[String; 2]> {
        progress::set_detail("volume", &format!("verifying {name}"));
        let commands = helpers.map(|helper| helper.start(&self.tool.format_digest(), Input::None));
        let [original, copy] = commands.map(|command| command?.wait());
        let digests = [original?, copy?];
        ensure!(
            digests.iter().all(|digest| !digest.is_empty()),
            "a temporary pod has printed no digest"
        );
        Ok(digests)
    }

    /// Sets the new volume's reclaim policy to Retain if the original has that.
    fn keep_reclaim_policy(&self, item: &Item, claim: &Value) -> anyhow::Result<()> {
        let Claim { spec, .. } = decode(&item.original)?;
        let original =
            ObjectKey::new(resources::PERSISTENT_VOLUMES, "", spec.volume_name.unwrap_or_default());
        if !self.source_objects.get(&original).is_some_and(trash::is_retained) {
            return Ok(());
        }
        let bound: Claim = self.destination.read_as(&format_path(CLAIMS, claim))?;
        let path =
            format!("/api/v1/persistentvolumes/{}", bound.spec.volume_name.unwrap_or_default());
        self.destination
            .send("PATCH", &path, &json!({"spec": {"persistentVolumeReclaimPolicy": "Retain"}}))
            .map(drop)
    }
}

fn format_name(claim: &Value) -> String {
    format!("{}/{}", object::namespace(claim), object::name(claim))
}

/// Finds a scheduled, unfinished pod that mounts the claim and is not a temporary pod of the import.
fn find_user(api: &Api, claim: &Value) -> anyhow::Result<Option<Pod>> {
    let key = object::key_of(resources::PERSISTENT_VOLUME_CLAIMS, claim);
    let pods = api.items(&format_collection("pods", claim))?;
    for pod in pods.iter().filter(|pod| workload::uses(pod, &key)) {
        let pod: Pod = decode(pod).with_context(|| format!("pod {}", format_name(pod)))?;
        let is_active = !pod.spec.node_name.is_empty() && !pod.has_terminated();
        if is_active && pod.metadata.label(helper_pod::LABEL).is_none() {
            return Ok(Some(pod));
        }
    }
    Ok(None)
}
