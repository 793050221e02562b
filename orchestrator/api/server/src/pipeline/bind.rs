//! Pod binding: the `binding` subresource, and batched bindings from the scheduler.

use podium_store::{Guard, Outcome, View};
use podium_types::kind::resources;
use podium_types::step::Binding;
use podium_types::{ObjectKey, canonical, object, panic_containment};
use serde_json::{Value, json};

use super::served_object::parse;
use super::write::PendingWrite;
use super::{ATTEMPTS_MAX, Input, Pipeline, Target, WriteOptions, WriteResult, decode};
use crate::authentication::User;
use crate::host_traits;
use crate::planted_bugs::{self, Bug};
use crate::status::Status;

impl Pipeline {
    /// Binds pods, given with their UIDs, to one node. See [`Pipeline::bind_all`].
    pub async fn bind(
        &self,
        user: &User,
        node: &str,
        pods: &[(ObjectKey, String)],
    ) -> Result<Vec<Result<u64, Status>>, Status> {
        let binding = |(pod, uid): &(ObjectKey, String)| Binding {
            pod: pod.clone(),
            uid: uid.clone(),
            node: node.to_owned(),
        };
        self.bind_all(user, &pods.iter().map(binding).collect::<Vec<_>>()).await
    }

    /// Binds each unscheduled pod whose UID matches (if given), hundreds per transaction. Returns a revision or an error per pod. Webhooks
    /// and policies are skipped, because one slow call would delay all scheduling.
    ///
    /// # Errors
    /// Fails as a whole if authorization fails.
    pub async fn bind_all(
        &self,
        user: &User,
        bindings: &[Binding],
    ) -> Result<Vec<Result<u64, Status>>, Status> {
        let pods_of_all = self.collection(&resources::PODS, "")?.part("binding")?;
        self.authorize_target(user, "create", &pods_of_all).await?;
        let mut answers = Vec::with_capacity(bindings.len());
        while answers.len() < bindings.len() {
            answers.extend(self.bind_some(&bindings[answers.len()..]).await);
        }
        Ok(answers)
    }

    /// Binds as many pods from the start of the list as fit in one transaction, and returns their results.
    async fn bind_some(&self, bindings: &[Binding]) -> Vec<Result<u64, Status>> {
        for _ in 0..ATTEMPTS_MAX {
            let view = match self.view().await {
                Ok(view) => view,
                Err(status) => return vec![Err(status); bindings.len()],
            };
            let (answers, write) = self.bind_first(bindings, &view).await;
            if write.operations.is_empty() {
                return answers;
            }
            let bound = match self.commit(write).await {
                Ok(Outcome::Refused { .. }) => continue,
                Ok(Outcome::Committed { revision }) => Ok(revision.0),
                Err(status) => Err(status),
            };
            return answers.into_iter().map(|answer| answer.and(bound.clone())).collect();
        }
        let busy =
            |binding: &Binding| Err(Status::modified(&binding.pod.resource, &binding.pod.name));
        bindings.iter().map(busy).collect()
    }

    /// Adds bindings until the transaction is full. Returns an error or a pending result for each pod examined.
    async fn bind_first(
        &self,
        bindings: &[Binding],
        view: &View,
    ) -> (Vec<Result<u64, Status>>, PendingWrite) {
        let (mut answers, mut write) = (Vec::new(), PendingWrite::default());
        for binding in bindings {
            if write.is_full() {
                break;
            }
            host_traits::yield_periodically(answers.len()).await;
            let _blame = panic_containment::blame(&binding.pod);
            let bound = self.put_on_node(binding, &Value::Null, view, &mut write);
            answers.push(bound.map(|()| 0));
        }
        (answers, write)
    }

    pub(super) async fn create_binding(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let mut decoded = decode::decode(target.kind(), input, options.field_validation)?;
        let said = self.admit_action(user, target, &mut decoded.object, Some(options)).await?;
        decoded.warnings.extend(said);
        let object = decoded.object;
        let node = object::str_at(&object, &["target", "name"]).unwrap_or_default();
        let node_kind = object::str_at(&object, &["target", "kind"]).unwrap_or("Node");
        if node.is_empty() || !matches!(node_kind, "" | "Node") {
            return Err(Status::bad_request("the target of a Binding must be the name of a Node"));
        }
        let binding = Binding {
            pod: ObjectKey::new(resources::PODS, target.namespace, target.name),
            uid: object::uid(&object).to_owned(),
            node: node.to_owned(),
        };
        let annotations = object::at(&object, &["metadata", "annotations"]);
        for _ in 0..ATTEMPTS_MAX {
            let view = self.view().await?;
            let mut write = PendingWrite::default();
            self.put_on_node(&binding, annotations, &view, &mut write)?;
            let done = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
            let written = |revision| WriteResult {
                object: done,
                revision,
                warnings: decoded.warnings.clone(),
            };
            if options.dry_run {
                return Ok(written(0));
            }
            if let Outcome::Committed { revision } = self.commit(write).await? {
                return Ok(written(revision.0));
            }
        }
        Err(Status::modified(&resources::PODS, target.name))
    }

    /// Adds the bound pod to the transaction.
    fn put_on_node(
        &self,
        binding: &Binding,
        annotations: &Value,
        view: &View,
        write: &mut PendingWrite,
    ) -> Result<(), Status> {
        let Binding { pod: key, uid, node } = binding;
        let conflict = |why: String| {
            let binding = podium_types::GroupResource::new("", "pods/binding");
            Err(Status::conflict(&binding, &key.name, &why))
        };
        let Some(record) = view.get(&key.storage_key()) else {
            return Err(Status::not_found(&key.resource, &key.name));
        };
        let mut pod = parse(record);
        let (name, present) = (&key.name, object::uid(&pod));
        if !uid.is_empty() && uid != present {
            return Err(Status::uid_mismatch(&key.resource, name, uid, present));
        }
        if object::deletion_timestamp(&pod).is_some() {
            return conflict(format!("pod {name} is being deleted, cannot be assigned to a host"));
        }
        let overwrites = planted_bugs::active(Bug::BindOverwrites);
        if let Some(taken) =
            object::str_at(&pod, &["spec", "nodeName"]).filter(|taken| !taken.is_empty())
            && !overwrites
        {
            return conflict(format!("pod {name} is already assigned to node {taken:?}"));
        }
        for (annotation, text) in annotations.as_object().into_iter().flatten() {
            object::set_annotation(&mut pod, annotation, text.as_str());
        }
        object::child_mut(object::map_of(&mut pod), "spec")
            .insert("nodeName".to_owned(), json!(node));
        set_scheduled(&mut pod, &self.now().time());
        if overwrites {
            write.guard(Guard::Exists(record.key.clone()));
        } else {
            write.guard_unchanged(record);
        }
        write.put(record.key.clone(), canonical::encode(&pod));
        Ok(())
    }
}

/// Makes the condition `PodScheduled` true.
fn set_scheduled(pod: &mut Value, now: &str) {
    let status = object::child_mut(object::map_of(pod), "status");
    status.remove("nominatedNodeName");
    let conditions = status.entry("conditions").or_insert_with(|| json!([]));
    let scheduled = json!({
        "type": "PodScheduled", "status": "True", "lastProbeTime": null, "lastTransitionTime": now,
    });
    if let Value::Array(list) = conditions {
        list.retain(|condition| condition["type"] != "PodScheduled");
        list.push(scheduled);
    } else {
        *conditions = json!([scheduled]);
    }
}
