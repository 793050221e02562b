//! Tests of repeated and mixed partial restores, against an in-memory cluster.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

use futures::executor::block_on;
use podium_backup::partial::{
    self, Destination, Item, Objects, Options, Reference, RestoreError, Source, State,
};
use podium_types::kind::resources;
use podium_types::{object, trash};
use serde_json::{Value, json};

const CLAIM: &str = "PersistentVolumeClaim";
const VOLUME: &str = "PersistentVolume";

#[test]
fn interrupted_restore_resumes_after_any_write() {
    for source in [Source::Trash, backup("monday"), Source::Import] {
        for writes in 0.. {
            let cluster = Cluster::new();
            let has_finished = cluster.interrupt(source.clone(), writes);
            let items = cluster.restore(source.clone());
            assert!(items.iter().all(|item| item.state == State::Restored), "{items:?}");
            assert_eq!(cluster.is_undone(&items), matches!(source, Source::Trash));
            if has_finished {
                break;
            }
        }
    }
}

#[test]
fn objects_from_another_source_are_in_the_way() {
    for (first, second) in [
        (backup("monday"), Source::Trash),
        (backup("tuesday"), backup("monday")),
        (Source::Trash, backup("monday")),
        (backup("monday"), Source::Import),
    ] {
        let cluster = Cluster::new();
        cluster.restore(first);
        let items = cluster.restore(second);
        assert!(items.iter().all(|item| matches!(item.state, State::Exists { .. })), "{items:?}");
        assert_eq!(list_conflicts(&items), [CLAIM]);
        assert!(!cluster.is_undone(&items));
    }
}

#[test]
fn undelete_does_not_adopt_the_claim_of_a_failed_restore() {
    let cluster = Cluster::new();
    cluster.interrupt(backup("monday"), 1);
    let items = cluster.restore(Source::Trash);
    assert_eq!(list_conflicts(&items), [CLAIM]);
    assert!(cluster.objects.borrow().keys().all(|(kind, _)| kind != VOLUME && kind != "Pod"));

    cluster.delete(CLAIM, "db");
    assert!(cluster.is_undone(&cluster.restore(Source::Trash)));
}

#[test]
fn mark_without_an_origin_is_in_the_way() {
    for mark in ["claim", "claim/incomplete"] {
        let cluster = Cluster::new();
        cluster.restore(Source::Trash);
        cluster.edit(
            CLAIM,
            "db",
            &json!({"metadata": {"annotations": {trash::RESTORED_FROM: mark}}}),
        );
        assert_eq!(list_conflicts(&cluster.restore(Source::Trash)), [CLAIM]);
    }
}

#[test]
fn repeated_import_notices_changes_in_the_source() {
    let mut cluster = Cluster::new();
    cluster.restore(Source::Import);
    cluster.has_newer_files = true;
    for object in cluster.saved.values_mut() {
        object["metadata"]["resourceVersion"] = json!("2");
        if object["kind"] == "Secret" {
            object["data"]["password"] = json!("bmV3");
        }
    }
    let items = cluster.restore(Source::Import);
    assert_eq!(list_conflicts(&items), [CLAIM, "Secret"]);
    assert_eq!(items[2].state, State::Restored);
}

#[test]
fn empty_volume_does_not_count_as_the_data() {
    let cluster = Cluster::new();
    let source = Source::Backup { name: "monday".to_owned(), handles: BTreeMap::new() };
    let options = Options { source, empty_volumes: true, ..Options::default() };
    for _ in 0..2 {
        assert_eq!(cluster.run(&options).expect("no interruption")[0].state, State::Restored);
    }
    assert_eq!(list_conflicts(&cluster.restore(backup("monday"))), [CLAIM]);
}

#[test]
fn deletion_is_undone_only_while_its_data_is_in_place() {
    for (kind, name, patch) in [
        (CLAIM, "db", json!({"spec": {"volumeName": "other"}})),
        (VOLUME, "original", json!({"spec": {"claimRef": {"uid": "other"}}})),
        (VOLUME, "original", json!({"spec": {"csi": {"volumeHandle": "other"}}})),
        ("Secret", "db", json!({"data": {"password": "bmV3"}})),
    ] {
        let cluster = Cluster::new();
        let items = cluster.restore(Source::Trash);
        cluster.edit(kind, name, &patch);
        assert!(!cluster.is_undone(&items), "{kind} {patch}");
    }
}

fn backup(name: &str) -> Source {
    let handles = [("original".to_owned(), name.to_owned())].into();
    Source::Backup { name: name.to_owned(), handles }
}

