//! ControllerRevision history of a workload's templates, used by `kubectl rollout history` and `undo`.
//!
//! A rollback reuses the old ControllerRevision with the next number, so pods still on that revision are kept.

use podium_types::k8s::api::apps::v1::ControllerRevision;
use podium_types::k8s::api::core::v1::PodTemplateSpec;
use podium_types::k8s::apimachinery::pkg::apis::meta::v1::ObjectMeta;
pub(crate) use podium_types::kinds::apps::controller_revision::REVISION;
use podium_types::names::derived;
use podium_types::{ObjectKey, Propagation, Step};
use serde_json::{Value, json};

use super::counts::size;
use super::ownership::{Owner, reference_to};
use crate::cache::Cache;
use crate::object::{Object, Typed};
use crate::plan::Plan;

const HASH_LENGTH: usize = 10;

/// One ControllerRevision.
#[derive(Clone, Copy)]
pub(crate) struct Revision<'a> {
    object: &'a Object,
    record: &'a ControllerRevision,
}

/// All revisions of a workload.
pub(crate) struct History<'a> {
    /// The revision of the current template.
    pub(crate) latest: Revision<'a>,
    /// The revisions of earlier templates, oldest first.
    earlier: Vec<Revision<'a>>,
}

impl<'a> Revision<'a> {
    pub(crate) fn name(self) -> &'a str {
        &self.object.key.name
    }

    pub(crate) fn hash(self) -> &'a str {
        self.name().rsplit('-').next().unwrap_or_default()
    }

    /// The patch that restores the template.
    pub(crate) fn data(self) -> &'a Value {
        &self.record.data.0
    }

    /// The template. Users can write revisions too, so a malformed one yields an empty template.
    pub(crate) fn template(self) -> Value {
        let text = self.data()["spec"]["template"].to_string();
        let template: PodTemplateSpec = serde_json::from_slice(text.as_bytes()).unwrap_or_default();
        json!(template)
    }

    fn number(self) -> i64 {
        self.record.revision.unwrap_or_default()
    }
}

impl<'a> History<'a> {
    /// The history of a workload with this metadata and template, or the plan that brings it up to date first.
    pub(crate) fn load(
        cache: &'a Cache,
        owner: &Owner<'_>,
        metadata: &ObjectMeta,
        template: &PodTemplateSpec,
    ) -> Result<Self, Plan> {
        let owned = owner.objects::<ControllerRevision>(cache);
        if !owned.steps.is_empty() {
            return Err(Plan::from_steps(owned.steps));
        }
        let revisions = owned.objects.into_iter();
        let mut revisions: Vec<Revision<'a>> = revisions
            .filter_map(|(key, record)| Some(Revision { object: cache.object(key)?, record }))
            .collect();
        revisions.sort_by_key(|revision| revision.number());
        let highest = revisions.last().map_or(0, |revision| revision.number());
        let mut data = json!({"spec": {"template": template}});
        data["spec"]["template"]["$patch"] = json!("replace");
        let next = highest.saturating_add(1);
        let step = match revisions.iter().rposition(|revision| *revision.data() == data) {
            Some(index) if revisions[index].number() == highest => {
                return Ok(Self { latest: revisions.remove(index), earlier: revisions });
            }
            Some(index) => renumber(revisions[index].object, next),
            None => create(cache, owner.object, metadata, &data, next),
        };
        Err(Plan::from_steps(vec![step]))
    }

    pub(crate) fn named(&self, name: &str) -> Option<Revision<'a>> {
        self.earlier.iter().chain([&self.latest]).find(|revision| revision.name() == name).copied()
    }

    /// Deletes the oldest unused revisions until `keep` remain.
    pub(crate) fn prune(
        &self,
        keep: Option<i32>,
        is_in_use: impl Fn(Revision<'_>) -> bool,
        plan: &mut Plan,
    ) {
        let unused = self
            .earlier
            .iter()
            .rev()
            .filter(|revision| !revision.object.terminating() && !is_in_use(**revision));
        for revision in unused.skip(size(keep)) {
            plan.push(revision.object.delete(Propagation::Background));
        }
    }
}

fn renumber(revision: &Object, number: i64) -> Step {
    let patch = json!({"metadata": {"uid": revision.uid()}, "revision": number});
    Step::Patch { key: (*revision.key).clone(), subresource: None, patch }
}

/// Returns the step that stores `data` as revision `number`. Its name is a hash of the data, rehashed until it is
/// unused.
fn create(cache: &Cache, owner: &Object, metadata: &ObjectMeta, data: &Value, number: i64) -> Step {
    let ObjectKey { namespace, name: base, .. } = &*owner.key;
    let mut digest = derived::digest(&[&data.to_string()]);
    let name = loop {
        let name = derived::join(base, '-', &digest, HASH_LENGTH);
        if cache.object(&ObjectKey::new(ControllerRevision::RESOURCE, namespace, &name)).is_none() {
            break name;
        }
        digest = derived::digest(&[&digest]);
    };
    let mut labels = data["spec"]["template"]["metadata"]["labels"].clone();
    labels[REVISION] = json!(digest[..HASH_LENGTH]);
    let mut annotations = metadata.annotations.clone().unwrap_or_default();
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    let object = json!({
        "apiVersion": "apps/v1", "kind": "ControllerRevision", "revision": number, "data": data,
        "metadata": {
            "name": name, "namespace": namespace, "labels": labels, "annotations": annotations,
            "ownerReferences": [reference_to(owner)],
        },
    });
    Step::Create { resource: ControllerRevision::RESOURCE, object }
}
