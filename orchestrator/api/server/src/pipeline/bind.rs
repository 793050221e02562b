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

    /// Binds each unscheduled pod whose UID matches (if given), hundreds per transaction. Returns a revision or an
    /// error per pod. Webhooks and policies are skipped, because one slow call would delay all scheduling.
    ///
    /// # Errors
    /// Fails as a whole if authorization fails.
    pub async fn bind_all(
        &self,
        user: &User,
        bindings: &[Binding],
    ) -> Result<Vec<Result<u64, Status>>, Status> {
        let all_pods = self.collection(&resources::PODS, "")?.part("binding")?;
        self.authorize_target(user, "create", &all_pods).await?;
        let mut results = Vec::with_capacity(bindings.len());
        while results.len() < bindings.len() {
            results.extend(self.commit_binding_batch(&bindings[results.len()..]).await);
        }
        Ok(results)
    }

    /// Binds as many pods from the start of the list as fit in one transaction, and returns their results.
    async fn commit_binding_batch(&self, bindings: &[Binding]) -> Vec<Result<u64, Status>> {
        for _ in 0..ATTEMPTS_MAX {
            let view = match self.view().await {
                Ok(view) => view,
                Err(status) => return vec![Err(status); bindings.len()],
            };
            let (results, write) = self.stage_bindings(bindings, &view).await;
            if write.operations.is_empty() {
                return results;
            }
            let committed = match self.commit(write).await {
                Ok(Outcome::Refused { .. }) => continue,
                Ok(Outcome::Committed { revision }) => Ok(revision.0),
                Err(status) => Err(status),
            };
            return results.into_iter().map(|result| result.and(committed.clone())).collect();
        }
        let conflict =
            |binding: &Binding| Err(Status::modified(&binding.pod.resource, &binding.pod.name));
        bindings.iter().map(conflict).collect()
    }

    /// Adds bindings until the transaction is full. Returns a result for each pod examined, with 0 in place of the
    /// revision.
    async fn stage_bindings(
        &self,
        bindings: &[Binding],
        view: &View,
    ) -> (Vec<Result<u64, Status>>, PendingWrite) {
        let mut results = Vec::new();
        let mut write = PendingWrite::default();
        for binding in bindings {
            if write.is_full() {
                break;
            }
            host_traits::yield_periodically(results.len()).await;
            let _blame = panic_containment::blame(&binding.pod);
            let staged = self.stage_binding(binding, &Value::Null, view, &mut write);
            results.push(staged.map(|()| 0));
        }
        (results, write)
    }

    /// Handles a POST to a pod's `binding` subresource.
    pub(super) async fn create_binding(
        &self,
        user: &User,
        target: &Target<'_>,
        input: Input,
        options: &WriteOptions,
    ) -> Result<WriteResult, Status> {
        let mut decoded = decode::decode(target.kind(), input, options.field_validation)?;
        let admission_warnings =
            self.admit_action(user, target, &mut decoded.object, Some(options)).await?;
        decoded.warnings.extend(admission_warnings);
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
            self.stage_binding(&binding, annotations, &view, &mut write)?;
            let success = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201});
            let build_result = |revision| WriteResult {
                object: success,
                revision,
                warnings: decoded.warnings.clone(),
            };
            if options.dry_run {
                return Ok(build_result(0));
            }
            if let Outcome::Committed { revision } = self.commit(write).await? {
                return Ok(build_result(revision.0));
            }
        }
        Err(Status::modified(&resources::PODS, target.name))
    }

    /// Adds the bound pod to the transaction.
    fn stage_binding(
        &self,
        binding: &Binding,
        annotations: &Value,
        view: &View,
        write: &mut PendingWrite,
    ) -> Result<(), Status> {
        let Binding { pod: key, uid, node } = binding;
        let conflict = |detail: String| {
            let binding = podium_types::GroupResource::new("", "pods/binding");
            Err(Status::conflict(&binding, &key.name, &detail))
        };
        let Some(record) = view.get(&key.storage_key()) else {
            return Err(Status::not_found(&key.resource, &key.name));
        };
        let mut pod = parse(record);
        let name = &key.name;
        let stored_uid = object::uid(&pod);
        if !uid.is_empty() && uid != stored_uid {
            return Err(Status::uid_mismatch(&key.resource, name, uid, stored_uid));
        }
        if object::deletion_timestamp(&pod).is_some() {
            return conflict(format!("pod {name} is being deleted, cannot be assigned to a host"));
        }
        let overwrites = planted_bugs::active(Bug::BindOverwrites);
        if let Some(current_node) = object::str_at(&pod, &["spec", "nodeName"])
            .filter(|current_node| !current_node.is_empty())
            && !overwrites
        {
            return conflict(format!("pod {name} is already assigned to node {current_node:?}"));
        }
        for (annotation, text) in annotations.as_object().into_iter().flatten() {
            object::set_annotation(&mut pod, annotation, text.as_str());
        }
        object::child_mut(object::ensure_map(&mut pod), "spec")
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
    let status = object::child_mut(object::ensure_map(pod), "status");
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