fn list_conflicts(items: &[Item]) -> Vec<&str> {
    let conflicts = items.iter().filter(|item| item.has_conflict());
    conflicts.map(|item| Reference::to(&item.object).kind).collect()
}

#[derive(Default)]
struct Cluster {
    saved: Objects,
    /// Live objects by kind and name.
    objects: RefCell<BTreeMap<(String, String), Value>>,
    /// The number of writes before the connection is lost.
    writes_left: Cell<Option<u32>>,
    /// Whether the files in an import's source have changed.
    has_newer_files: bool,
}

impl Cluster {
    /// Returns a cluster from which a pod, its Secret and its claim were deleted.
    fn new() -> Self {
        let metadata = |uid: &str| json!({"namespace": "shop", "name": "db", "uid": uid, "resourceVersion": "1"});
        let volume = json!({
            "kind": VOLUME, "metadata": {"name": "original", "uid": "volume"},
            "spec": {"claimRef": {"uid": "claim"}, "csi": {"driver": "local.podium.dev", "volumeHandle": "original"}},
        });
        let claim = json!({"kind": CLAIM, "metadata": metadata("claim"), "spec": {"volumeName": "original"}});
        let secret =
            json!({"kind": "Secret", "metadata": metadata("secret"), "data": {"password": "b2xk"}});
        let saved = [
            (resources::PERSISTENT_VOLUMES, volume),
            (resources::PERSISTENT_VOLUME_CLAIMS, claim),
            (resources::SECRETS, secret),
            (resources::PODS, json!({"kind": "Pod", "metadata": metadata("pod")})),
        ];
        let saved = saved.map(|(resource, object)| (object::key_of(resource, &object), object));
        let cluster = Self { saved: saved.into(), ..Self::default() };
        cluster.edit("Allotment", "original", &json!({"spec": {}}));
        cluster
    }

    fn run(&self, options: &Options) -> Result<Vec<Item>, RestoreError> {
        let mut items = block_on(partial::plan(self, &self.saved, options))?;
        block_on(partial::execute(self, &mut items))?;
        Ok(items)
    }

    fn restore(&self, source: Source) -> Vec<Item> {
        self.run(&Options { source, ..Options::default() }).expect("no interruption")
    }

    /// Returns whether the restore finished within this number of writes.
    fn interrupt(&self, source: Source, writes: u32) -> bool {
        self.writes_left.set(Some(writes));
        let result = self.run(&Options { source, ..Options::default() });
        self.writes_left.set(None);
        result.is_ok()
    }

    fn is_undone(&self, items: &[Item]) -> bool {
        block_on(partial::is_undone(self, &self.saved, items)).expect("reads succeed")
    }

    fn edit(&self, kind: &str, name: &str, patch: &Value) {
        let mut objects = self.objects.borrow_mut();
        merge(objects.entry((kind.to_owned(), name.to_owned())).or_default(), patch);
    }

    fn delete(&self, kind: &str, name: &str) {
        self.objects.borrow_mut().remove(&(kind.to_owned(), name.to_owned()));
    }
}

impl Destination for Cluster {
    async fn get(&self, object: Reference<'_>) -> Result<Option<Value>, RestoreError> {
        Ok(self.objects.borrow().get(&(object.kind.to_owned(), object.name.to_owned())).cloned())
    }

    async fn create(&self, object: &Value) -> Result<Value, RestoreError> {
        let reference = Reference::to(object);
        if self.get(reference).await?.is_some() {
            return Err(RestoreError::Rejected { code: 409, message: "already exists".to_owned() });
        }
        let mut created = object.clone();
        created["metadata"]["uid"] = json!(format!("new-{}", reference.kind));
        self.patch(reference, &created).await?;
        Ok(created)
    }

    async fn patch(&self, object: Reference<'_>, patch: &Value) -> Result<(), RestoreError> {
        if self.writes_left.get() == Some(0) {
            return Err(RestoreError::Interrupted("connection lost".to_owned()));
        }
        self.writes_left.set(self.writes_left.get().map(|count| count - 1));
        self.edit(object.kind, object.name, patch);
        Ok(())
    }

    async fn copy_data(
        &self,
        _: &Item,
        _: &Value,
        volume: Option<&mut Value>,
    ) -> Result<(), RestoreError> {
        if let Some(volume) = volume {
            volume["spec"]["csi"]["volumeHandle"] = json!(object::name(volume));
            self.edit("Allotment", object::name(volume), &json!({"spec": {}}));
        }
        if self.has_newer_files { Err(RestoreError::OutdatedCopy) } else { Ok(()) }
    }
}

fn merge(target: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields.iter().for_each(|(name, value)| merge(&mut target[name], value)),
        None => target.clone_from(patch),
    }
}
